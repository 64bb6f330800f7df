//! Fixed topics: their queues are those of their layout, whichever brokers come and go.
//!
//! Invariants:
//! - a topic that has a layout never loses it. Only a greater layout of another broker replaces it;
//! - `write_queues` is this broker's number in the layout, and 0 outside it. Such a broker still
//!   has the topic, so that name servers know the layout while all its brokers are offline;
//! - a layout never lowers `read_queues`: stored messages stay readable.

use crate::peer::TopicSettings;
use crate::request::{Refuse, refuse};
use ringmq_schema::error::Status;
use ringmq_schema::layout::Layout;

impl TopicSettings {
    /// These settings with a layout, on this broker.
    pub(super) fn fixed(self, layout: Layout, broker: &str) -> TopicSettings {
        let write_queues = layout.queues_of(broker);
        TopicSettings {
            write_queues,
            read_queues: self.read_queues.max(write_queues),
            closes_from: if self.closes_from < write_queues { 0 } else { self.closes_from },
            layout: Some(layout),
            ..self
        }
    }

    /// These settings with the queues and the layout of `present`.
    pub(super) fn with_queues_of(self, present: &TopicSettings) -> TopicSettings {
        let TopicSettings { read_queues, write_queues, closes_from, .. } = *present;
        let layout = present.layout.clone();
        TopicSettings { read_queues, write_queues, closes_from, layout, ..self }
    }
}

/// Returns the settings that a request without a layout means on this broker. All brokers get the
/// same request, so for a fixed topic it may have the number of queues of any of them.
pub(super) fn keep_queues(
    present: &TopicSettings,
    wanted: TopicSettings,
    status: Status,
) -> Result<TopicSettings, Refuse> {
    let Some(layout) = &present.layout else { return Ok(wanted) };
    let is_known = layout.brokers().iter().any(|(_, queues)| *queues == wanted.write_queues);
    let reads_more = wanted.read_queues > present.read_queues.max(wanted.write_queues);
    if is_known && !(reads_more && present.write_queues > 0) {
        return Ok(wanted.with_queues_of(present));
    }
    let text = format!(
        "topic {} is fixed, and its number of queues cannot change: {layout}. Create another \
         topic instead",
        present.name
    );
    Err(refuse(status, text))
}
