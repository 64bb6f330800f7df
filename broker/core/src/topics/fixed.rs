//! Fixed topics: their queues are those of their layout, whichever brokers come and go.
//!
//! Invariants:
//! - a topic that has a layout never loses it. Only a greater layout replaces it;
//! - until a queue moves, `write_queues` is this broker's queue count in the layout, and 0 outside
//!   it. Such a broker still has the topic, so that name servers know the layout while all its
//!   brokers are offline;
//! - a layout never lowers `read_queues`: stored messages stay readable.

use crate::peer::TopicSettings;
use crate::request::{RequestError, request_error};
use crate::topic_moves::TopicMoves;
use ringmq_schema::error::Status;
use ringmq_schema::layout::TopicLayout;
use std::sync::Arc;

impl TopicSettings {
    /// These settings with a layout, on this broker.
    pub(crate) fn with_layout(self, layout: TopicLayout, broker: &str) -> TopicSettings {
        let write_queues = layout.queue_count_on(broker);
        TopicSettings {
            write_queues,
            read_queues: self.read_queues.max(write_queues),
            first_closing_queue: if self.first_closing_queue < write_queues {
                0
            } else {
                self.first_closing_queue
            },
            layout: Some(layout),
            ..self
        }
        .recount_queues()
    }

    /// A copy of the topic's move state on this broker, empty if there is none.
    pub(crate) fn moves_or_new(&self, broker: &str) -> TopicMoves {
        self.moves.as_deref().cloned().unwrap_or_else(|| TopicMoves::new(broker))
    }

    /// These settings with other moves.
    pub(crate) fn with_moves(self, moves: TopicMoves) -> TopicSettings {
        let is_needed = !moves.places.is_empty() || !moves.list.is_empty();
        TopicSettings { moves: is_needed.then(|| Arc::new(moves.normalize())), ..self }
            .recount_queues()
    }

    /// Recomputes the queue counts after a move, so that they reach up to the last queue hosted
    /// here.
    fn recount_queues(mut self) -> TopicSettings {
        if let (Some(layout), Some(TopicMoves { broker, places, .. })) =
            (&self.layout, self.moves.as_deref())
            && places.created_queue_count(broker).is_some()
        {
            (self.read_queues, self.write_queues, self.first_closing_queue) = (0, 0, 0);
            for (number, (first, id)) in places.hosted_queues(broker, 0) {
                self.read_queues = number + 1;
                if id < layout.queue_count_on(&first) {
                    self.write_queues = number + 1;
                }
            }
        }
        self
    }

    /// These settings with the queues and the layout of `current`.
    pub(super) fn with_queues_of(self, current: &TopicSettings) -> TopicSettings {
        let TopicSettings { read_queues, write_queues, first_closing_queue: closes_from, .. } =
            *current;
        let layout = current.layout.clone();
        let moves = current.moves.clone();
        TopicSettings {
            read_queues,
            write_queues,
            first_closing_queue: closes_from,
            layout,
            moves,
            ..self
        }
    }
}

/// Returns the settings that a request without a layout means on this broker. All brokers get the
/// same request, so for a fixed topic it may have the number of queues of any of them. A create,
/// which applications repeat at every start, may also have a number from before a growth.
pub(super) fn preserve_fixed_queues(
    current: &TopicSettings,
    requested: TopicSettings,
    status: Status,
) -> Result<TopicSettings, RequestError> {
    let Some(layout) = &current.layout else {
        return Ok(TopicSettings { moves: current.moves.clone(), ..requested });
    };
    let is_known = layout.brokers().iter().any(|(_, queues)| *queues == requested.write_queues)
        || status == Status::TopicExists && layout.has_grown_from(requested.write_queues);
    let reads_more = requested.read_queues > current.read_queues.max(requested.write_queues);
    if is_known && !(reads_more && current.write_queues > 0) {
        return Ok(requested.with_queues_of(current));
    }
    let text = format!(
        "topic {} is fixed, and its number of queues cannot change: {layout}. Only `ringmq topic \
         grow` multiplies it",
        current.name
    );
    Err(request_error(status, text))
}
