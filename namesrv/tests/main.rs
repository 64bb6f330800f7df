//! A name server and its controller, through their wire.

mod bad_input;
mod brokers;
mod clusters;
mod controller;
mod controller_input;
mod controller_network;
mod controller_recovery;
mod gateways;
#[cfg(target_os = "linux")]
mod group;
mod peer;
mod process;
