//! Random histories of operators' commands, and an oracle that knows only the commands and their
//! results.
//!
//! A seed gives a [`History`]. [`run`] performs it through a [`Driver`], heals the cluster and judges
//! it, and [`shrink`] drops the steps that a failure does not need. Nothing here has I/O or a clock,
//! so real processes and the simulation share it.

mod driver;
mod generator;
mod history;
mod oracle;
#[path = "../../sim/src/random.rs"]
pub mod random;
mod runner;
mod script;
mod step;
mod topology;

pub use driver::{BROKERS_MAX, Driver, Observation, Outcome, Setup, Status};
pub use history::{History, shrink};
pub use oracle::{Rule, Violation};
pub use runner::{Verdict, run};
pub use step::{
    Batch, Broker, Field, Fields, Group, MessageNumber, Object, SHORT_RETENTION_S, Step, Topic,
};
