//! Closes queues for a restore and opens them again, on the home shard.
//!
//! Invariant: a topic that a restore creates has its queues closed from its first record on, so no
//! producer takes their offsets.

use super::import::check_restorable_name;
use super::steps::read_move;
use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::{DefinitionOrigin, QueueId, RegistryChange, RegistryOp, TopicSettings};
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use crate::state::records::read_change;
use crate::topic_moves::{QueueMove, TopicMoves};
use crate::topics::changes::RegistryCoordinator;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::FlatBufferBuilder;
use ringmq_schema::limits::{MOVED_QUEUES_MAX, QUEUES_PER_TOPIC_MAX};
use ringmq_schema::moves::{self as wire, RestoreQueuesAnswer, RestoreQueuesAnswerArgs, Stage};
use std::sync::Arc;

impl RegistryCoordinator {
    pub(crate) fn restore_queues(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<wire::RestoreQueues<'_>>(table)?;
        let name = request.topic();
        self.check_can_change_on_full_disk(cx)?;
        cx.check_no_change_in_progress(name)?;
        let saved = request.definition().map(|it| read_definition(cx, name, it.bytes()));
        let saved = saved.transpose()?;
        let live = cx.state.registry.topic_named(name).cloned();
        let (id, origin, settings) = match (&live, saved) {
            (Some(live), saved) => {
                saved.map_or(Ok(()), |(_, saved)| check_same_queues(&live.settings, &saved))?;
                (live.id, live.origin, live.settings.clone())
            }
            (None, Some((origin, settings))) => {
                check_may_create(cx, &settings)?;
                let life = cx.new_creation_stamp(false, name, request.change());
                let origin = DefinitionOrigin {
                    created_stamp: life,
                    changed_stamp: life,
                    is_cluster_wide: origin.is_cluster_wide,
                    has_local_settings: !origin.is_cluster_wide,
                    is_declared: false,
                };
                (cx.state.registry.next_topic_id(), origin, settings)
            }
            (None, None) => {
                let text = format!(
                    "there is no topic {name} on broker {}, and its settings were not saved: create it",
                    cx.config.broker
                );
                return Err(request_error(Status::UnknownTopic, text));
            }
        };
        let mut moves = settings.moves_or_new(&cx.config.broker);
        let mut numbers = Vec::new();
        for entry in request.moves().into_iter().flatten() {
            numbers.push(apply_step(&settings, &mut moves, read_move(&entry)?)?);
        }
        let settings = settings.with_moves(moves);
        let is_known = live.as_ref().is_some_and(|it| it.settings == settings);
        let change = RegistryOp::Topic { id, settings };
        cx.check_format_holds(&change)?;
        let is_missing = live.is_none() && request.dry_run();
        let (topic, shards) = (if is_missing { 0 } else { id }, cx.config.shards);
        let answer = |fbb: &mut FlatBufferBuilder<'static>| {
            let numbers = Some(fbb.create_vector(&numbers));
            RestoreQueuesAnswer::create(fbb, &RestoreQueuesAnswerArgs { topic, shards, numbers })
        };
        if is_known || request.dry_run() {
            self.check_confirmed_by_all_shards(name)?;
            cx.respond(reply_to, out, answer);
            return Ok(());
        }
        self.submit_change(cx, origin, change, Some(reply_to), out);
        let mut frame = Vec::new();
        cx.frames.response(&mut frame, reply_to.opcode, reply_to.correlation, 0, answer);
        self.set_response(frame);
        Ok(())
    }

    /// Tells the source of a queue that has lost messages to keep its trash. The queue's shard asks
    /// again if nothing can be changed at this moment.
    pub(crate) fn mark_queue_incomplete(
        &mut self,
        cx: &mut ShardContext,
        queue: QueueId,
        out: &mut Outbox,
    ) {
        let Some(topic) = cx.state.registry.topic(queue.topic) else { return };
        let Ok((topic, mut moves)) = self.changeable_topic_and_moves(cx, &topic.settings.name)
        else {
            return;
        };
        moves.set_incomplete(queue.queue, true);
        if moves.places != topic.settings.places() {
            let settings = topic.settings.with_moves(moves);
            let change = RegistryOp::Topic { id: topic.id, settings };
            self.submit_change(cx, topic.origin, change, None, out);
        }
    }
}

