//! What the dashboard knows of the cluster: the view of `ringmq-inspect`, kept up to date.
//!
//! Invariant: one task polls the brokers, whatever the number of open pages; pages read its last
//! result.

mod history;
mod watch;

pub(crate) use ringmq_inspect::cluster::*;
pub(crate) use watch::{ClusterPollResult, ClusterPoller, connect, is_unauthenticated};
