//! What a request would make of a topic, for the audit log.

use super::admin::{keep_rates, read_topic};
use super::fixed::keep_queues;
use crate::peer::TopicSettings;
use ringmq_schema::admin;
use ringmq_schema::error::Status;

/// Returns the settings that the request asks for, with those that it leaves as they are.
pub(crate) fn wanted(present: &TopicSettings, request: &admin::Topic<'_>) -> Option<TopicSettings> {
    let mut wanted = keep_rates(present, read_topic(request).ok()?, request);
    if wanted.layout.is_some() {
        return Some(TopicSettings { layout: wanted.layout, ..present.clone() });
    }
    wanted.latest_per_key |= present.latest_per_key;
    wanted.layout.clone_from(&present.layout);
    // A refused request is logged with what it asked for.
    Some(keep_queues(present, wanted.clone(), Status::BadRequest).unwrap_or(wanted))
}
