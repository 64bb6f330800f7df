//! The clients of one queue, and what must hold for it wherever it is:
//! - it is open in at most one place, and an offset has one message;
//! - each acknowledged message is there once, in order, and not early. Recalled and rolled back ones are not;
//! - delayed messages, which have one message group, are in order within each due time;
//! - a committed offset does not fall, a popped message stays hidden, and its receipt counts;
//! - a compacted queue has the last value of every key;
//! - nothing expires from a topic that is below its size limit.

use super::super::ShardAddress;
use super::replica_set::SimReplicaSet;
use super::{EVENTS, MoveBug, ORDERS, PRICES, QueueMoveSimulation};
use crate::{CheckResult, violation};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::places::QueuePlace;
use ringmq_schema::record::{DUE_PROPERTY, NO_OFFSET, records};
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::{consume, pop, produce, timer, transaction};
use std::collections::{BTreeMap, BTreeSet};

/// The delay of messages that a move copies. Others are due within seconds.
pub(super) const FAR_MS: i64 = 3_600_000;
const INVISIBLE_MS: u32 = 600_000;
const KEYS: usize = 4;
const EVENTS_MAX: usize = 30;
const EVENT_BODY_BYTES: u64 = 3_000;
/// The size limit of [`EVENTS`]: enough for all its messages, with their headers.
pub(super) const EVENTS_BYTES: u64 = EVENTS_MAX as u64 * (EVENT_BODY_BYTES + 300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SentMessageKind {
    Plain,
    Delayed(i64),
    /// A half message, with its delivery time if it has one.
    Half(Option<i64>),
}

#[derive(Debug)]
struct TrackedMessage {
    kind: SentMessageKind,
    is_acknowledged: bool,
    /// Whether the message must be delivered, or must not. `None`: a recall has an unknown outcome.
    is_wanted: Option<bool>,
}

/// A place as replica set and shard, topic id and queue number.
type QueueAddress = (ShardAddress, u32, u32);

/// Drives the clients of one queue, and records what they sent and received.
pub(super) struct QueueClientsAndJournal {
    pub(super) topic: &'static str,
    pub(super) queue_id: u32,
    /// The place in the clients' route, which may be stale. `places` has all known places so far.
    routed_place: QueuePlace,
    known_places: Vec<QueuePlace>,
    /// Sent messages. Only the last can be unacknowledged, and is then resent.
    sent: Vec<TrackedMessage>,
    message_number_by_offset: BTreeMap<u64, usize>,
    next_fetch_offset: u64,
    committed: u64,
    popped_offsets: BTreeSet<u64>,
    /// Offsets and nonces of popped messages that are not yet acknowledged.
    unacked_offsets_and_nonces: Vec<(u64, u64)>,
}

impl QueueClientsAndJournal {
    pub(super) fn new(
        topic: &'static str,
        id: u32,
        world: &QueueMoveSimulation,
    ) -> QueueClientsAndJournal {
        let route = world.place(topic, id);
        let (sent, offsets, popped, receipts) = Default::default();
        QueueClientsAndJournal {
            topic,
            queue_id: id,
            known_places: vec![route.clone()],
            routed_place: route,
            sent,
            message_number_by_offset: offsets,
            next_fetch_offset: 0,
            committed: 0,
            popped_offsets: popped,
            unacked_offsets_and_nonces: receipts,
        }
    }

    pub(super) fn move_count(&self) -> u64 {
        self.known_places.len() as u64 - 1
    }

    /// Commits and pops are acknowledged before they are durable, so the host's power loss may lose
    /// them.
    pub(super) fn handle_crash(&mut self, set: &SimReplicaSet) {
        if set.registered_topics[self.topic]
            .settings
            .places()
            .place(&"a".into(), self.queue_id)
            .host
            == set.name
        {
            (self.committed, self.popped_offsets, self.unacked_offsets_and_nonces) =
                Default::default();
        }
    }

    pub(super) fn run_random_operation(&mut self, world: &mut QueueMoveSimulation) -> CheckResult {
        if world.random.once_in(4) {
            self.refresh_route(world)?;
        }
        match world.random.below(if self.topic == ORDERS { 13 } else { 6 }) {
            0..5 => self.send(world),
            5 | 6 => self.consume(world),
            7 | 8 => self.pop(world),
            9 => self.acknowledge(world),
            10 => self.recall(world),
            _ => {
                let at = world.random.index(self.known_places.len());
                self.resolve_one_or_confirm_none(world, at).map(drop)
            }
        }
    }

    /// Repeats the last send and resolves transactions. Returns whether nothing is left.
    pub(super) fn try_settle_pending_work(
        &mut self,
        world: &mut QueueMoveSimulation,
    ) -> CheckResult<bool> {
        self.refresh_route(world)?;
        let mut is_done = self.is_last_acknowledged();
        if !is_done {
            self.send(world)?;
        }
        for at in 0..self.known_places.len() {
            is_done &= self.resolve_one_or_confirm_none(world, at)?;
        }
        Ok(is_done)
    }

    fn queue_violation<T>(&self, text: String) -> CheckResult<T> {
        violation(format!("{text} ({}/{} at {:?})", self.topic, self.queue_id, self.routed_place))
    }

    fn address(&self, world: &QueueMoveSimulation, place: &QueuePlace) -> QueueAddress {
        let at = world.set_index(&place.host);
        let set = &world.sets[at];
        let topic = world.sets[at].registered_topics[self.topic].id;
        let shard = shard_of_queue(topic, place.number_on_host, set.shards);
        (ShardAddress { broker: at, shard }, topic, place.number_on_host)
    }

    fn refresh_route(&mut self, world: &mut QueueMoveSimulation) -> CheckResult {
        self.routed_place = world.place(self.topic, self.queue_id);
        if !self.known_places.iter().any(|it| {
            (&it.host, it.number_on_host)
                == (&self.routed_place.host, self.routed_place.number_on_host)
        }) {
            self.known_places.push(self.routed_place.clone());
        }
        let mut open = 0;
        for place in &self.known_places {
            let (to, topic, queue) = self.address(world, place);
            let group = world.group_ids_by_set[to.broker][0];
            let response = world.call(to, Opcode::QueryOffsets, &[], |fbb| {
                let queues = Some(fbb.create_vector(&[consume::QueueRef::new(topic, queue)]));
                consume::QueryOffsets::create(
                    fbb,
                    &consume::QueryOffsetsArgs { group, queues, read_to: None },
                )
            })?;
            let Some(response) = response else { continue };
            let all = response.table::<consume::QueryOffsetsAnswer<'_>>()?.queues();
            for found in all.into_iter().flatten().filter(|it| it.status() == 0) {
                open += 1;
                if (found.committed().max(0) as u64) < self.committed {
                    return self.queue_violation(format!(
                        "went back: {} after a commit of {}",
                        found.committed(),
                        self.committed
                    ));
                }
            }
        }
        if open > 1 { self.queue_violation("open in two places".to_owned()) } else { Ok(()) }
    }

    fn message_id(&self, number: usize) -> u128 {
        u128::from(self.queue_id + 1) << 64 | number as u128
    }

    pub(super) fn is_last_acknowledged(&self) -> bool {
        self.sent.last().is_none_or(|it| it.is_acknowledged)
    }

    /// Sends a delayed message to the queue's present place, until it is acknowledged.
    pub(super) fn send_delayed(
        &mut self,
        world: &mut QueueMoveSimulation,
        due_ms: i64,
    ) -> CheckResult {
        let kind = SentMessageKind::Delayed(due_ms);
        self.sent.push(TrackedMessage { kind, is_acknowledged: false, is_wanted: Some(true) });
        for _ in 0..100 {
            self.refresh_route(world)?;
            self.send(world)?;
            if self.is_last_acknowledged() {
                return Ok(());
            }
            world.advance(20_000)?;
        }
        self.queue_violation("a delayed message is not accepted".to_owned())
    }

    pub(super) fn send(&mut self, world: &mut QueueMoveSimulation) -> CheckResult {
        let now_ms = world.clock.now().wall_ms;
        if self.is_last_acknowledged() {
            if self.topic == EVENTS && self.sent.len() == EVENTS_MAX {
                return Ok(());
            }
            let kind = match world.random.below(if self.topic == ORDERS { 8 } else { 1 }) {
                0..3 => SentMessageKind::Plain,
                // Many share a due time, which may have just passed.
                3 => {
                    let due_ms = now_ms + world.random.between(1_000, 2_000) as i64;
                    SentMessageKind::Delayed(due_ms - due_ms % 2_000)
                }
                4 => SentMessageKind::Delayed(now_ms - now_ms % 60_000 + FAR_MS),
                7 if self.sent.len().is_multiple_of(2) => {
                    SentMessageKind::Half(Some(now_ms + FAR_MS))
                }
                _ => SentMessageKind::Half(None),
            };
            let is_wanted =
                Some(!matches!(kind, SentMessageKind::Half(_)) || world.random.percent(80));
            self.sent.push(TrackedMessage { kind, is_acknowledged: false, is_wanted });
        }
        let number = self.sent.len() - 1;
        if world.bug == Some(MoveBug::OneMessageDropped)
            && (self.topic, self.queue_id, number) == (ORDERS, 0, 0)
        {
            self.sent[number].is_acknowledged = true;
            return Ok(());
        }
        let mut place = self.routed_place.clone();
        if world.bug == Some(MoveBug::StaleRouteAccepted)
            && world.place(self.topic, self.queue_id).host != place.host
        {
            place.number_on_host ^= 1;
        }
        let (to, topic, queue) = self.address(world, &place);
        let kind = self.sent[number].kind;
        let bytes = if self.topic == EVENTS {
            EVENT_BODY_BYTES
        } else {
            world.random.between_skewed_low(1, 6_000)
        };
        let body = vec![7; bytes as usize];
        let key = key_of(number).to_string();
        let mut run = Vec::new();
        let due = if let SentMessageKind::Half(Some(due_ms)) = kind {
            Some(due_ms.to_string())
        } else {
            None
        };
        let due = due.as_deref().map(|due| (DUE_PROPERTY, due));
        let spec = MessageSpec {
            properties: due.as_slice(),
            body: &body,
            keys: &[&key],
            born_ms: now_ms,
            deliver_ms: if let SentMessageKind::Delayed(due_ms) = kind { due_ms } else { 0 },
            message_group: matches!(kind, SentMessageKind::Delayed(_)).then_some("order"),
            producer_group: matches!(kind, SentMessageKind::Half(_)).then_some("shop"),
            message_id: self.message_id(number).to_be_bytes(),
            producer_id_and_sequence: (u64::from(self.queue_id) + 1, number as u32),
            ..MessageSpec::default()
        };
        RecordBuilder::new()
            .append(&mut run, topic, queue, &spec)
            .or_else(|it| violation(it.to_string()))?;
        let args = produce::ProduceArgs {
            topic,
            queue,
            records: 1,
            flush: if world.sets[to.broker].never_loses_power_or_master() {
                produce::Flush::Async
            } else {
                produce::Flush::Sync
            },
            ..Default::default()
        };
        let Some(response) =
            world.call(to, Opcode::Produce, &run, |fbb| produce::Produce::create(fbb, &args))?
        else {
            return Ok(());
        };
        let stored = response.table::<produce::ProduceAnswer<'_>>()?;
        self.sent[number].is_acknowledged = true;
        if stored.base_offset() == NO_OFFSET {
            Ok(())
        } else {
            self.record_offset(stored.base_offset(), number)
        }
    }

    fn record_offset(&mut self, offset: u64, number: usize) -> CheckResult {
        match *self.message_number_by_offset.entry(offset).or_insert(number) {
            other if other != number => {
                self.queue_violation(format!("offset {offset} has messages {other} and {number}"))
            }
            _ => Ok(()),
        }
    }

    /// Fetches and checks the next messages. Returns their numbers.
    pub(super) fn fetch_next(
        &mut self,
        world: &mut QueueMoveSimulation,
    ) -> CheckResult<Vec<usize>> {
        let (to, topic, queue) = self.address(world, &self.routed_place);
        let target = consume::FetchQueue::new(topic, queue, self.next_fetch_offset, 0, 0, 0);
        let response = world.call(to, Opcode::Fetch, &[], |fbb| {
            let queues = Some(fbb.create_vector(&[target]));
            consume::Fetch::create(fbb, &consume::FetchArgs { queues, ..Default::default() })
        })?;
        let (Some(response), mut numbers) = (response, Vec::new()) else { return Ok(Vec::new()) };
        for found in records(&response.1).flatten() {
            let id = u128::from_be_bytes(found.header.message_id);
            let offset = found.header.offset.get();
            let number = id as u64 as usize;
            if id != self.message_id(number) || found.check_payload().is_err() {
                return self
                    .queue_violation(format!("offset {offset} has a message of another queue"));
            }
            if matches!(self.sent[number].kind, SentMessageKind::Delayed(ms) | SentMessageKind::Half(Some(ms)) if ms > world.clock.now().wall_ms)
            {
                return self.queue_violation(format!("early: message {number}"));
            }
            self.record_offset(offset, number)?;
            numbers.push(number);
        }
        for found in response.table::<consume::FetchAnswer<'_>>()?.queues().into_iter().flatten() {
            self.next_fetch_offset =
                self.next_fetch_offset.max(found.next_offset()).max(found.min_offset());
        }
        Ok(numbers)
    }

    fn consume(&mut self, world: &mut QueueMoveSimulation) -> CheckResult {
        self.fetch_next(world)?;
        let (to, topic, queue) = self.address(world, &self.routed_place);
        let group = world.group_ids_by_set[to.broker][0];
        let entry = consume::CommitEntry::new(topic, queue, self.next_fetch_offset, 0, 0, 0);
        let response = world.call(to, Opcode::CommitOffsets, &[], |fbb| {
            let entries = Some(fbb.create_vector(&[entry]));
            consume::CommitOffsets::create(
                fbb,
                &consume::CommitOffsetsArgs { group, entries, ..Default::default() },
            )
        })?;
        let Some(response) = response else { return Ok(()) };
        if response
            .table::<consume::CommitOffsetsAnswer<'_>>()?
            .entries()
            .into_iter()
            .flatten()
            .any(|it| it.status() == 0)
        {
            self.committed = self.next_fetch_offset;
        }
        Ok(())
    }

    fn pop(&mut self, world: &mut QueueMoveSimulation) -> CheckResult {
        let (to, topic, queue) = self.address(world, &self.routed_place);
        let group = world.group_ids_by_set[to.broker][1];
        let response = world.call(to, Opcode::Pop, &[], |fbb| {
            let queues = Some(fbb.create_vector(&[pop::PopQueue::new(queue, 0, 0)]));
            pop::Pop::create(
                fbb,
                &pop::PopArgs {
                    group,
                    topic,
                    queues,
                    max_records: 2,
                    invisible_ms: INVISIBLE_MS,
                    ..Default::default()
                },
            )
        })?;
        let Some(response) = response else { return Ok(()) };
        for popped in response.table::<pop::PopAnswer<'_>>()?.records().into_iter().flatten() {
            if !self.popped_offsets.insert(popped.offset()) {
                return self.queue_violation(format!("popped twice: offset {}", popped.offset()));
            }
            self.unacked_offsets_and_nonces.push((popped.offset(), popped.nonce()));
        }
        Ok(())
    }

    fn acknowledge(&mut self, world: &mut QueueMoveSimulation) -> CheckResult {
        if self.unacked_offsets_and_nonces.is_empty() {
            return Ok(());
        }
        let (offset, nonce) = self
            .unacked_offsets_and_nonces
            .swap_remove(world.random.index(self.unacked_offsets_and_nonces.len()));
        let (to, topic, queue) = self.address(world, &self.routed_place);
        let group = world.group_ids_by_set[to.broker][1];
        let response = world.call(to, Opcode::Ack, &[], |fbb| {
            let receipts =
                Some(fbb.create_vector(&[pop::Receipt::new(topic, queue, offset, nonce)]));
            pop::Ack::create(fbb, &pop::AckArgs { group, receipts })
        })?;
        let Some(response) = response else { return Ok(()) };
        match response
            .table::<pop::AckAnswer<'_>>()?
            .statuses()
            .map(|it| Status::from_code(it.get(0)))
        {
            Some(Status::Ok) => {}
            Some(Status::NotReady) => self.unacked_offsets_and_nonces.push((offset, nonce)),
            other => {
                return self
                    .queue_violation(format!("the receipt of offset {offset} gets {other:?}"));
            }
        }
        Ok(())
    }

    /// Recalls a delayed message, trying the earlier places first, as the client does.
    fn recall(&mut self, world: &mut QueueMoveSimulation) -> CheckResult {
        let number = world.random.index(self.sent.len() + 1);
        let Some(&TrackedMessage {
            kind: SentMessageKind::Delayed(due_ms),
            is_acknowledged: true,
            is_wanted: Some(true),
        }) = self.sent.get(number)
        else {
            return Ok(());
        };
        self.sent[number].is_wanted = None;
        for place in &self.known_places {
            let (to, topic, queue) = self.address(world, place);
            let id = self.message_id(number);
            let args = timer::RecallArgs {
                topic,
                queue,
                position: 0,
                due_ms,
                id_high: (id >> 64) as u64,
                id_low: id as u64,
                moved: true,
            };
            if world
                .call(to, Opcode::Recall, &[], |fbb| timer::Recall::create(fbb, &args))?
                .is_some()
            {
                self.sent[number].is_wanted = Some(false);
                break;
            }
        }
        Ok(())
    }

    /// Resolves a transaction that is open at one of the places. Returns whether there is certainly
    /// none.
    fn resolve_one_or_confirm_none(
        &self,
        world: &mut QueueMoveSimulation,
        place_index: usize,
    ) -> CheckResult<bool> {
        let (to, ..) = self.address(world, &self.known_places[place_index]);
        let listed = world.call(to, Opcode::ListTransactions, &[], |fbb| {
            transaction::ListTransactions::create(fbb, &Default::default())
        })?;
        let Some(listed) = listed else { return Ok(false) };
        let mut all = listed
            .table::<transaction::ListTransactionsAnswer<'_>>()?
            .transactions()
            .into_iter()
            .flatten();
        let Some(open) = all.find(|it| {
            it.topic() == Some(self.topic) && it.id_high() == u64::from(self.queue_id) + 1
        }) else {
            return Ok(true);
        };
        let commits = self.sent[open.id_low() as usize].is_wanted == Some(true);
        let outcome = if commits {
            transaction::Outcome::Committed
        } else {
            transaction::Outcome::RolledBack
        };
        let args = transaction::EndTransactionArgs {
            transaction: open.transaction(),
            outcome,
            message_id: None,
            following: None,
        };
        let shard = StoredId::from_number(open.transaction(), world.sets[to.broker].shards).shard;
        world.call(
            ShardAddress { broker: to.broker, shard },
            Opcode::EndTransaction,
            &[],
            |fbb| transaction::EndTransaction::create(fbb, &args),
        )?;
        Ok(false)
    }

    /// Reads the whole queue. Returns the number of acknowledged messages.
    pub(super) fn audit_and_count_acked(
        &mut self,
        world: &mut QueueMoveSimulation,
    ) -> CheckResult<u64> {
        self.refresh_route(world)?;
        let mut all = Vec::new();
        let mut before = None;
        self.next_fetch_offset = 0;
        while before.replace(self.next_fetch_offset) != Some(self.next_fetch_offset) {
            all.extend(self.fetch_next(world)?);
        }
        if self.topic == PRICES {
            let last = |all: &mut dyn Iterator<Item = usize>| {
                all.map(|it| (key_of(it), it)).collect::<BTreeMap<_, _>>()
            };
            let found = last(&mut all.into_iter());
            let expected = last(&mut (0..self.sent.len()));
            return if found == expected {
                Ok(self.sent.len() as u64)
            } else {
                self.queue_violation(format!("lost: the keys have {found:?}, not {expected:?}"))
            };
        }
        for (number, sent) in self.sent.iter().enumerate() {
            match (all.iter().filter(|it| **it == number).count(), sent.is_wanted) {
                (0, Some(true)) => {
                    return self
                        .queue_violation(format!("lost: message {number}, {:?}", sent.kind));
                }
                (1.., Some(false)) | (2.., _) => {
                    return self.queue_violation(format!("too often: message {number}, {sent:?}"));
                }
                _ => {}
            }
        }
        let mut last_by_due_ms = BTreeMap::new();
        for &number in &all {
            if let SentMessageKind::Delayed(due_ms) = self.sent[number].kind
                && let Some(later) = last_by_due_ms.insert(due_ms, number).filter(|it| *it > number)
            {
                return self.queue_violation(format!(
                    "out of order: delayed message {later} before {number}"
                ));
            }
        }
        all.retain(|it| self.sent[*it].kind == SentMessageKind::Plain);
        if all.is_sorted() {
            Ok(self.sent.len() as u64)
        } else {
            self.queue_violation(format!("out of order: {all:?}"))
        }
    }
}

/// The first keys are never sent again, so compaction has to keep them.
fn key_of(number: usize) -> usize {
    if number < KEYS { number } else { KEYS + number % KEYS }
}
