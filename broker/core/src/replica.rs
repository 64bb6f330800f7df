//! A shard in one of its two roles. A role lasts until the shard is opened again.
//!
//! A broker whose role changes, or that has to truncate what its tables have, restarts within its process.
//! Consumers see nothing above the high watermark, which every replica that may become master has.
//! A slave serves readers from tables that get each record once it is below that watermark.

use crate::calls::runner::FilterFunctionStats;
use crate::config::{HostStats, ShardConfig, ShardMetrics};
use crate::follow::SlaveShard;
use crate::interface::{CorruptRange, Input, LogFiles, Memory, Now, Outbox, StartupRepairReplicas};
use crate::log::error::OpenError;
use crate::replicate::view::ShardReplicationView;
use crate::settings::ReplicaSetSettings;
use crate::shard::{GroupLag, Shard, UnreadExpiry};
use crate::state::standby::StandbyTables;
use ringmq_access::{Caller, User};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use std::sync::Arc;

/// A shard as master or as slave.
#[derive(Debug)]
pub enum ShardReplica {
    /// Serves clients.
    Master(Box<Shard>),
    /// Replicates the log of a master.
    Slave(Box<SlaveShard>),
}

impl ShardReplica {
    /// Opens a shard; see [`Shard::open_in_replica_set`] and [`SlaveShard::open`]. Only a master
    /// uses `standby`.
    #[expect(clippy::too_many_arguments, reason = "the arguments of both roles")]
    pub fn open(
        config: ShardConfig,
        is_slave: bool,
        standby: Option<StandbyTables>,
        memory: Box<dyn Memory>,
        files: &mut dyn LogFiles,
        others: &mut dyn StartupRepairReplicas,
        now: Now,
        out: &mut Outbox,
    ) -> Result<ShardReplica, OpenError> {
        Ok(match is_slave {
            true => ShardReplica::Slave(Box::new(SlaveShard::open(config, memory, files, now)?)),
            false => ShardReplica::Master(Box::new(Shard::open_in_replica_set(
                config, standby, memory, files, others, now, out,
            )?)),
        })
    }

    /// See [`SlaveShard::take_standby`].
    pub fn take_standby(&mut self) -> Option<StandbyTables> {
        match self {
            ShardReplica::Master(_) => None,
            ShardReplica::Slave(follower) => follower.take_standby(),
        }
    }

