//! Load generator for RingMQ: rates, latencies, and a check of every message.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! It owns the schedule of an open loop, the histograms, the checker of every run, the report, and
//! the raw performance of disk and loopback. It uses the client crate like any application, and
//! knows nothing about the inside of the broker.
//!
//! Invariants:
//! - latency in an open loop counts from when a request was due, not from when it was sent;
//! - percentiles come from one merged histogram, without the warm-up;
//! - a run with lost, duplicated, misordered or corrupt messages fails, however fast it was.

#![forbid(unsafe_code)]

pub mod args;
pub mod check;
pub mod cpu;
pub mod environment;
pub mod generator;
pub mod json;
pub mod limits;
pub mod payload;
pub mod plot;
pub mod receive;
pub mod record;
pub mod report;
pub mod run;
pub mod schedule;
pub mod search;
pub mod session;
pub mod stream;
pub mod text;
pub mod values;
