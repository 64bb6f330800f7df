//! The program `ringmq`, as users run it.

mod brokers;
mod cluster;
mod consume;
mod controller;
#[cfg(target_os = "linux")]
mod dev;
mod exit_codes;
#[cfg(target_os = "linux")]
#[path = "../../tests/fake/mod.rs"]
mod fake;
mod help;
mod links;
mod log;
mod manual;
mod reference;
mod servers;
mod trace;
mod tune;