/// Closes, opens or only looks up a queue, or ends its wait for a source. Returns its number.
fn apply_step(
    settings: &TopicSettings,
    moves: &mut TopicMoves,
    entry: QueueMove,
) -> Result<u32, RequestError> {
    let (broker, id) = &entry.name;
    let queue = format!("queue {}/{broker}/{id}", settings.name);
    let number = moves.places.place(broker, *id).number_on_host;
    let hosted = moves.places.original_queue_id(&moves.broker, settings.read_queues, number);
    if hosted.as_ref() != Some(&entry.name) {
        let text = format!("the topic exists, and has no {queue} on broker {}", moves.broker);
        return Err(request_error(Status::TopicExists, text));
    }
    let known = moves.move_by_queue(number);
    let is_own = known.is_some_and(|it| it.is_restore() && it.id == entry.id);
    if entry.stage == Stage::Done && is_own {
        moves.list.retain(|it| it.id != entry.id);
        if entry.round == 1 {
            moves.set_incomplete(number, false);
        }
    } else if entry.stage == Stage::Forwarding {
        moves.awaited.retain(|_, it| it.id != entry.id);
    } else if entry.is_restore() && !is_own {
        check_restorable_name(&settings.name)?;
        if known.is_some() || moves.move_by_id(entry.id).is_some() {
            let text = format!(
                "{queue} is moving, or being restored from another source: see `ringmq cluster moves`"
            );
            return Err(request_error(Status::BadRequest, text));
        }
        // They are all in one record.
        if moves.list.len() >= MOVED_QUEUES_MAX {
            let text = format!(
                "at most {MOVED_QUEUES_MAX} queues of topic {} can be restored on one broker",
                settings.name
            );
            return Err(request_error(Status::TooMany, text));
        }
        moves.list.push(Arc::new(QueueMove { local_queue_number: number, terms: None, ..entry }));
    }
    Ok(number)
}

/// Reads the record of a topic that another log has stored.
fn read_definition(
    cx: &ShardContext,
    name: &str,
    bytes: &[u8],
) -> Result<(DefinitionOrigin, TopicSettings), RequestError> {
    check_restorable_name(name)?;
    match read_change(bytes) {
        Some(RegistryChange { origin, change: RegistryOp::Topic { mut settings, .. }, .. })
            if settings.name == name
                && settings.read_queues.max(settings.write_queues) <= QUEUES_PER_TOPIC_MAX =>
        {
            let mut moves = TopicMoves::new(&cx.config.broker);
            moves.places = settings.places().without_arrivals();
            // Queues that were closing have their messages back.
            settings.first_closing_queue = 0;
            Ok((origin, settings.with_moves(moves)))
        }
        _ => {
            let text = format!("the saved settings of topic {name} are malformed or too new");
            Err(request_error(Status::BadRequest, text))
        }
    }
}

fn check_may_create(cx: &ShardContext, settings: &TopicSettings) -> RequestResult {
    if cx.state.registry.is_drained() {
        let text = format!("broker {} is drained: it accepts no new topics", cx.config.broker);
        return Err(request_error(Status::NotWritable, text));
    }
    cx.check_can_write()?;
    cx.check_topic_fits(settings)
}

/// Keys and message groups must find their messages in the queues to which they are sent.
fn check_same_queues(live: &TopicSettings, saved: &TopicSettings) -> RequestResult {
    let difference = match (&live.layout, &saved.layout) {
        _ if live.latest_per_key != saved.latest_per_key => "only one of them is compacted".into(),
        (live, Some(saved)) if !live.as_ref().is_some_and(|it| it.has_same_queues(saved)) => {
            format!("that is fixed with {saved}")
        }
        _ => return Ok(()),
    };
    let text = format!("topic {} exists, and differs from the saved one: {difference}", live.name);
    Err(request_error(Status::TopicExists, text))
}
