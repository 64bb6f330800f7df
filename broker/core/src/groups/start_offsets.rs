//! Serves `BeginGroup`, which fixes a group's start offsets in topics ([`crate::state::start_offsets`]
//! has the results).
//!
//! The group's shard asks every shard whether the group has committed offsets in the topics; if so,
//! it has begun there before. For the other topics every shard records where its queues end. When
//! all of that is durable, the group's shard records that the group has begun, and responds when
//! that is durable too. If a step fails, the next request repeats it.
//!
//! Invariants:
//! - promise: at-least-once. A group is reported to have begun only after all its start offsets are
//!   durable;
//! - promise: isolation. One step covers the topics of about [`QUEUES_PER_STEP`] queues.

use crate::context::ShardContext;
use crate::context::deferred::{DeferredStep, PendingGroupStartReport};
use crate::groups::subscriptions::check_subscription_limit;
use crate::interface::Outbox;
use crate::lookup::{ActiveLookups, InternalTimeSearchPurpose, QueueTimeSearch};
use crate::peer::{PeerMessage, QueueId};
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use crate::state::ShardState;
use crate::state::records as state;
use crate::state::records::StartOffsetEntry;
use crate::state::start_offsets::topic_name_hash;
use ringmq_schema::consume::{BeginGroup, BeginGroupAnswer, BeginGroupAnswerArgs};
use ringmq_schema::error::Status;
use ringmq_schema::names;
use ringmq_schema::record::RecordKind;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Queues that are examined in one step: about 500 µs.
const QUEUES_PER_STEP: u32 = 4096;
/// Maximum number of start entries in one log record.
const STARTS_PER_RECORD: usize = 4096;
/// If a shard has not responded after this time, the request is rejected and the client has to try
/// again.
const TIMEOUT_US: u64 = 3_000_000;
/// Maximum number of requests that wait for an earlier one of the same group.
const QUEUED_MAX: usize = 16_384;

/// One topic of a `BeginGroup` request.
#[derive(Debug, Clone, Copy)]
struct BeginGroupTopic {
    id: u32,
    name_hash: u64,
    since_ms: u64,
    /// Some shard reports that the group has committed an offset there.
    has_consumed: bool,
}

#[derive(Debug)]
struct BeginGroupRequest {
    reply_to: ReplyTo,
    group: u32,
    topics: Vec<BeginGroupTopic>,
    is_query: bool,
}

/// A `BeginGroup` request that the shards are working on.
#[derive(Debug)]
struct InFlightGroupStart {
    request: BeginGroupRequest,
    number: u64,
    /// Topics of the current step, and those of later steps. The group is not known to have begun
    /// in them.
    current_topics: Vec<BeginGroupTopic>,
    remaining_topics: VecDeque<BeginGroupTopic>,
    /// Whether the shards now record where queues end, or only report where the group has
    /// committed.
    is_storing_offsets: bool,
    /// Shards that have not responded to the current step.
    awaited_shards: BTreeSet<u16>,
    /// This shard has appended a record for the group.
    has_appended_record: bool,
    since_us: u64,
    /// Later requests of the same group.
    queued: VecDeque<BeginGroupRequest>,
}

/// The `BeginGroup` requests in flight, by group.
#[derive(Debug, Default)]
pub(crate) struct PendingGroupStarts {
    in_flight: BTreeMap<u32, InFlightGroupStart>,
    /// Groups for which all shards have responded.
    groups_ready_for_step: BTreeSet<u32>,
    last_number: u64,
}

