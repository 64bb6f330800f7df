//! Consumer group members: they heartbeat, take over queues, fetch, commit, leave gracefully or die
//! silently. They send back messages that they fail to process, and do not commit past them until
//! the broker has stored the retry.

use crate::client::admin::permanent_topic;
use crate::client::{ClientContext, WorkloadPhase};
use crate::plan::SimulationPlan;
use crate::protocol::{
    FetchTarget, HeartbeatParams, OffsetCommit, ParsedResponse, QueueFetchResult, QueueKey,
    RequestIntent, SendBackParams, SimFilter,
};
use ringmq_schema::error::Status;
use ringmq_schema::names;
use ringmq_schema::placement::shard_of_group;
use std::collections::{BTreeMap, BTreeSet};

/// Processing fails for one in this many messages.
const FAILURE_ONE_IN: u64 = 12;

/// A message that could not be processed.
#[derive(Debug, Clone, Copy)]
struct FailedMessage {
    /// Deliveries so far.
    attempts: u16,
    /// The send-back request is in flight.
    sent: bool,
}

#[derive(Debug, Clone, Default)]
struct OwnedQueue {
    generation: u32,
    /// The next offset to fetch, once it is known.
    next: Option<u64>,
    committed: Option<u64>,
    /// A query for the committed or the first offset is in flight.
    querying_offset: bool,
    /// Failed messages whose send-back is not yet acknowledged, by offset.
    unfinished: BTreeMap<u64, FailedMessage>,
}

impl OwnedQueue {
    /// The offset that may be committed.
    fn committable_offset(&self, commits_unfinished: bool) -> Option<u64> {
        let first = self.unfinished.keys().next().filter(|_| !commits_unfinished);
        first.copied().or(self.next)
    }
}

/// A simulated queue-based consumer in a consumer group.
#[derive(Debug, Default)]
pub struct SimGroupMember {
    group: String,
    /// The filter for its topics. The retry topic is not filtered.
    filter: Option<SimFilter>,
    topics: Vec<String>,
    /// The member id, or 0 while the member is dead.
    member: u128,
    idle_until_us: u64,
    /// The member is frozen, but keeps its state.
    stalled: bool,
    stalls_left: u32,
    group_id: u32,
    version: u64,
    heartbeats_in_flight: u32,
    queues: BTreeMap<QueueKey, OwnedQueue>,
    fetching: BTreeSet<u16>,
}

impl SimGroupMember {
    /// Creates a member of group `number` that subscribes to all permanent topics.
    pub fn new(number: usize, plan: &SimulationPlan) -> SimGroupMember {
        let group = group_name(number);
        let retry_topic = names::retry_topic(&group);
        SimGroupMember {
            group,
            filter: plan.group_filters[number % 2],
            topics: (0..plan.topics).map(permanent_topic).chain([retry_topic]).collect(),
            stalls_left: 2,
            ..SimGroupMember::default()
        }
    }

    /// The group's name, and its id if known.
    pub fn group(&self) -> (&str, u32) {
        (&self.group, self.group_id)
    }

    /// Heartbeats, fetches and commits; occasionally stalls, leaves or dies.
    pub fn wake(&mut self, context: &mut ClientContext<'_>) {
        if context.phase == WorkloadPhase::AuditOnly || context.now_us < self.idle_until_us {
            return;
        }
        if self.member == 0 {
            self.member = (u128::from(context.random.next_u64()) << 64) | 1;
        }
        if self.stalled {
            self.resume(context);
        }
        if self.maybe_stall(context) {
            return;
        }
        if context.phase == WorkloadPhase::Active && self.maybe_leave_or_die(context) {
            return;
        }
        if self.heartbeats_in_flight == 0 || context.random.once_in(40) {
            self.send_heartbeat(context);
        }
        for shard in 0..context.plan.shards {
            self.query_offsets(context, shard);
            self.send_back(context, shard);
            self.fetch(context, shard);
            if context.random.once_in(6) {
                self.commit(context, shard);
            }
        }
    }

    /// Occasionally freezes the member, like a process that is swapped out: it resumes with its old
    /// assignment, although others may own the queues by then.
    fn maybe_stall(&mut self, context: &mut ClientContext<'_>) -> bool {
        if self.stalls_left == 0 || self.queues.is_empty() || !context.random.once_in(40) {
            return false;
        }
        self.stalls_left -= 1;
        self.stalled = true;
        let session_us = u64::from(context.plan.session_ms) * 1000;
        self.idle_until_us = context.now_us + context.random.below(4 * session_us);
        true
    }

