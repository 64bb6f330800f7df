//! What `ringmq` and `ringmq-quickstart` share: output, errors with their exit codes, interrupts.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.

#![forbid(unsafe_code)]

// Replaces std's macro, which panics if stderr cannot be written.
#[macro_use(eprintln)]
extern crate ringmq_service;

pub mod confirm;
pub mod failure;
pub mod interrupt;
pub mod options;
pub mod output;
pub mod program;
