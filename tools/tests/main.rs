//! The program `ringmq`, as users run it.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here fails the test.

mod alerts;
mod apply;
mod brokers;
mod cluster;
mod consume;
mod contexts;
mod controller;
mod dashboard;
mod exit_codes;
#[path = "../../client/tests/fake/mod.rs"]
mod fake;
mod files;
mod habits;
mod help;
mod log;
mod manual;
mod misreads;
mod produce;
mod ranges;
mod reference;
mod server_settings;
mod servers;
mod support;
mod top;
mod trace;
mod tune;
