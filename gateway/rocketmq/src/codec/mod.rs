//! RocketMQ's remoting protocol as bytes and texts, without I/O.

pub mod batch;
pub(crate) mod binary;
pub mod codes;
pub(crate) mod commit_log_offset;
pub mod compressed;
pub mod configs;
pub(crate) mod error;
pub mod fields;
pub mod frame;
mod java_header;
pub mod json;
pub(crate) mod plain_send;
pub mod properties;
pub(crate) mod queue_maps;
pub mod signature;
pub mod stored;
#[cfg(test)]
mod tests;
