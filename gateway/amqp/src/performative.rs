//! What the gateway keeps of the frames that open a connection and a link.

use super::refusal::Refusal;
use super::terminus;
use fe2o3_amqp_types::definitions::{Role, SenderSettleMode};
use fe2o3_amqp_types::messaging::{Source, TargetArchetype};
use fe2o3_amqp_types::performatives;
use std::time::Duration;

/// A client that connects.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Open {
    /// The id of a JMS client.
    pub(crate) container: String,
    /// Longest frame that it takes.
    pub(crate) frame_bytes: u32,
    /// It must hear something in this time.
    pub(crate) idle: Option<Duration>,
    /// No other connection may have the same id.
    pub(crate) is_sole: bool,
}

/// A link, as a client wants it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Attach {
    pub(crate) name: String,
    pub(crate) handle: u32,
    /// The client gets messages; otherwise it sends them.
    pub(crate) is_receiver: bool,
    /// It gets messages that count as consumed when they are sent.
    pub(crate) is_settled: bool,
    pub(crate) source: Option<Box<Source>>,
    pub(crate) target: Option<Box<TargetArchetype>>,
    pub(crate) initial_count: u32,
    /// The source had a filter that the gateway cannot apply.
    pub(crate) unsupported: Option<Refusal>,
}

impl From<performatives::Open> for Open {
    fn from(open: performatives::Open) -> Open {
        let mut desired = open.desired_capabilities.iter().flatten();
        let idle = open.idle_time_out.filter(|idle| *idle > 0);
        Open {
            container: open.container_id,
            frame_bytes: open.max_frame_size.0,
            idle: idle.map(|idle| Duration::from_millis(idle.into())),
            is_sole: desired.any(|name| name.as_str() == "sole-connection-for-container"),
        }
    }
}

impl From<performatives::Attach> for Attach {
    fn from(attach: performatives::Attach) -> Attach {
        Attach {
            unsupported: attach.source.as_deref().and_then(|it| terminus::check_filters(it).err()),
            name: attach.name,
            handle: attach.handle.0,
            is_receiver: attach.role == Role::Receiver,
            is_settled: attach.snd_settle_mode == SenderSettleMode::Settled,
            source: attach.source.map(|source| Box::new(terminus::known_source(*source))),
            target: attach.target.map(|target| Box::new(terminus::known_target(*target))),
            initial_count: attach.initial_delivery_count.unwrap_or(0),
        }
    }
}
