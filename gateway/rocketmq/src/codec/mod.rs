//! RocketMQ's remoting protocol as bytes and texts, without I/O.

pub mod batch;
pub(crate) mod binary;
pub mod codes;
pub mod compressed;
pub mod configs;
pub mod fields;
pub mod frame;
mod java_header;
pub mod json;
pub(crate) mod numbers;
pub(crate) mod plain_send;
pub mod properties;
pub(crate) mod refusal;
pub mod signature;
pub mod stored;
pub(crate) mod tables;
#[cfg(test)]
mod tests;
