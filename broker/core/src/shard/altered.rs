//! The settings of a topic or group before and after a request, for the audit log.

use super::Shard;
use crate::peer::{GroupSettings, TopicSettings};
use crate::seam::Memory;
use ringmq_schema::admin::{AlterGroup, AlterTopic};
use ringmq_schema::error::Status;

impl<M: Memory> Shard<M> {
    /// Returns the present settings of a topic and those that the request asks for. `None`: there
    /// is no such topic, or the request is invalid.
    pub fn altered_topic(&self, request: &AlterTopic<'_>) -> Option<[TopicSettings; 2]> {
        let topic = request.topic();
        let present = &self.cx.state.registry.topic_named(topic.name())?.settings;
        // A refused request is logged with what it asked for.
        let wanted = present.with_request(&topic, Status::BadRequest);
        Some([present.clone(), wanted.or_else(|_| present.with_named(&topic)).ok()?])
    }

    /// The name of the topic with this id.
    pub fn topic_name(&self, id: u32) -> Option<&str> {
        Some(&self.cx.state.registry.topic(id)?.settings.name)
    }

    /// Like [`Shard::altered_topic`], for a group.
    pub fn altered_group(&self, request: &AlterGroup<'_>) -> Option<[GroupSettings; 2]> {
        let present = &self.cx.state.registry.group_named(request.name())?.settings;
        Some([present.clone(), present.with_request(request.settings(), u64::MAX).ok()?])
    }
}
