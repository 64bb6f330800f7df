//! The settings of a topic or group before and after a request, for the audit log.

use super::Shard;
use crate::peer::{GroupSettings, TopicSettings};
use ringmq_schema::admin::{AlterGroup, AlterTopic};
use ringmq_schema::error::Status;

impl Shard {
    /// Returns the current settings of a topic and those that the request asks for. `None`: there
    /// is no such topic, or the request is invalid.
    pub fn preview_alter_topic(&self, request: &AlterTopic<'_>) -> Option<[TopicSettings; 2]> {
        let topic = request.topic();
        let current = &self.cx.state.registry.topic_named(topic.name())?.settings;
        // A rejected request is logged with the settings it requested.
        let requested = current.with_request(&topic, Status::BadRequest);
        Some([current.clone(), requested.or_else(|_| current.with_request_unchecked(&topic)).ok()?])
    }

    /// The name of the topic with this id.
    pub fn topic_name(&self, id: u32) -> Option<&str> {
        Some(&self.cx.state.registry.topic(id)?.settings.name)
    }

    /// Returns the current and the requested settings of a group, like
    /// [`Shard::preview_alter_topic`].
    pub fn preview_alter_group(&self, request: &AlterGroup<'_>) -> Option<[GroupSettings; 2]> {
        let current = &self.cx.state.registry.group_named(request.name())?.settings;
        Some([current.clone(), current.with_request(request.settings(), u64::MAX).ok()?])
    }
}