impl PendingGroupStarts {
    /// When `step_group_starts` is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        (!self.groups_ready_for_step.is_empty()).then_some(0)
    }

    pub(crate) fn handle_begin_group(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<BeginGroup<'_>>(table)?;
        let name = request.group();
        let is_query = request.only_ask();
        names::check_group(name).map_err(|e| request_error(Status::BadName, e.to_string()))?;
        cx.check_group_shard(name)?;
        let named = request.topics().unwrap_or_default();
        check_subscription_limit(named.len())?;
        let Some(group) = cx.state.registry.group_named(name).map(|group| group.id) else {
            if is_query {
                respond_with_start_ages(cx, reply_to, 0, &vec![-1; named.len()], out);
                return Ok(());
            }
            return request_group_and_reject(cx, name, out);
        };
        let mut topics = Vec::with_capacity(named.len());
        for topic in named {
            let name = topic.topic();
            // The client cannot ask brokers that are retired or offline.
            let since_ms = cx.start_age_ms(group, name, topic.since_ms());
            // 0: the topic does not exist here, but the group may have begun in it before it was
            // deleted.
            let id = cx.state.registry.topic_named(name).map_or(0, |topic| topic.id);
            let name = topic_name_hash(name);
            topics.push(BeginGroupTopic { id, name_hash: name, since_ms, has_consumed: false });
        }
        self.submit_group_start(cx, BeginGroupRequest { reply_to, group, topics, is_query }, out)
    }

    fn submit_group_start(
        &mut self,
        cx: &mut ShardContext,
        request: BeginGroupRequest,
        out: &mut Outbox,
    ) -> RequestResult {
        let now = cx.now;
        let group = request.group;
        if let Some(in_flight) = self.in_flight.get_mut(&group) {
            if in_flight.queued.len() >= QUEUED_MAX {
                let text = "too many members are joining the group at once";
                return Err(request_error(Status::Busy, text).with_retry_after_ms(200));
            }
            in_flight.queued.push_back(request);
            return Ok(());
        }
        let is_new = |topic: &&BeginGroupTopic| {
            topic.id != 0 && cx.state.start_offsets.started_at_ms(group, topic.name_hash).is_none()
        };
        let remaining: VecDeque<BeginGroupTopic> =
            request.topics.iter().filter(is_new).copied().collect();
        if remaining.is_empty() {
            respond_to_begin_group(cx, &request, out);
            return Ok(());
        }
        cx.check_can_write()?;
        self.last_number += 1;
        let in_flight = InFlightGroupStart {
            request,
            number: self.last_number,
            remaining_topics: remaining,
            current_topics: Vec::new(),
            is_storing_offsets: false,
            awaited_shards: BTreeSet::new(),
            has_appended_record: false,
            since_us: now.mono_us,
            queued: VecDeque::new(),
        };
        self.in_flight.insert(group, in_flight);
        self.groups_ready_for_step.insert(group);
        Ok(())
    }

    /// Takes the next step for groups whose shards have all responded.
    pub(crate) fn step_group_starts(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        for group in std::mem::take(&mut self.groups_ready_for_step) {
            if let Some(mut in_flight) = self.in_flight.remove(&group) {
                match next_request_to_shards(cx, &mut in_flight, out) {
                    Some(message) => {
                        self.in_flight.insert(group, in_flight);
                        for shard in 0..cx.config.shards {
                            cx.send_to_shard(shard, message.clone(), out);
                        }
                    }
                    None => self.finish_group_start(cx, in_flight, out),
                }
            }
        }
    }

    fn finish_group_start(
        &mut self,
        cx: &mut ShardContext,
        in_flight: InFlightGroupStart,
        out: &mut Outbox,
    ) {
        let group = in_flight.request.group;
        if in_flight.has_appended_record && cx.log.failure().is_none() {
            self.in_flight.insert(group, in_flight);
            cx.deferred.push(cx.log.appended(), true, DeferredStep::GroupStarted(group));
            return;
        }
        respond_to_begin_group(cx, &in_flight.request, out);
        self.submit_queued_starts(cx, in_flight.queued, out);
    }

    /// Responds to `BeginGroup` once the record of the group's start is durable.
    pub(crate) fn on_group_start_durable(
        &mut self,
        cx: &mut ShardContext,
        group: u32,
        out: &mut Outbox,
    ) {
        if let Some(in_flight) = self.in_flight.remove(&group) {
            respond_to_begin_group(cx, &in_flight.request, out);
            self.submit_queued_starts(cx, in_flight.queued, out);
        }
    }

    fn submit_queued_starts(
        &mut self,
        cx: &mut ShardContext,
        queued: VecDeque<BeginGroupRequest>,
        out: &mut Outbox,
    ) {
        for request in queued {
            let reply_to = request.reply_to;
            if let Err(error) = self.submit_group_start(cx, request, out) {
                cx.reject(reply_to, &error, out);
            }
        }
    }

    /// Records a shard's response to the current step of a group's start.
    pub(crate) fn on_start_report(
        &mut self,
        from: u16,
        number: u64,
        group: u32,
        consumed: &[bool],
    ) {
        let Some(in_flight) = self.in_flight.get_mut(&group) else { return };
        if in_flight.number != number || !in_flight.awaited_shards.remove(&from) {
            return;
        }
        for (topic, consumed) in in_flight.current_topics.iter_mut().zip(consumed) {
            topic.has_consumed |= consumed;
        }
        if in_flight.awaited_shards.is_empty() {
            self.groups_ready_for_step.insert(group);
        }
    }

    /// Rejects `BeginGroup` requests whose wait for a shard has timed out.
    pub(super) fn expire_group_starts(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now = cx.now;
        let expired = |_: &u32, in_flight: &mut InFlightGroupStart| {
            !in_flight.awaited_shards.is_empty() && now.mono_us > in_flight.since_us + TIMEOUT_US
        };
        let text = "the shards of this broker have not yet confirmed the group's start offsets";
        let error = request_error(Status::NotReady, text).with_retry_after_ms(500);
        let expired: Vec<InFlightGroupStart> =
            self.in_flight.extract_if(.., expired).map(|(_, expired)| expired).collect();
        reject_group_starts(cx, expired, &error, out);
    }

    /// Rejects all `BeginGroup` requests of `group`, or of all groups: the group was deleted, or
    /// the shard stops.
    pub(super) fn abort_group_starts(
        &mut self,
        cx: &mut ShardContext,
        group: Option<u32>,
        error: &RequestError,
        out: &mut Outbox,
    ) {
        let ends = |id: &u32, _: &mut InFlightGroupStart| group.is_none_or(|group| group == *id);
        let ended = self.in_flight.extract_if(.., ends).map(|(_, ended)| ended);
        let ended: Vec<InFlightGroupStart> = ended.collect();
        reject_group_starts(cx, ended, error, out);
    }
}

