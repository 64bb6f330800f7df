//! Tests of a broker process through its wire protocol.
#![allow(clippy::unwrap_used, unreachable_pub)] // A test says what went wrong by panicking.

mod bad_input;
mod serve;
mod wire;
