//! Tests of the name server and its controller, over the wire protocol.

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