impl ShardContext {
    pub(crate) fn send_start_report(&mut self, report: PendingGroupStartReport, out: &mut Outbox) {
        let PendingGroupStartReport { group_shard: to, number, group } = report;
        let message = PeerMessage::StartOffsetsDone {
            request_id: number,
            group,
            has_commits_by_topic: Vec::new(),
        };
        self.send_to_shard(to, message, out);
    }
}

/// Has an unknown group created on first use, if that is allowed. The request is rejected either
/// way.
fn request_group_and_reject(cx: &mut ShardContext, name: &str, out: &mut Outbox) -> RequestResult {
    if !cx.config.create_groups {
        let text = format!("there is no group {name} on broker {}", cx.config.broker);
        return Err(request_error(Status::UnknownGroup, text));
    }
    cx.check_can_write()?;
    cx.check_group_limit(name)?;
    cx.request_group_creation(name, out);
    let text = "the group is being created";
    Err(request_error(Status::NotReady, text).with_retry_after_ms(5))
}

/// Returns what all shards have to do next; `None` if nothing is left.
fn next_request_to_shards(
    cx: &mut ShardContext,
    in_flight: &mut InFlightGroupStart,
    out: &mut Outbox,
) -> Option<PeerMessage> {
    let now = cx.now;
    assert!(
        in_flight.awaited_shards.is_empty(),
        "a group begins only after every shard has responded"
    );
    let step = std::mem::take(&mut in_flight.current_topics);
    let (begun, new): (Vec<BeginGroupTopic>, Vec<BeginGroupTopic>) =
        step.into_iter().partition(|topic| in_flight.is_storing_offsets || topic.has_consumed);
    if !begun.is_empty() {
        in_flight.has_appended_record = true;
        record_topic_starts(cx, in_flight.request.group, &begun, out);
    }
    in_flight.is_storing_offsets = !new.is_empty() && !in_flight.request.is_query;
    if in_flight.is_storing_offsets {
        in_flight.current_topics = new;
    } else {
        let mut queues = 0;
        while queues < QUEUES_PER_STEP
            && let Some(topic) = in_flight.remaining_topics.pop_front()
        {
            let settings = cx.state.registry.topic(topic.id).map(|topic| &topic.settings);
            queues += settings.map_or(1, |s| s.read_queues.max(s.write_queues));
            in_flight.current_topics.push(topic);
        }
    }
    if in_flight.current_topics.is_empty() {
        return None;
    }
    in_flight.awaited_shards = (0..cx.config.shards).collect();
    in_flight.since_us = now.mono_us;
    Some(PeerMessage::StartOffsets {
        request_id: in_flight.number,
        group: in_flight.request.group,
        topics: in_flight.current_topics.iter().map(|topic| (topic.id, topic.since_ms)).collect(),
        write: in_flight.is_storing_offsets,
    })
}

