//! Multiplies the queues of a fixed topic. With n queues under a broker's name, queue i is the *parent*
//! of i + n, i + 2n and so on, and its host creates them.
//!
//! Invariants:
//! - the layout grows in a second request, when all hosts have created their queues. Until then these
//!   accept no messages, so an interrupted run leaves only empty queues, which the next one uses;
//! - under the name of a broker that has taken part in a move, each new queue gets a place: the number
//!   that its name suggests may be taken.

use super::steps::check_size;
use crate::context::Context;
use crate::context::checks::WRITE;
use crate::peer::{Change, TopicSettings};
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{Memory, Outbox};
use crate::topic_moves::TopicMoves;
use crate::topics::admin::check_queues;
use crate::topics::changes::Changes;
use ringmq_schema::admin::MessageType;
use ringmq_schema::error::Status;
use ringmq_schema::layout::{Layout, LayoutError};
use ringmq_schema::limits::{MOVED_QUEUES_MAX, QUEUES_PER_TOPIC_MAX};
use ringmq_schema::moves::GrowTopic;
use ringmq_schema::names;
use ringmq_schema::places::Place;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Changes {
    pub(crate) fn grow_topic<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<GrowTopic<'_>>(table)?;
        self.check_home(cx)?;
        let (topic, moves) = self.moving_topic(cx, request.topic())?;
        let invalid = |error: LayoutError| refuse(Status::BadRequest, error.to_string());
        let before = Layout::from_bytes(request.layout().bytes()).map_err(invalid)?;
        let after = before.multiplied(request.factor()).map_err(invalid)?;
        let mut settings = topic.settings;
        // The new layout can arrive from another broker first.
        if settings.layout.as_ref() != Some(&after) {
            check_growable(&settings, &before)?;
            settings = with_new_queues(settings, moves, &before, &after)?;
            check_queues(cx, &settings)?;
        }
        if request.opens() {
            settings = settings.fixed(after, &cx.config.broker);
        }
        self.change(cx, topic.origin, Change::Topic { id: topic.id, settings }, Some(asker), out);
        Ok(())
    }
}

fn check_growable(settings: &TopicSettings, layout: &Layout) -> Handled {
    let reason = match MessageType(settings.message_type) {
        _ if names::is_reserved(&settings.name) => "it is a system topic",
        _ if settings.latest_per_key => "it is compacted, and each key is bound to its queue",
        MessageType::Priority => "it has one queue for each priority",
        _ if settings.layout.as_ref() != Some(layout) => "its layout has changed meanwhile",
        _ if settings.moves().next().is_some() => "its queues are moving; wait for them",
        MessageType::Fifo if settings.permission & WRITE != 0 => {
            "message groups change their queues, so a FIFO topic must be read-only and consumed"
        }
        _ => return Ok(()),
    };
    Err(refuse(Status::BadRequest, format!("topic {} cannot grow: {reason}", settings.name)))
}

/// Adds the missing queues whose parents are on this broker.
fn with_new_queues(
    mut settings: TopicSettings,
    mut moves: TopicMoves,
    before: &Layout,
    after: &Layout,
) -> Result<TopicSettings, Refuse> {
    let places = moves.places.clone();
    if places.own(&moves.broker).is_none() {
        settings.read_queues = settings.read_queues.max(after.queues_of(&moves.broker));
        settings.closes_from = 0;
        return Ok(settings);
    }
    let mut missing = Vec::new();
    for (broker, count) in before.brokers() {
        let ids = places.own(broker).unwrap_or(u32::MAX).max(*count)..after.queues_of(broker);
        let unplaced = ids.filter(|id| places.place(broker, *id).generation == 0);
        missing.extend(unplaced.map(|id| (broker, id, id % count)).take(MOVED_QUEUES_MAX + 1));
    }
    // The queues of the other hosts count too.
    check_size(&moves, missing.len(), &settings.name)?;
    // A queue whose place this broker has not heard yet only seems to be here.
    let hosted = BTreeSet::from_iter(places.hosted(&moves.broker, 0).map(|(_, name)| name));
    missing.retain(|(broker, _, parent)| hosted.contains(&(Arc::clone(broker), *parent)));
    if moves.next_number as usize + missing.len() > QUEUES_PER_TOPIC_MAX as usize {
        let text = format!(
            "topic {} would use more than {QUEUES_PER_TOPIC_MAX} queue numbers of the broker",
            settings.name
        );
        return Err(refuse(Status::TooMany, text));
    }
    let placed = (moves.next_number..).zip(missing).map(|(number, (broker, id, _))| {
        ((Arc::clone(broker), id), Place { generation: 1, host: Arc::clone(&moves.broker), number })
    });
    moves.places = places.with_places(placed);
    Ok(settings.with_moves(moves))
}