    /// See [`Shard::handle`].
    #[inline]
    pub fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) {
        match self {
            ShardReplica::Master(shard) => shard.handle(now, input, out),
            ShardReplica::Slave(follower) => follower.handle(now, input, out),
        }
    }

    /// See [`Shard::next_wake`].
    pub fn next_wake(&self) -> Option<u64> {
        match self {
            ShardReplica::Master(shard) => shard.next_wake(),
            ShardReplica::Slave(follower) => follower.next_wake(),
        }
    }

    /// See [`Shard::is_ready`].
    pub fn is_ready(&self) -> bool {
        match self {
            ShardReplica::Master(shard) => shard.is_ready(),
            ShardReplica::Slave(follower) => follower.is_ready(),
        }
    }

    /// See [`Shard::is_write_backlog_full`].
    #[inline]
    pub fn is_write_backlog_full(&self) -> bool {
        match self {
            ShardReplica::Master(shard) => shard.is_write_backlog_full(),
            ShardReplica::Slave(_) => false,
        }
    }

    /// Why the shard stopped writing, if it did.
    pub fn failure(&self) -> Option<&str> {
        match self {
            ShardReplica::Master(shard) => shard.failure(),
            ShardReplica::Slave(follower) => follower.failure(),
        }
    }

    /// The user of this name. An error: the users are not known yet.
    pub fn user(&self, name: &str) -> Result<Option<&User>, String> {
        match self {
            ShardReplica::Master(shard) => Ok(shard.user(name)),
            ShardReplica::Slave(follower) => follower.user(name),
        }
    }

    /// Checks that the sender of a request may send it. For requests that the runtime itself serves.
    pub fn check_caller(&self, caller: &Caller, frame: &Frame<'_>) -> Result<(), (Status, String)> {
        match self {
            ShardReplica::Master(shard) => shard.authorize(caller, frame),
            ShardReplica::Slave(follower) => follower.check_caller(caller, frame),
        }
    }

    /// Returns why the shard rejects all messages although it can write, or `None`.
    pub fn send_rejection_reason(&self) -> Option<String> {
        match self {
            ShardReplica::Master(shard) => shard.send_rejection_reason(),
            ShardReplica::Slave(_) => None,
        }
    }

    /// Corrupt ranges of the log, as found when the shard was opened.
    pub fn corrupt_ranges(&self) -> &[CorruptRange] {
        match self {
            ShardReplica::Master(shard) => shard.corrupt_ranges(),
            ShardReplica::Slave(_) => &[],
        }
    }

    /// The time from which clients compute delivery times. See [`Shard::wall_ms`].
    pub fn wall_ms(&self, now: Now) -> i64 {
        match self {
            ShardReplica::Master(shard) => shard.wall_ms(now),
            ShardReplica::Slave(_) => now.wall_ms,
        }
    }

    /// The shard's settings.
    pub fn config(&self) -> &ShardConfig {
        match self {
            ShardReplica::Master(shard) => shard.config(),
            ShardReplica::Slave(follower) => follower.config(),
        }
    }

    /// The settings of the replica set that the log has, if any.
    pub fn replica_set_settings(&self) -> Option<Arc<ReplicaSetSettings>> {
        match self {
            ShardReplica::Master(shard) => shard.replica_set_settings(),
            // A slave uses the settings that its master sends: its log may be far behind.
            ShardReplica::Slave(_) => None,
        }
    }

    /// Returns the shard's metrics since it was opened.
    pub fn metrics(&self) -> ShardMetrics {
        match self {
            ShardReplica::Master(shard) => shard.metrics(),
            ShardReplica::Slave(follower) => follower.metrics(),
        }
    }

    /// The shard's state for elections and for reports to the controller.
    pub fn controller_view(&self) -> ShardReplicationView {
        match self {
            ShardReplica::Master(shard) => shard.replica_view(),
            ShardReplica::Slave(follower) => follower.replica_view(),
        }
    }

    /// A number that changes whenever the controller must be notified immediately.
    #[inline]
    pub fn view_version(&self) -> u64 {
        match self {
            ShardReplica::Master(shard) => shard.view_version(),
            ShardReplica::Slave(follower) => follower.view_version(),
        }
    }

    /// Sets the host statistics that the runtime measures. They appear only in the shard's metrics.
    pub fn set_host_stats(&mut self, host: HostStats) {
        match self {
            ShardReplica::Master(shard) => shard.set_host_stats(host),
            ShardReplica::Slave(follower) => follower.set_host_stats(host),
        }
    }

    /// The counters of each function.
    pub fn function_usage(&self) -> Vec<FilterFunctionStats> {
        match self {
            ShardReplica::Master(shard) => shard.function_usage(),
            ShardReplica::Slave(follower) => follower.function_usage(),
        }
    }

    /// Whether this is the master of a shard that is drained and has nothing left to consume.
    pub fn is_fully_drained(&self) -> bool {
        matches!(self, ShardReplica::Master(shard) if shard.is_drain_complete())
    }

    /// The lag of consumer groups.
    pub fn group_lags(&self) -> Arc<[GroupLag]> {
        match self {
            ShardReplica::Master(shard) => shard.group_lags(),
            ShardReplica::Slave(_) => Arc::default(),
        }
    }

    /// The groups that lose unread messages to retention. Only a master knows them.
    pub fn unread_expiries(&self) -> Arc<[UnreadExpiry]> {
        match self {
            ShardReplica::Master(shard) => shard.unread_expiries(),
            ShardReplica::Slave(_) => Arc::default(),
        }
    }
}
