//! The `ringmq` command line: nouns and verbs over the client crate.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! Invariants:
//! - stdout carries data; progress, prompts and errors go to stderr;
//! - JSON is a contract: `"schema": 1`, raw numbers, units in the keys;
//! - exit codes: 0 done, 1 failed, 2 wrong usage, 3 not found, 4 denied, 5 unreachable or timed
//!   out;
//! - an error names the fix, or is followed by what to try.
//!
//! | in `tools/` | |
//! |---|---|
//! | `args/` | the grammar of the command line |
//! | `commands/` | the commands that use only what a user's own program could use |
//! | `dashboard/` | the web pages |
//! | `src/` | the entry point, and the commands that start a server or read a broker's files |
//!
//! `client/terminal/` has the output, errors and interrupts, and `client/cli/` the function `main`.

#![forbid(unsafe_code)]

// Replaces std's macro, which panics if stderr cannot be written.
#[macro_use(eprintln)]
extern crate ringmq_service;

mod commands;
pub mod start;
