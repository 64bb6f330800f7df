//! A shard in one of its two roles. A role lasts until the shard is opened again.
//!
//! A broker whose role changes, or that has to truncate its log, restarts within its process.
//! Consumers see nothing above the high watermark, which every replica that may become master has.
//! A slave serves readers from tables that get each record once it is below that watermark.

use crate::calls::runner::FunctionUsage;
use crate::config::{Figures, Host, ShardConfig};
use crate::follow::Follower;
use crate::log::error::OpenError;
use crate::replicate::view::View;
use crate::seam::{DamagedRange, Input, LogFiles, Memory, Now, OtherReplicas, Outbox};
use crate::settings::SharedSettings;
use crate::shard::{GroupLag, Shard};
use ringmq_access::{Caller, User};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use std::sync::Arc;

/// See the module.
#[derive(Debug)]
pub enum Replica<M: Memory> {
    /// It serves clients.
    Leads(Box<Shard<M>>),
    /// It copies the log of a master.
    Follows(Box<Follower<M>>),
}

impl<M: Memory> Replica<M> {
    /// Opens a shard; see [`Shard::open_in_set`] and [`Follower::open`].
    pub fn open(
        config: ShardConfig,
        follows: bool,
        memory: M,
        (files, others): (&mut dyn LogFiles, &mut dyn OtherReplicas),
        now: Now,
        out: &mut Outbox<M::Block>,
    ) -> Result<Replica<M>, OpenError> {
        Ok(match follows {
            true => Replica::Follows(Box::new(Follower::open(config, memory, files, now)?)),
            false => Replica::Leads(Box::new(Shard::open_in_set(
                config,
                memory,
                (files, others),
                now,
                out,
            )?)),
        })
    }

    /// See [`Shard::handle`].
    #[inline]
    pub fn handle(&mut self, now: Now, input: Input<'_, M::Block>, out: &mut Outbox<M::Block>) {
        match self {
            Replica::Leads(shard) => shard.handle(now, input, out),
            Replica::Follows(follower) => follower.handle(now, input, out),
        }
    }

    /// See [`Shard::next_wake`].
    pub fn next_wake(&self) -> Option<u64> {
        match self {
            Replica::Leads(shard) => shard.next_wake(),
            Replica::Follows(follower) => follower.next_wake(),
        }
    }

    /// See [`Shard::is_ready`].
    pub fn is_ready(&self) -> bool {
        match self {
            Replica::Leads(shard) => shard.is_ready(),
            Replica::Follows(follower) => follower.is_ready(),
        }
    }

    /// See [`Shard::is_congested`].
    #[inline]
    pub fn is_congested(&self) -> bool {
        match self {
            Replica::Leads(shard) => shard.is_congested(),
            Replica::Follows(_) => false,
        }
    }

    /// Why the shard stopped writing, if it did.
    pub fn failure(&self) -> Option<&str> {
        match self {
            Replica::Leads(shard) => shard.failure(),
            Replica::Follows(follower) => follower.failure(),
        }
    }

    /// The user of this name. An error: the users are not known yet.
    pub fn user(&self, name: &str) -> Result<Option<&User>, String> {
        match self {
            Replica::Leads(shard) => Ok(shard.user(name)),
            Replica::Follows(follower) => follower.user(name),
        }
    }

    /// Checks that the sender of a request may send it. For requests that the runtime itself serves.
    pub fn check_caller(&self, caller: &Caller, frame: &Frame<'_>) -> Result<(), (Status, String)> {
        match self {
            Replica::Leads(shard) => shard.check_caller(caller, frame),
            Replica::Follows(follower) => follower.check_caller(caller, frame),
        }
    }

    /// Returns why the shard refuses all messages although it can write, or `None`.
    pub fn refuses_messages(&self) -> Option<String> {
        match self {
            Replica::Leads(shard) => shard.refuses_messages(),
            Replica::Follows(_) => None,
        }
    }

    /// Damaged ranges of the log, as found when the shard was opened.
    pub fn damage(&self) -> &[DamagedRange] {
        match self {
            Replica::Leads(shard) => shard.damage(),
            Replica::Follows(_) => &[],
        }
    }

    /// The shard's settings.
    pub fn config(&self) -> &ShardConfig {
        match self {
            Replica::Leads(shard) => shard.config(),
            Replica::Follows(follower) => follower.config(),
        }
    }

    /// The settings of the replica set that the log has, if any.
    pub fn shared_settings(&self) -> Option<Arc<SharedSettings>> {
        match self {
            Replica::Leads(shard) => shard.shared_settings(),
            // A slave goes by what its master tells it: its log may be far behind.
            Replica::Follows(_) => None,
        }
    }

    /// Returns the shard's figures since it was opened.
    pub fn figures(&self) -> Figures {
        match self {
            Replica::Leads(shard) => shard.figures(),
            Replica::Follows(follower) => follower.figures(),
        }
    }

    /// What those have to know who speak with a controller.
    pub fn view(&self) -> View {
        match self {
            Replica::Leads(shard) => shard.view(),
            Replica::Follows(follower) => follower.view(),
        }
    }

    /// Changes when a controller must hear at once what has changed.
    #[inline]
    pub fn news(&self) -> u64 {
        match self {
            Replica::Leads(shard) => shard.news(),
            Replica::Follows(follower) => follower.news(),
        }
    }

    /// Sets what the runtime knows. Only the figures of the shard show it.
    pub fn set_host(&mut self, host: Host) {
        match self {
            Replica::Leads(shard) => shard.set_host(host),
            Replica::Follows(follower) => follower.set_host(host),
        }
    }

    /// The counters of each function.
    pub fn function_usage(&self) -> Vec<FunctionUsage> {
        match self {
            Replica::Leads(shard) => shard.function_usage(),
            Replica::Follows(follower) => follower.function_usage(),
        }
    }

    /// Whether it leads a shard that is drained and has nothing left to consume.
    pub fn is_emptied(&self) -> bool {
        matches!(self, Replica::Leads(shard) if shard.is_emptied())
    }

    /// How far groups are behind.
    pub fn lags(&self) -> Arc<[GroupLag]> {
        match self {
            Replica::Leads(shard) => shard.lags(),
            Replica::Follows(_) => Arc::default(),
        }
    }
}