    fn resume(&mut self, context: &mut ClientContext<'_>) {
        self.stalled = false;
        self.abandon_requests();
        for owned in self.queues.values_mut() {
            owned.committed = None;
        }
        for shard in 0..context.plan.shards {
            self.commit(context, shard);
        }
    }

    /// Occasionally leaves the group or dies. Returns whether it did.
    fn maybe_leave_or_die(&mut self, context: &mut ClientContext<'_>) -> bool {
        let leaves = context.random.once_in(60);
        if !leaves && !context.random.once_in(120) {
            return false;
        }
        let shard = shard_of_group(&self.group, context.plan.shards);
        if leaves {
            for shard in 0..context.plan.shards {
                self.commit(context, shard);
            }
            let request = context.requests.leave_group(shard, &self.group, self.member);
            context.send(request);
        } else if context.random.percent(50) {
            context.close(shard);
        }
        let session_us = u64::from(context.plan.session_ms) * 1000;
        self.idle_until_us = context.now_us + context.random.below(2 * session_us);
        self.reset_membership();
        true
    }

    fn reset_membership(&mut self) {
        self.member = 0;
        self.version = 0;
        self.heartbeats_in_flight = 0;
        self.queues.clear();
        self.fetching.clear();
    }

    fn send_heartbeat(&mut self, context: &mut ClientContext<'_>) {
        let held: Vec<(QueueKey, u32)> =
            self.queues.iter().map(|(queue, owned)| (*queue, owned.generation)).collect();
        let beat = HeartbeatParams {
            group: &self.group,
            member: self.member,
            topics: &self.topics,
            session_ms: context.plan.session_ms,
            wait_ms: context.plan.session_ms / 3,
            assignment_version: self.version,
            owned_queues: &held,
        };
        let shard = shard_of_group(&self.group, context.plan.shards);
        let request = context.requests.heartbeat(shard, &beat);
        self.heartbeats_in_flight += 1;
        context.send(request);
    }

    /// Queries the committed offsets of newly assigned queues.
    fn query_offsets(&mut self, context: &mut ClientContext<'_>, shard: u16) {
        let mut fresh = Vec::new();
        for (queue, owned) in &mut self.queues {
            if owned.next.is_none() && !owned.querying_offset && context.shard_of(*queue) == shard {
                owned.querying_offset = true;
                fresh.push(*queue);
            }
        }
        if !fresh.is_empty() {
            let request = context.requests.query_offsets(shard, self.group_id, fresh);
            context.send(request);
        }
    }

    fn fetch(&mut self, context: &mut ClientContext<'_>, shard: u16) {
        if self.fetching.contains(&shard) {
            return;
        }
        let mut targets = Vec::new();
        for (&queue, &OwnedQueue { generation, next, .. }) in &self.queues {
            if let (Some(offset), true) = (next, context.shard_of(queue) == shard) {
                let filter = self.filter.filter(|_| context.oracle.topics.is_known(queue.0));
                targets.push(FetchTarget { queue, offset, generation, filter });
            }
        }
        if !targets.is_empty() {
            let group = self.group_id;
            let member = self.member;
            let wait_ms = *context.random.pick(&[0, 20, 300]);
            let max_bytes = *context.random.pick(&[4 << 10, 64 << 10]);
            let request =
                context.requests.fetch(shard, group, member, wait_ms, max_bytes, 1024, targets);
            self.fetching.insert(shard);
            context.send(request);
        }
    }

    /// Sends failed messages back for retry.
    fn send_back(&mut self, context: &mut ClientContext<'_>, shard: u16) {
        let group = self.group_id;
        let member = self.member;
        for (&queue, owned) in &mut self.queues {
            if context.shard_of(queue) != shard {
                continue;
            }
            let generation = owned.generation;
            for (&offset, failed) in owned.unfinished.iter_mut().filter(|(_, failed)| !failed.sent)
            {
                failed.sent = true;
                let attempts = failed.attempts;
                let message_id = context.oracle.retries.record_send_back(shard, attempts);
                let delay_ms = *context.random.pick(&[1, 50, 2_000]);
                let dead_letter = context.random.once_in(10);
                let back = SendBackParams { member, attempts, delay_ms, dead_letter };
                let intent =
                    RequestIntent::SendBack { group, queue, generation, offset, message_id };
                let request = context.requests.send_back(shard, intent, &back);
                context.send(request);
            }
        }
    }