/// Records that the group has begun in these topics.
fn record_topic_starts(
    cx: &mut ShardContext,
    group: u32,
    topics: &[BeginGroupTopic],
    out: &mut Outbox,
) {
    let now = cx.now;
    let now_ms = cx.state.pops.now_ms(now);
    let began_ms = |topic: &BeginGroupTopic| {
        if topic.has_consumed {
            // The start time is unknown: 0 is before every message that it has not consumed.
            0
        } else {
            now_ms.saturating_sub_unsigned(topic.since_ms).max(0)
        }
    };
    let began = topics.iter().map(|topic| {
        let at_ms = began_ms(topic);
        StartOffsetEntry::Topic { group, topic_hash: topic.name_hash, at_ms }
    });
    append_starts(cx, &began.collect::<Vec<_>>(), out);
    let topics = cx.state.registry.topics().map(|topic| topic.settings.name.as_str());
    cx.state.start_offsets.prune_deleted_topics(cx.config.topics, topics);
}

fn append_starts(cx: &mut ShardContext, starts: &[StartOffsetEntry], out: &mut Outbox) -> u64 {
    let now = cx.now;
    let mut end = cx.log.appended();
    for part in starts.chunks(STARTS_PER_RECORD) {
        part.iter().for_each(|starts| cx.state.start_offsets.apply(starts));
        let payload = state::write_start_entries(part);
        end = cx.log.append_state(RecordKind::Begin, &payload, true, now, out);
    }
    end
}

fn respond_to_begin_group(cx: &mut ShardContext, request: &BeginGroupRequest, out: &mut Outbox) {
    let now = cx.now;
    let now_ms = cx.state.pops.now_ms(now);
    let since = |topic: &BeginGroupTopic| {
        let began_ms = cx.state.start_offsets.started_at_ms(request.group, topic.name_hash);
        began_ms.map_or(-1, |began_ms| now_ms.saturating_sub(began_ms).max(0))
    };
    let since: Vec<i64> = request.topics.iter().map(since).collect();
    for (topic, _) in request.topics.iter().zip(&since).filter(|(_, since)| **since >= 0) {
        cx.request_start_time_record(request.group, topic.id, out);
    }
    respond_with_start_ages(cx, request.reply_to, request.group, &since, out);
}

fn respond_with_start_ages(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    group: u32,
    since_ms: &[i64],
    out: &mut Outbox,
) {
    cx.respond(reply_to, out, |fbb| {
        let since_ms = Some(fbb.create_vector(since_ms));
        BeginGroupAnswer::create(fbb, &BeginGroupAnswerArgs { group, since_ms })
    });
}

