//! Random histories of operators' commands, and an oracle that knows only the commands and their
//! results.
//!
//! A seed gives an [`OperatorHistory`]. [`run_history`] performs it through a [`ClusterDriver`], heals the cluster and
//! checks it, and [`shrink`] drops the steps that a failure does not need. Nothing here has I/O or
//! a clock, so real processes and the simulation share it.

mod driver;
mod generator;
mod history;
mod oracle;
mod planted;
mod runner;
mod script;
mod step;
mod topology;

pub use driver::{
    ClusterDriver, ClusterObservation, ClusterSetup, MAX_BROKERS, StepOutcome, StepStatus,
    TrafficReceipt, TrafficReport,
};
pub use history::{OperatorHistory, shrink};
pub use oracle::{HistoryViolation, HistoryViolationKind};
pub use planted::LosingDriver;
pub use runner::{HistoryVerdict, PROBE_NUMBER_BASE, run_history};
pub use step::{
    FieldValues, HistoryBatch, HistoryBroker, HistoryGroup, HistoryStep, HistoryTopic,
    LONG_WEEKEND_MS, LearnerFault, MasterEvent, MessageNumber, MetadataObject, ObjectField,
    SHORT_RETENTION_S, TRAFFIC_MESSAGE_GROUPS, TRAFFIC_NUMBER_BASE, TRAFFIC_TOPIC,
};
