//! Code that tests and benchmarks share. It has no dependencies, so every crate's tests can use it.

pub mod counting;
pub mod extent;
pub mod order;
pub mod output;
pub mod random;
pub mod safety;
pub mod settings;
