//! RocketMQ's remoting protocol as bytes and texts, without I/O.

pub(crate) mod binary;
pub(crate) mod codes;
pub(crate) mod compressed;
pub(crate) mod configs;
pub(crate) mod fields;
pub(crate) mod frame;
pub(crate) mod json;
pub(crate) mod numbers;
pub(crate) mod properties;
pub(crate) mod refusal;
pub(crate) mod signature;
pub(crate) mod stored;
pub(crate) mod tables;
#[cfg(test)]
mod tests;
