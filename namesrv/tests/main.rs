//! A name server and its controller, through their wire.

mod bad_input;
mod brokers;
mod controller;
mod controller_input;
mod gateways;
#[cfg(target_os = "linux")]
mod group;
mod peer;
mod process;
