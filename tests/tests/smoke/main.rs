//! The tests of real processes that `cargo test` runs: the README's commands and examples, `kill -9`,
//! a failover, and the data of released formats. They need no program but a shell. Other scenarios
//! belong in the program `live`.
#![allow(clippy::unwrap_used)] // A panic fails the test.

mod examples;
mod kill_nine;
mod kit;
mod released_formats;
#[path = "../storage/support.rs"]
mod support;
