//! Multiplies the queues of a fixed topic. With n queues under a broker's name, queue i is the *parent*
//! of i + n, i + 2n and so on, and its host creates them.
//!
//! Invariants:
//! - the layout grows in a second request, when all hosts have created their queues. Until then these
//!   accept no messages, so an interrupted run leaves only empty queues, which the next one uses;
//! - under the name of a broker that has taken part in a move, each new queue gets a place: the number
//!   that its name suggests may be taken.

use super::steps::check_moved_queue_limit;
use crate::context::ShardContext;
use crate::context::checks::PERM_WRITE;
use crate::interface::Outbox;
use crate::peer::{RegistryOp, TopicSettings};
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use crate::topic_moves::TopicMoves;
use crate::topics::admin::check_queue_limit;
use crate::topics::changes::RegistryCoordinator;
use ringmq_schema::admin::MessageType;
use ringmq_schema::error::Status;
use ringmq_schema::layout::{LayoutError, TopicLayout};
use ringmq_schema::limits::{MOVED_QUEUES_MAX, QUEUES_PER_TOPIC_MAX};
use ringmq_schema::moves::GrowTopic;
use ringmq_schema::names;
use ringmq_schema::places::QueuePlace;
use std::collections::BTreeSet;
use std::sync::Arc;

impl RegistryCoordinator {
    pub(crate) fn multiply_topic_queues(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<GrowTopic<'_>>(table)?;
        self.check_can_change(cx)?;
        let (topic, moves) = self.changeable_topic_and_moves(cx, request.topic())?;
        let invalid = |error: LayoutError| request_error(Status::BadRequest, error.to_string());
        let before = TopicLayout::from_bytes(request.layout().bytes()).map_err(invalid)?;
        let after = before.with_queues_multiplied(request.factor()).map_err(invalid)?;
        let mut settings = topic.settings;
        // The new layout can arrive from another broker first.
        if !settings.layout.as_ref().is_some_and(|own| own.has_same_queues(&after)) {
            let own = check_growable(&settings, &before)?;
            let ends = request.ends().into_iter().flatten().collect();
            let grown = own.with_growth(request.factor(), ends);
            settings = with_new_queues(settings, moves, &before, &after)?;
            check_queue_limit(cx, &settings)?;
            if request.opens() {
                settings = settings.with_layout(grown.map_err(invalid)?, &cx.config.broker);
            }
        }
        self.submit_change(
            cx,
            topic.origin,
            RegistryOp::Topic { id: topic.id, settings },
            Some(reply_to),
            out,
        );
        Ok(())
    }
}

/// Returns the topic's own layout, which has the queues of `layout` and the earlier growths.
fn check_growable<'a>(
    settings: &'a TopicSettings,
    layout: &TopicLayout,
) -> Result<&'a TopicLayout, RequestError> {
    let own = settings.layout.as_ref().filter(|own| own.has_same_queues(layout));
    let reason = match (MessageType(settings.message_type), own) {
        _ if names::is_reserved(&settings.name) => "it is a system topic",
        _ if settings.latest_per_key => "it is compacted, and each key is bound to its queue",
        (MessageType::Priority, _) => "it has one queue for each priority",
        (_, None) => "its layout has changed meanwhile",
        _ if settings.moves().next().is_some() => "its queues are moving; wait for them",
        (MessageType::Fifo, _) if settings.permission & PERM_WRITE != 0 => {
            "message groups change their queues, so a FIFO topic must be read-only and consumed"
        }
        (_, Some(own)) => return Ok(own),
    };
    Err(request_error(Status::BadRequest, format!("topic {} cannot grow: {reason}", settings.name)))
}

/// Adds the missing queues whose parents are on this broker.
fn with_new_queues(
    mut settings: TopicSettings,
    mut moves: TopicMoves,
    before: &TopicLayout,
    after: &TopicLayout,
) -> Result<TopicSettings, RequestError> {
    let places = moves.places.clone();
    if places.created_queue_count(&moves.broker).is_none() {
        settings.read_queues = settings.read_queues.max(after.queue_count_on(&moves.broker));
        settings.first_closing_queue = 0;
        return Ok(settings);
    }
    let mut missing = Vec::new();
    for (broker, count) in before.brokers() {
        let ids = places.created_queue_count(broker).unwrap_or(u32::MAX).max(*count)
            ..after.queue_count_on(broker);
        let unplaced = ids.filter(|id| places.place(broker, *id).generation == 0);
        missing.extend(unplaced.map(|id| (broker, id, id % count)).take(MOVED_QUEUES_MAX + 1));
    }
    // The queues of the other hosts count too.
    check_moved_queue_limit(&moves, missing.len(), &settings.name)?;
    // A queue whose place this broker has not learned yet only seems to be here.
    let hosted = BTreeSet::from_iter(places.hosted_queues(&moves.broker, 0).map(|(_, name)| name));
    missing.retain(|(broker, _, parent)| hosted.contains(&(Arc::clone(broker), *parent)));
    if moves.next_local_queue_number as usize + missing.len() > QUEUES_PER_TOPIC_MAX as usize {
        let text = format!(
            "topic {} would use more than {QUEUES_PER_TOPIC_MAX} queue numbers of the broker",
            settings.name
        );
        return Err(request_error(Status::TooMany, text));
    }
    let placed = (moves.next_local_queue_number..).zip(missing).map(|(number, (broker, id, _))| {
        let host = Arc::clone(&moves.broker);
        let place = QueuePlace { generation: 1, host, number_on_host: number, arrival: None };
        ((Arc::clone(broker), id), place)
    });
    moves.places = places.with_places(placed);
    Ok(settings.with_moves(moves))
}
