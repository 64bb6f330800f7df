//! What the gateway keeps of the frames that open a connection and a link.

use super::error::AmqpError;
use super::terminus;
use fe2o3_amqp_types::definitions::{Role, SenderSettleMode};
use fe2o3_amqp_types::messaging::{Source, TargetArchetype};
use fe2o3_amqp_types::performatives;
use std::time::Duration;

/// The relevant fields of a client's open frame.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct OpenRequest {
    /// The id of a JMS client.
    pub(crate) container_id: String,
    /// Longest frame that the client accepts.
    pub(crate) frame_bytes: u32,
    /// The client must get a frame within this time.
    pub(crate) idle_timeout: Option<Duration>,
    /// No other connection may have the same id.
    pub(crate) wants_sole_connection: bool,
}

/// The relevant fields of a client's attach frame.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct AttachRequest {
    pub(crate) name: String,
    pub(crate) handle: u32,
    /// The client gets messages; otherwise it sends them.
    pub(crate) is_client_receiver: bool,
    /// Deliveries are pre-settled: they count as consumed when they are sent.
    pub(crate) is_presettled: bool,
    pub(crate) source: Option<Box<Source>>,
    pub(crate) target: Option<Box<TargetArchetype>>,
    pub(crate) initial_delivery_count: u32,
    /// The source had a filter that the gateway cannot apply.
    pub(crate) unsupported_filter_error: Option<AmqpError>,
}

impl From<performatives::Open> for OpenRequest {
    fn from(open: performatives::Open) -> OpenRequest {
        let mut desired = open.desired_capabilities.iter().flatten();
        let idle = open.idle_time_out.filter(|idle| *idle > 0);
        OpenRequest {
            container_id: open.container_id,
            frame_bytes: open.max_frame_size.0,
            idle_timeout: idle.map(|idle| Duration::from_millis(idle.into())),
            wants_sole_connection: desired
                .any(|name| name.as_str() == "sole-connection-for-container"),
        }
    }
}

impl From<performatives::Attach> for AttachRequest {
    fn from(attach: performatives::Attach) -> AttachRequest {
        AttachRequest {
            unsupported_filter_error: attach
                .source
                .as_deref()
                .and_then(|it| terminus::check_filters(it).err()),
            name: attach.name,
            handle: attach.handle.0,
            is_client_receiver: attach.role == Role::Receiver,
            is_presettled: attach.snd_settle_mode == SenderSettleMode::Settled,
            source: attach.source.map(|source| Box::new(terminus::sanitize_source(*source))),
            target: attach.target.map(|target| Box::new(terminus::sanitize_target(*target))),
            initial_delivery_count: attach.initial_delivery_count.unwrap_or(0),
        }
    }
}
