//! The `ringmq` command line: nouns and verbs over the client crate.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! Invariants:
//! - stdout carries data; progress, questions and errors go to stderr;
//! - JSON is a contract: `"schema": 1`, raw numbers, units in the keys;
//! - exit codes: 0 done, 1 failed, 2 wrong usage, 3 not found, 4 denied, 5 unreachable or timed
//!   out;
//! - an error names the fix, or is followed by what to try.
//!
//! It uses only what a user's own program could use, with two exceptions on Linux, where the broker
//! runs: `dev`, `quickstart` and the verbs of the servers start them in this process, and
//! `log` reads a broker's files.

#![forbid(unsafe_code)]

// Replaces std's macro, which panics if stderr cannot be written.
#[macro_use(eprintln)]
extern crate ringmq_service;

pub mod args;
pub mod commands;
pub mod confirm;
pub mod contexts;
pub mod doubts;
pub mod failure;
pub mod habits;
pub mod output;
pub mod password;
pub mod program;
pub mod record_format;
#[cfg(target_os = "linux")]
pub mod servers;
pub mod start;
pub mod values;

pub use ringmq_inspect::figures;
