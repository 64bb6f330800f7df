//! The steps of a move on the home shard. Each is a change of its topic.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::{DefinitionOrigin, RegistryOp, TopicSettings};
use crate::request::{
    ReplyTo, RequestError, RequestResult, no_queues_error, parse_table, request_error,
};
use crate::state::registry::RegisteredTopic;
use crate::topic_moves::{QueueMove, TopicMoves};
use crate::topics::admin::{check_queue_limit, find_topic};
use crate::topics::changes::RegistryCoordinator;
use ringmq_schema::error::Status;
use ringmq_schema::limits::{BROKER_NAME_BYTES_MAX, MOVED_QUEUES_MAX, QUEUES_PER_TOPIC_MAX};
use ringmq_schema::moves::{self as wire, AcceptMoveAnswer, AcceptMoveAnswerArgs, Stage};
use ringmq_schema::places::{OFFSET_MAX, OriginalQueueId, QueueArrival, QueuePlace, QueuePlaces};
use ringmq_schema::{hello, names};
use std::sync::Arc;

impl RegistryCoordinator {
    pub(crate) fn begin_moves(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<wire::BeginMoves<'_>>(table)?;
        let Some(terms) = request.terms() else {
            let text = hello::too_old_message("the client, whose move has no terms,");
            return Err(request_error(Status::Unsupported, text));
        };
        let (topic, mut moves) = self.changeable_topic_and_moves(cx, request.topic())?;
        let requested = request.moves().ok_or_else(no_queues_error)?;
        let count = topic.settings.read_queues;
        if requested.is_empty() {
            // Only the terms change.
        } else if names::has_one_queue_per_shard(request.topic()) {
            check_retry_or_dlq_may_move(cx, &topic.settings)?;
        } else {
            check_topic_has_fixed_layout(cx, &topic.settings)?;
            moves.places = moves.places.with_created_count(&moves.broker, count, topic.id);
        }
        for entry in requested {
            let QueueMove { name, peer_broker: peer, bytes, .. } = read_move(&entry)?;
            let QueuePlace { generation, host, number_on_host: number, .. } =
                moves.places.place(&name.0, name.1);
            let queue = format!("queue {}/{}/{}", request.topic(), name.0, name.1);
            let is_here = moves.places.original_queue_id(&moves.broker, count, number).as_ref()
                == Some(&name);
            match moves.move_by_queue(number) {
                // A retry of a request that already took effect.
                _ if host == peer => continue,
                _ if !is_here => {
                    let text = format!("{queue} is not on broker {}", moves.broker);
                    return Err(request_error(Status::NotFound, text));
                }
                Some(known) if known.is_restore() => {
                    let text = format!("{queue} is being restored");
                    return Err(request_error(Status::BadRequest, text));
                }
                Some(known) if known.peer_broker == peer => continue,
                Some(known) => {
                    let text = format!("{queue} is already moving to {}", known.peer_broker);
                    return Err(request_error(Status::BadRequest, text));
                }
                None => {}
            }
            let id = cx.new_move_id(number);
            let generation = generation.saturating_add(1);
            let entry = QueueMove { generation, bytes, ..QueueMove::new(id, name, number, peer) };
            moves.list.push(Arc::new(entry));
        }
        if names::has_one_queue_per_shard(request.topic())
            && ![0, count as usize].contains(&moves.list.len())
        {
            let text = format!("the {count} queues of {} only move together", request.topic());
            return Err(request_error(Status::BadRequest, text));
        }
        check_moved_queue_limit(&moves, 0, request.topic())?;
        for given in terms {
            let is_selected =
                |it: &&mut Arc<QueueMove>| it.is_outgoing() && *it.peer_broker == *given.target();
            for entry in moves.list.iter_mut().filter(is_selected) {
                let given = *given.terms();
                let terms = entry.terms.map_or(given, |known| known.relaxed_by(given));
                Arc::make_mut(entry).terms = Some(terms);
            }
        }
        self.persist_moves(cx, topic, moves, reply_to, out);
        Ok(())
    }

