//! Fixed topics: their queues are those of their layout, whichever brokers come and go.
//!
//! Invariants:
//! - a topic that has a layout never loses it. Only a greater layout replaces it;
//! - until a queue moves, `write_queues` is this broker's number in the layout, and 0 outside it. Such a broker still
//!   has the topic, so that name servers know the layout while all its brokers are offline;
//! - a layout never lowers `read_queues`: stored messages stay readable.

use crate::peer::TopicSettings;
use crate::request::{Refuse, refuse};
use crate::topic_moves::TopicMoves;
use ringmq_schema::error::Status;
use ringmq_schema::layout::Layout;
use std::sync::Arc;

impl TopicSettings {
    /// These settings with a layout, on this broker.
    pub(crate) fn fixed(self, layout: Layout, broker: &str) -> TopicSettings {
        let write_queues = layout.queues_of(broker);
        TopicSettings {
            write_queues,
            read_queues: self.read_queues.max(write_queues),
            closes_from: if self.closes_from < write_queues { 0 } else { self.closes_from },
            layout: Some(layout),
            ..self
        }
        .recounted()
    }

    /// What this broker knows of its moves, to be changed.
    pub(crate) fn moves_on(&self, broker: &str) -> TopicMoves {
        self.moves.as_deref().cloned().unwrap_or_else(|| TopicMoves::new(broker))
    }

    /// These settings with other moves.
    pub(crate) fn with_moves(self, moves: TopicMoves) -> TopicSettings {
        let is_needed = !moves.places.is_empty() || !moves.list.is_empty();
        TopicSettings { moves: is_needed.then(|| Arc::new(moves.settled())), ..self }.recounted()
    }

    /// After a move, the counts reach up to the last queue that is here.
    fn recounted(mut self) -> TopicSettings {
        if let (Some(layout), Some(TopicMoves { broker, places, .. })) =
            (&self.layout, self.moves.as_deref())
            && places.own(broker).is_some()
        {
            (self.read_queues, self.write_queues, self.closes_from) = (0, 0, 0);
            for (number, (first, id)) in places.hosted(broker, 0) {
                self.read_queues = number + 1;
                if id < layout.queues_of(&first) {
                    self.write_queues = number + 1;
                }
            }
        }
        self
    }

    /// These settings with the queues and the layout of `present`.
    pub(super) fn with_queues_of(self, present: &TopicSettings) -> TopicSettings {
        let TopicSettings { read_queues, write_queues, closes_from, .. } = *present;
        let (layout, moves) = (present.layout.clone(), present.moves.clone());
        TopicSettings { read_queues, write_queues, closes_from, layout, moves, ..self }
    }
}

/// Returns the settings that a request without a layout means on this broker. All brokers get the
/// same request, so for a fixed topic it may have the number of queues of any of them.
pub(super) fn keep_queues(
    present: &TopicSettings,
    wanted: TopicSettings,
    status: Status,
) -> Result<TopicSettings, Refuse> {
    let Some(layout) = &present.layout else {
        return Ok(TopicSettings { moves: present.moves.clone(), ..wanted });
    };
    let is_known = layout.brokers().iter().any(|(_, queues)| *queues == wanted.write_queues);
    let reads_more = wanted.read_queues > present.read_queues.max(wanted.write_queues);
    if is_known && !(reads_more && present.write_queues > 0) {
        return Ok(wanted.with_queues_of(present));
    }
    let text = format!(
        "topic {} is fixed, and its number of queues cannot change: {layout}. Only `ringmq topic \
         grow` multiplies it",
        present.name
    );
    Err(refuse(status, text))
}