    fn commit(&mut self, context: &mut ClientContext<'_>, shard: u16) {
        // While settling, commit unchanged offsets too: an admin may have reset them.
        let again = context.phase == WorkloadPhase::Settling;
        let mut entries = Vec::new();
        for (queue, owned) in &self.queues {
            let position = owned.committable_offset(context.bug_commits_unfinished);
            if let Some(offset) = position.filter(|at| again || Some(*at) != owned.committed)
                && context.shard_of(*queue) == shard
            {
                entries.push(OffsetCommit { queue: *queue, offset, generation: owned.generation });
            }
        }
        if !entries.is_empty() {
            let request = context.requests.commit(shard, self.group_id, self.member, entries);
            context.send(request);
        }
    }

    /// Handles a response, unless the member is stalled.
    pub fn handle_response(
        &mut self,
        context: &mut ClientContext<'_>,
        shard: u16,
        intent: &RequestIntent,
        response: &ParsedResponse,
    ) {
        if self.stalled {
            return;
        }
        match (intent, response) {
            (RequestIntent::Heartbeat { member, .. }, _) if *member != self.member => {}
            (
                RequestIntent::Heartbeat { .. },
                ParsedResponse::Heartbeat { group, version, queues },
            ) => {
                self.heartbeats_in_flight = self.heartbeats_in_flight.saturating_sub(1);
                self.group_id = *group;
                // Responses on one connection come in order: the last is the newest.
                self.version = *version;
                self.apply_assignment(queues);
            }
            (RequestIntent::Heartbeat { .. }, _) => {
                self.heartbeats_in_flight = self.heartbeats_in_flight.saturating_sub(1);
                self.version = 0;
            }
            (RequestIntent::Fetch { targets, .. }, _) => {
                self.fetching.remove(&shard);
                if let ParsedResponse::Fetched(fetched) = response {
                    for one in fetched {
                        let requested = targets.iter().find(|w| w.queue == one.queue);
                        let generation = requested.map_or(0, |w| w.generation);
                        // Skip a fetch that was sent before the queue was dropped and reassigned
                        // with the same generation.
                        let position = self.queues.get(&one.queue).and_then(|owned| owned.next);
                        if requested.is_some_and(|w| position != Some(w.offset)) {
                            continue;
                        }
                        self.process_messages(context, one, generation);
                        self.advance_position(context, one, generation);
                    }
                }
            }
            (RequestIntent::SendBack { queue, generation, offset, .. }, response) => {
                self.handle_send_back_response(*queue, *generation, *offset, response);
            }
            (RequestIntent::QueryOffsets { queues, .. }, _) => {
                self.handle_offsets_response(context, shard, queues, response)
            }
            (RequestIntent::SearchOffsets { queues, .. }, _) => {
                self.handle_search_response(queues, response)
            }
            (RequestIntent::Commit { member, entries, .. }, ParsedResponse::Committed(results))
                if *member == self.member =>
            {
                self.handle_commit_response(entries, results);
            }
            _ => {}
        }
    }

    fn apply_assignment(&mut self, queues: &[(QueueKey, u32)]) {
        let before = std::mem::take(&mut self.queues);
        for (queue, generation) in queues {
            let fresh = OwnedQueue { generation: *generation, ..OwnedQueue::default() };
            let same = before.get(queue).filter(|owned| owned.generation == *generation);
            self.queues.insert(*queue, same.cloned().unwrap_or(fresh));
        }
    }

    /// Processes fetched messages, failing some at random.
    fn process_messages(
        &mut self,
        context: &mut ClientContext<'_>,
        fetched: &QueueFetchResult,
        generation: u32,
    ) {
        let group = self.group_id;
        let Some(owned) = self.queues.get_mut(&fetched.queue) else { return };
        if owned.generation != generation {
            return;
        }
        for record in fetched.records.iter().filter(|record| Some(record.offset) >= owned.next) {
            let fails =
                context.phase == WorkloadPhase::Active && context.random.once_in(FAILURE_ONE_IN);
            let retries = &mut context.oracle.retries;
            if fails && !record.is_corrupt {
                retries.mark_unfinished((group, fetched.queue, generation), record.offset);
                let failed = FailedMessage { attempts: record.attempts + 1, sent: false };
                owned.unfinished.insert(record.offset, failed);
            } else {
                retries.mark_finished((group, fetched.queue, generation), record.offset);
            }
        }
    }