    pub(crate) fn cancel_moves(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let name = parse_table::<wire::CancelMoves<'_>>(table)?.topic();
        let (topic, mut moves) = self.changeable_topic_and_moves(cx, name)?;
        // A queue that was merged stays closed until its topic is removed, so the others follow it.
        if !names::has_one_queue_per_shard(name) || moves.list.iter().all(|it| it.is_cancellable())
        {
            moves
                .list
                .clone()
                .iter()
                .filter(|it| it.is_cancellable())
                .for_each(|it| moves.cancel(it));
        }
        moves.list.retain(|it| it.stage != Stage::Importing);
        self.persist_moves(cx, topic, moves, reply_to, out);
        Ok(())
    }

    pub(crate) fn step_move(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<wire::StepMove<'_>>(table)?;
        let (topic, mut moves) = self.changeable_topic_and_moves(cx, request.topic())?;
        let mut entry =
            move_at_expected_stage(Some(&moves), request.id(), request.stage(), request.round())?
                .clone();
        let is_merged = names::has_one_queue_per_shard(request.topic());
        match (entry.stage, request.next()) {
            (Stage::Copying, Stage::Copying) => {
                moves.cancel(&entry);
                (entry.id, entry.generation) =
                    (cx.new_move_id(entry.local_queue_number), entry.generation.saturating_add(2));
                entry.round += 1;
            }
            (Stage::Releasing, Stage::Frozen) => entry.round += 1,
            (Stage::Frozen, Stage::Given)
                if request.peer_number() < QUEUES_PER_TOPIC_MAX && request.end() < OFFSET_MAX =>
            {
                // promise: one-place
                assert!(
                    topic.settings.is_queue_closed_by_move(entry.local_queue_number),
                    "a queue switches only while frozen"
                );
                let lead_ms = cx.config.moves.timer_lead_ms;
                entry.cutoff_ms = cx.read_delay_clock().wall_ms.saturating_add_unsigned(lead_ms);
                entry.end = request.end();
                if !is_merged {
                    let arrival = QueueArrival {
                        source: Arc::clone(&moves.broker),
                        number_on_source: entry.local_queue_number,
                        first_offset: request.first().min(entry.end),
                        end_offset: entry.end,
                        has_timers: request.has_timers(),
                        forwarded: wire::Forwarded::Nothing,
                        repairs: 0,
                    };
                    let place = QueuePlace {
                        generation: entry.generation,
                        host: Arc::clone(&entry.peer_broker),
                        number_on_host: request.peer_number(),
                        arrival: Some(arrival),
                    };
                    moves.places = moves.places.with_place(&entry.name, &place);
                }
            }
            (Stage::Copying, Stage::Releasing)
            | (Stage::Releasing | Stage::Frozen, Stage::Copying) => {}
            (Stage::Given, Stage::Waiting | Stage::Forwarding)
            | (Stage::Waiting, Stage::Forwarding)
            | (Stage::Forwarding, Stage::Done) => {
                moves.record_forwarded(&entry, request.forwarded());
            }
            (from, to) => {
                let text = format!("a move cannot go from {from:?} to {to:?}");
                return Err(request_error(Status::BadRequest, text));
            }
        }
        let has_decided = !entry.is_cancellable();
        entry.stage = request.next();
        assert!(!has_decided || !entry.is_cancellable(), "a queue that was given stays given");
        moves.list.retain(|it| it.id != request.id());
        if is_merged || entry.stage != Stage::Done {
            moves.list.push(Arc::new(entry));
        }
        if is_merged && moves.list.iter().all(|it| it.stage == Stage::Done) {
            // Without a stamp, other brokers do not learn of the deletion.
            let change = RegistryOp::TopicDeleted { id: topic.id };
            self.submit_change(cx, DefinitionOrigin::default(), change, Some(reply_to), out);
        } else {
            self.persist_moves(cx, topic, moves, reply_to, out);
        }
        Ok(())
    }

