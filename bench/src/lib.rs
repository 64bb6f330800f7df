//! The subcommands of `ringmq-bench`: runs of the load generator (`load/`), their result files and
//! pages, comparisons, workloads and goals.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.

#![forbid(unsafe_code)]

pub mod args;
pub mod command;
pub mod compare;
pub mod finished_run;
pub mod goals;
pub mod hlog;
pub mod html;
pub mod outcome;
pub mod progress;
pub mod slo;
pub mod workload;