    fn handle_send_back_response(
        &mut self,
        queue: QueueKey,
        generation: u32,
        offset: u64,
        response: &ParsedResponse,
    ) {
        let owned = self.queues.get_mut(&queue).filter(|owned| owned.generation == generation);
        let Some(owned) = owned else { return };
        match response {
            ParsedResponse::Retried { .. } => drop(owned.unfinished.remove(&offset)),
            ParsedResponse::Rejected { status: Status::Fenced, .. } => {
                self.queues.remove(&queue);
                self.version = 0;
            }
            _ => {
                if let Some(failed) = owned.unfinished.get_mut(&offset) {
                    failed.sent = false;
                }
            }
        }
    }

    fn advance_position(
        &mut self,
        context: &mut ClientContext<'_>,
        fetched: &QueueFetchResult,
        generation: u32,
    ) {
        let QueueFetchResult { queue, next_offset: next, min_offset: min, status, .. } = *fetched;
        let Some(owned) = self.queues.get_mut(&queue) else { return };
        if owned.generation != generation {
            return;
        }
        let key = (self.group_id, queue, generation);
        match status {
            Status::Ok => owned.next = Some(next),
            Status::OffsetOutOfRange => {
                context.oracle.retries.drop_unfinished_below(key, min);
                owned.next = Some(min);
            }
            // Skip corrupt messages.
            Status::Corrupt => {
                owned.next = owned.next.map(|requested| next.max(requested + 1));
                let below = owned.next.unwrap_or(next);
                context.oracle.retries.drop_unfinished_below(key, below);
            }
            Status::Fenced => {
                self.queues.remove(&queue);
                // Request the full assignment with the next heartbeat.
                self.version = 0;
            }
            _ => {}
        }
    }

    fn handle_offsets_response(
        &mut self,
        context: &mut ClientContext<'_>,
        shard: u16,
        requested: &[QueueKey],
        response: &ParsedResponse,
    ) {
        for queue in requested {
            if let Some(owned) = self.queues.get_mut(queue) {
                owned.querying_offset = false;
            }
        }
        let ParsedResponse::Offsets(offsets) = response else { return };
        let mut unknown = Vec::new();
        for one in offsets.iter().filter(|one| one.status == Status::Ok) {
            let Some(owned) = self.queues.get_mut(&one.queue) else { continue };
            if one.committed >= 0 {
                owned.next = Some(one.committed as u64);
                owned.committed = owned.next;
            } else {
                owned.querying_offset = true;
                unknown.push(one.queue);
            }
        }
        if !unknown.is_empty() {
            let request = context.requests.search_offsets(shard, -1, unknown);
            context.send(request);
        }
    }

    fn handle_search_response(&mut self, requested: &[QueueKey], response: &ParsedResponse) {
        for queue in requested {
            if let Some(owned) = self.queues.get_mut(queue) {
                owned.querying_offset = false;
            }
        }
        let ParsedResponse::OffsetsByTime(found) = response else { return };
        for (queue, offset, status) in found {
            let owned = self.queues.get_mut(queue).filter(|o| o.next.is_none());
            if let (Some(owned), Status::Ok) = (owned, *status) {
                owned.next = Some(*offset);
            }
        }
    }

    fn handle_commit_response(&mut self, entries: &[OffsetCommit], results: &[(QueueKey, Status)]) {
        for (entry, (queue, status)) in entries.iter().zip(results) {
            let owned = self.queues.get_mut(queue).filter(|o| o.generation == entry.generation);
            match (owned, *status) {
                (Some(owned), Status::Ok) => owned.committed = Some(entry.offset),
                (Some(_), Status::Fenced) => {
                    self.queues.remove(queue);
                    self.version = 0;
                }
                _ => {}
            }
        }
    }

    /// Forgets the requests in flight, so that they are sent again.
    pub fn abandon_requests(&mut self) {
        // The member keeps its id and its queues.
        self.version = 0;
        self.heartbeats_in_flight = 0;
        self.fetching.clear();
        for owned in self.queues.values_mut() {
            owned.querying_offset = false;
            owned.unfinished.values_mut().for_each(|failed| failed.sent = false);
        }
    }
}

/// The group of member `number`. Members alternate between two groups.
pub fn group_name(number: usize) -> String {
    format!("group-{}", number % 2)
}