    pub(crate) fn accept_move(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<wire::AcceptMove<'_>>(table)?;
        let name = request.topic();
        let entry = read_move(&request.entry())?;
        if entry.stage < Stage::Frozen && cx.state.registry.is_drained() {
            let text = format!("broker {} is drained, and accepts no queues", cx.config.broker);
            return Err(request_error(Status::NotWritable, text));
        }
        if names::has_one_queue_per_shard(name) && names::check_topic(name).is_ok() {
            let settings =
                TopicSettings { name: name.to_owned(), ..cx.retry_or_dlq_topic_settings("", true) };
            self.ensure_topic(cx, settings, out);
        }
        let (topic, mut moves) = self.changeable_topic_and_moves(cx, name)?;
        let number = match names::has_one_queue_per_shard(name) {
            true => entry.local_queue_number % u32::from(cx.config.shards),
            false => reserve_queue_number(cx, &topic, &mut moves, &request, entry)?,
        };
        let run_bytes_max = u32::try_from(cx.log.batch_bytes_max()).unwrap_or(u32::MAX);
        let args = AcceptMoveAnswerArgs {
            topic: topic.id,
            number,
            shards: cx.config.shards,
            run_bytes_max,
        };
        if topic.settings.clone().with_moves(moves.clone()) == topic.settings {
            self.check_confirmed_by_all_shards(name)?;
            cx.respond(reply_to, out, |fbb| AcceptMoveAnswer::create(fbb, &args));
            return Ok(());
        }
        self.persist_moves(cx, topic, moves, reply_to, out);
        let mut frame = Vec::new();
        cx.frames.response(&mut frame, reply_to.opcode, reply_to.correlation, 0, |fbb| {
            AcceptMoveAnswer::create(fbb, &args)
        });
        self.set_response(frame);
        Ok(())
    }

    /// A topic that can be changed at this moment. Moving queues away also works on a full disk.
    pub(super) fn changeable_topic_and_moves(
        &self,
        cx: &ShardContext,
        name: &str,
    ) -> Result<(RegisteredTopic, TopicMoves), RequestError> {
        self.check_can_change_on_full_disk(cx)?;
        cx.check_no_change_in_progress(name)?;
        let topic = find_topic(cx, name)?;
        Ok((topic.clone(), topic.settings.moves_or_new(&cx.config.broker)))
    }

    fn persist_moves(
        &mut self,
        cx: &mut ShardContext,
        topic: RegisteredTopic,
        moves: TopicMoves,
        reply_to: ReplyTo,
        out: &mut Outbox,
    ) {
        if let Some(before) = &topic.settings.moves {
            let keeps_generation = |(name, place): (&OriginalQueueId, &QueuePlace)| {
                moves.places.place(&name.0, name.1).generation >= place.generation
            };
            // promise: one-place
            assert!(before.places.moved().all(keeps_generation), "no queue gets an older place");
            assert!(
                moves.next_local_queue_number >= before.next_local_queue_number,
                "queue numbers only rise"
            );
        }
        let change = RegistryOp::Topic { id: topic.id, settings: topic.settings.with_moves(moves) };
        self.submit_change(cx, topic.origin, change, Some(reply_to), out);
    }
}

