//! Tests of the name server and its controller, over the wire protocol.
#![allow(clippy::unwrap_used, unreachable_pub)] // A test says what went wrong by panicking.

mod bad_input;
mod brokers;
mod clusters;
mod controller;
mod controller_input;
mod controller_network;
mod controller_recovery;
mod gateways;
mod peer;
#[cfg(target_os = "linux")]
mod process;
#[cfg(target_os = "linux")]
mod quorum;
