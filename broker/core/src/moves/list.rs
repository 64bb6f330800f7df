//! Lists the moves away from a broker and its restores, with what its mover last reported. Reports are not in the log.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::request::{ReplyTo, RequestResult, parse_table};
use crate::state::registry::{MetadataRegistry, RegisteredTopic};
use crate::topic_moves::QueueMove;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::moves::{self as wire, MoveTerms, Stage};
use std::collections::{BTreeMap, BTreeSet};

/// A page ends with the topic that reaches this many moves.
const PAGE_MOVES: usize = 256;
/// The speed of a move is measured over at least this time.
const SPEED_WINDOW_MS: u64 = 1_500;
/// Longest reason that is kept.
const REASON_CHARS_MAX: usize = 400;

/// The progress of moves, which the home shard keeps only in memory.
#[derive(Debug, Default)]
pub(crate) struct MoveReports {
    /// Progress by move id.
    by_id: BTreeMap<u64, MoveProgress>,
}

#[derive(Debug)]
struct MoveProgress {
    left_bytes: u64,
    waits_for: String,
    has_failed: bool,
    required_terms: Option<MoveTerms>,
    lost_messages: u64,
    bytes_per_second: u64,
    /// When the speed was last measured, and the bytes that were left then.
    last_speed_sample: (u64, u64),
}

fn listed_moves(registry: &MetadataRegistry) -> impl Iterator<Item = &QueueMove> {
    registry.moving_topics().flat_map(|topic| topic.settings.moves()).filter(|it| is_listed(it))
}

fn is_listed(entry: &QueueMove) -> bool {
    entry.is_outgoing() || entry.is_restore()
}

impl MoveReports {
    pub(crate) fn handle_report(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<wire::ReportMove<'_>>(table)?;
        cx.respond_ok(reply_to, out);
        let Some(waits_for) = request.waits_for() else {
            self.by_id.remove(&request.id());
            return Ok(());
        };
        let waits_for = waits_for.chars().take(REASON_CHARS_MAX).collect();
        let left_bytes = request.left_bytes();
        let has_failed = request.has_failed();
        let now_us = cx.now.mono_us;
        let known = self.by_id.get(&request.id()).filter(|_| !has_failed && left_bytes > 0);
        let (mut speed, mut measured) = known
            .map_or((0, (now_us, left_bytes)), |it| (it.bytes_per_second, it.last_speed_sample));
        if let ms @ SPEED_WINDOW_MS.. = (now_us - measured.0) / 1000 {
            speed = measured.1.saturating_sub(left_bytes).saturating_mul(1000) / ms;
            measured = (now_us, left_bytes);
        }
        let needs = request.needs().copied();
        let lost = request.lost();
        let report = MoveProgress {
            left_bytes,
            waits_for,
            has_failed,
            required_terms: needs,
            lost_messages: lost,
            bytes_per_second: speed,
            last_speed_sample: measured,
        };
        if self.by_id.insert(request.id(), report).is_none() {
            let known: BTreeSet<u64> = listed_moves(&cx.state.registry).map(|it| it.id).collect();
            self.by_id.retain(|id, _| known.contains(id));
        }
        Ok(())
    }

    /// The number of moves, of those whose last attempt failed, and the bytes that are left to copy.
    pub(crate) fn moves_failing_and_bytes_left(
        &self,
        registry: &MetadataRegistry,
    ) -> (u64, u64, u64) {
        listed_moves(registry).fold((0, 0, 0), |(moves, failing, bytes), entry| {
            let report = self.by_id.get(&entry.id);
            let left =
                report.map_or(entry.bytes, |it| it.left_bytes) * u64::from(entry.is_cancellable());
            // The broker cannot tell whether the command that imports a queue still runs.
            let is_stuck =
                entry.stage == Stage::Importing || report.is_some_and(|it| it.has_failed);
            (moves + 1, failing + u64::from(is_stuck), left.saturating_add(bytes))
        })
    }

    pub(crate) fn list_moves(
        &self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<wire::ListMoves<'_>>(table)?;
        let is_requested = |it: &&RegisteredTopic| {
            it.id > request.after() && request.topic().is_none_or(|name| name == it.settings.name)
        };
        let mut topics = Vec::new();
        let mut moves = 0;
        for topic in cx.state.registry.moving_topics().filter(is_requested) {
            topics.push(topic.clone());
            moves += topic.settings.moves().count();
            if moves >= PAGE_MOVES {
                break;
            }
        }
        let settings = cx.config.moves;
        let shards = cx.config.shards;
        cx.respond(reply_to, out, |fbb| {
            let topics: Vec<_> =
                topics.iter().map(|it| self.encode_topic(fbb, it, request.id())).collect();
            let args = wire::ListMovesAnswerArgs {
                topics: Some(fbb.create_vector(&topics)),
                more: moves >= PAGE_MOVES,
                shards,
                rate: settings.bytes_per_second,
                max_moves: settings.concurrency,
                release_ms: settings.consumer_release_timeout_ms,
                freeze_ms: settings.freeze_timeout_ms,
            };
            wire::ListMovesAnswer::create(fbb, &args)
        });
        Ok(())
    }

    /// Writes the move with this id, or with 0 all of them without their ids.
    fn encode_topic<'a>(
        &self,
        fbb: &mut FlatBufferBuilder<'a>,
        topic: &RegisteredTopic,
        id: u64,
    ) -> WIPOffset<wire::MovingTopic<'a>> {
        let mut moves = Vec::new();
        for entry in topic.settings.moves().filter(|it| is_listed(it) && (id == 0 || it.id == id)) {
            let report = self.by_id.get(&entry.id).map(
                |MoveProgress {
                     left_bytes,
                     waits_for,
                     has_failed,
                     required_terms: needs,
                     lost_messages: lost,
                     ..
                 }| {
                    let needs =
                        needs.filter(|needs| entry.terms.is_none_or(|it| !it.covers(*needs)));
                    let waits_for = Some(fbb.create_string(waits_for));
                    let args = wire::ReportMoveArgs {
                        id,
                        left_bytes: *left_bytes,
                        waits_for,
                        has_failed: *has_failed,
                        needs: needs.as_ref(),
                        lost: *lost,
                    };
                    wire::ReportMove::create(fbb, &args)
                },
            );
            let speed = self.by_id.get(&entry.id).map_or(0, |it| it.bytes_per_second);
            let entry = Some(QueueMove { id, ..entry.clone() }.write(fbb));
            moves.push(wire::ListedMove::create(
                fbb,
                &wire::ListedMoveArgs { entry, report, speed },
            ));
        }
        let args = wire::MovingTopicArgs {
            name: Some(fbb.create_string(&topic.settings.name)),
            id: topic.id,
            life: topic.origin.created_stamp,
            places: if id == 0 { None } else { topic.settings.places().write(fbb) },
            moves: Some(fbb.create_vector(&moves)),
        };
        wire::MovingTopic::create(fbb, &args)
    }
}