/// Returns the number that a queue has here, or reserves one.
fn reserve_queue_number(
    cx: &ShardContext,
    topic: &RegisteredTopic,
    moves: &mut TopicMoves,
    request: &wire::AcceptMove<'_>,
    entry: QueueMove,
) -> Result<u32, RequestError> {
    let RegisteredTopic { settings, origin, .. } = topic;
    check_topic_has_fixed_layout(cx, settings)?;
    if origin.created_stamp != request.life() {
        let text = format!("topic {} was deleted and created again", settings.name);
        return Err(request_error(Status::UnknownTopic, text));
    }
    let theirs = QueuePlaces::read(request.places())
        .map_err(|e| request_error(Status::BadRequest, e.to_string()))?;
    moves.merge_places(&theirs, cx.is_finalized(), |number| cx.new_move_id(number));
    moves.places = moves.places.with_created_count(&moves.broker, settings.read_queues, topic.id);
    *moves = moves.clone().normalize();
    let place = moves.places.place(&entry.name.0, entry.name.1);
    if !entry.is_cancellable() && place.host == moves.broker {
        if moves.record_forwarded(&entry, request.forwarded()) {
            moves.record_arrival(place.number_on_host, &entry);
        }
        return Ok(place.number_on_host);
    }
    if !entry.is_cancellable() || place.generation >= entry.generation {
        return Err(request_error(
            Status::Fenced,
            format!("the queue is on broker {}", place.host),
        ));
    }
    if let Some(known) = moves.list.iter_mut().find(|it| it.id == entry.id) {
        // A late request of an earlier freeze has a lower end.
        if entry.stage == Stage::Frozen && entry.end >= known.end {
            let known = Arc::make_mut(known);
            (known.round, known.end) = (1, entry.end);
        }
        return Ok(known.local_queue_number);
    }
    if entry.stage == Stage::Frozen {
        return Err(request_error(Status::Fenced, "the target has lost its copy"));
    }
    let number = moves.next_local_queue_number;
    if number >= QUEUES_PER_TOPIC_MAX {
        let text =
            format!("topic {} has used all {number} queue numbers of the broker", settings.name);
        return Err(request_error(Status::TooMany, text));
    }
    check_queue_limit(cx, &TopicSettings { read_queues: number + 1, ..settings.clone() })?;
    assert!(
        moves.places.original_queue_id(&moves.broker, 0, number).is_none(),
        "a number is given once"
    );
    moves.next_local_queue_number += 1;
    let incoming = QueueMove {
        local_queue_number: number,
        peer_broker: place.host,
        stage: Stage::Incoming,
        round: 0,
        end: 0,
        terms: None,
        ..entry
    };
    moves.list.push(Arc::new(incoming));
    check_moved_queue_limit(moves, 0, &settings.name)?;
    Ok(number)
}

/// The move that a request names, if it still has this stage and round.
pub(super) fn move_at_expected_stage(
    moves: Option<&TopicMoves>,
    id: u64,
    stage: Stage,
    round: u32,
) -> Result<&QueueMove, RequestError> {
    let found = moves
        .and_then(|moves| moves.move_by_id(id))
        .filter(|it| it.stage == stage && it.round == round);
    found.ok_or_else(|| request_error(Status::Fenced, "the move has ended, or is at another step"))
}

pub(super) fn read_move(table: &wire::Move<'_>) -> Result<QueueMove, RequestError> {
    let is_name = |name: &str| (1..=BROKER_NAME_BYTES_MAX).contains(&name.len());
    let entry = QueueMove::read(table).filter(|it| is_name(&it.peer_broker) && is_name(&it.name.0));
    entry.ok_or_else(|| {
        request_error(Status::BadRequest, "the move has an invalid broker, queue or stage")
    })
}

fn check_topic_has_fixed_layout(cx: &ShardContext, settings: &TopicSettings) -> RequestResult {
    let text = || format!("topic {} is not fixed on broker {}", settings.name, cx.config.broker);
    settings.layout.as_ref().map(drop).ok_or_else(|| request_error(Status::BadRequest, text()))
}

/// Retries and dead letters move last: other queues would need them.
fn check_retry_or_dlq_may_move(cx: &ShardContext, settings: &TopicSettings) -> RequestResult {
    let registry = &cx.state.registry;
    let has_queues = |it: &TopicSettings| it.read_queues > 0 || it.moves().next().is_some();
    let mut fixed = registry.topics().map(|it| &it.settings).filter(|it| it.layout.is_some());
    if registry.is_drained() && !fixed.any(has_queues) {
        return Ok(());
    }
    let text =
        format!("{} moves only when its broker is retired, after all other queues", settings.name);
    Err(request_error(Status::BadRequest, text))
}

/// Checks that the places have space for the moves, and for this many new queues.
pub(super) fn check_moved_queue_limit(
    moves: &TopicMoves,
    added: usize,
    topic: &str,
) -> RequestResult {
    let is_first = |it: &&Arc<QueueMove>| moves.places.place(&it.name.0, it.name.1).generation == 0;
    let moved = moves.places.moved().count() + moves.list.iter().filter(is_first).count() + added;
    if moved <= MOVED_QUEUES_MAX {
        return Ok(());
    }
    let text = format!(
        "{moved} queues of topic {topic} would have moved, or been added after a move; the \
         limit is {MOVED_QUEUES_MAX}"
    );
    Err(request_error(Status::TooMany, text))
}