/// Handles one step of a group's start on this shard: reports in which topics the group has
/// consumed or, with `write`, records its start offsets.
pub(crate) fn handle_start_step(
    cx: &mut ShardContext,
    lookups: &mut ActiveLookups,
    report: PendingGroupStartReport,
    topics: &[(u32, u64)],
    write: bool,
    out: &mut Outbox,
) {
    let PendingGroupStartReport { group_shard: to, number, group } = report;
    let now = cx.now;
    if !write {
        let consumed = topics.iter().map(|(topic, _)| has_consumed(&cx.state, group, *topic));
        let message = PeerMessage::StartOffsetsDone {
            request_id: number,
            group,
            has_commits_by_topic: consumed.collect(),
        };
        return cx.send_to_shard(to, message, out);
    }
    let mut ends = Vec::new();
    let mut times = Vec::new();
    // A group that begins before all messages needs no start offsets.
    let is_recent = |since_ms: u64| now.wall_ms.saturating_sub_unsigned(since_ms) > 0;
    for (topic, since_ms) in topics.iter().filter(|(_, since_ms)| is_recent(*since_ms)) {
        for slot in cx.state.queues.slots_of(*topic) {
            let queue = cx.state.queues.at(*slot);
            // The source of a move knows where the group began.
            let moves = cx.state.registry.moves(*topic);
            let is_copy = moves
                .and_then(|it| it.move_by_queue(queue.id.queue))
                .is_some_and(|it| !it.is_outgoing());
            if is_copy
                || queue.next == 0
                || cx.canary_start_offset(group, queue.id).is_some()
                || cx.state.start_offsets.start_offset(group, queue.id).is_some()
            {
                continue;
            }
            match since_ms {
                // Messages that are not visible yet were sent before the group began.
                0 => ends.push((queue.id, queue.next)),
                _ => {
                    let at_ms = now.wall_ms.saturating_sub_unsigned(*since_ms);
                    times.push(QueueTimeSearch::new(queue.id, at_ms));
                }
            }
        }
    }
    if times.is_empty() {
        return store_start_offsets(cx, report, &ends, out);
    }
    times.extend(ends.iter().map(|(id, end)| QueueTimeSearch::with_result(*id, *end, Status::Ok)));
    lookups.search_past_end_offsets(
        cx,
        InternalTimeSearchPurpose::GroupStartOffsets(report),
        times,
        out,
    );
}

/// Whether a group has committed or popped in a topic, as far as this shard knows.
pub(crate) fn has_consumed(state: &ShardState, group: u32, topic: u32) -> bool {
    let first = QueueId { topic, queue: 0 };
    let popped = state.pops.iter_from((group, first)).next();
    state.offsets.has_committed(group, topic)
        || popped.is_some_and(|(id, queue, _)| (id, queue.topic) == (group, topic))
}

/// Logs the ends of queues at a group's start time as its start offsets, then reports to the
/// group's shard.
pub(crate) fn store_start_offsets(
    cx: &mut ShardContext,
    report: PendingGroupStartReport,
    ends: &[(QueueId, u64)],
    out: &mut Outbox,
) {
    let group = report.group;
    // An end at 0 needs no record. A shard that cannot write can give its queues to no member, so
    // nothing is lost.
    if cx.log.failure().is_some() {
        return cx.send_start_report(report, out);
    }
    let starts: Vec<StartOffsetEntry> = ends
        .iter()
        .filter(|(_, end)| *end > 0)
        .map(|(queue, end)| StartOffsetEntry::Queue {
            group,
            queue: *queue,
            end_offset_at_start: *end,
        })
        .collect();
    let end = append_starts(cx, &starts, out);
    if starts.is_empty() {
        cx.send_start_report(report, out);
    } else {
        cx.deferred.push(end, true, DeferredStep::QueueEndsStored(report));
    }
}

fn reject_group_starts(
    cx: &mut ShardContext,
    ended: Vec<InFlightGroupStart>,
    error: &RequestError,
    out: &mut Outbox,
) {
    for InFlightGroupStart { request, queued, .. } in ended {
        cx.reject(request.reply_to, error, out);
        queued.iter().for_each(|request| cx.reject(request.reply_to, error, out));
    }
}
