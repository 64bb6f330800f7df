//! The clients of one queue, and what must hold for it wherever it is:
//! - it is open in at most one place, and an offset has one message;
//! - each acknowledged message is there once, in order, and not early. Recalled and rolled back ones are not;
//! - a committed offset does not fall, a popped message stays hidden, and its receipt counts;
//! - a compacted queue has the last value of every key;
//! - nothing expires from a topic that is below its size limit.

use super::set::Set;
use super::{Bug, EVENTS, ORDERS, PRICES, World};
use crate::{Verdict, violation};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::places::Place;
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
enum Kind {
    Plain,
    Delayed(i64),
    /// With its delivery time, if it has one.
    Half(Option<i64>),
}

#[derive(Debug)]
struct Sent {
    kind: Kind,
    is_acknowledged: bool,
    /// Whether it must be delivered, or must not. `None`: a recall has an unknown outcome.
    is_wanted: Option<bool>,
}

/// The set, shard, topic id and number of a place.
type Address = ((usize, u16), u32, u32);

pub(super) struct Journal {
    pub(super) topic: &'static str,
    pub(super) id: u32,
    /// Where its clients believe it to be, and everywhere that it was.
    route: Place,
    places: Vec<Place>,
    /// Only the last one can lack its acknowledgement, and is sent again.
    sent: Vec<Sent>,
    offsets: BTreeMap<u64, usize>,
    read_to: u64,
    committed: u64,
    popped: BTreeSet<u64>,
    /// Offsets and nonces.
    receipts: Vec<(u64, u64)>,
}

impl Journal {
    pub(super) fn new(topic: &'static str, id: u32, world: &World) -> Journal {
        let (route, (sent, offsets, popped, receipts)) =
            (world.place(topic, id), Default::default());
        Journal {
            topic,
            id,
            places: vec![route.clone()],
            route,
            sent,
            offsets,
            read_to: 0,
            committed: 0,
            popped,
            receipts,
        }
    }

    pub(super) fn moves(&self) -> u64 {
        self.places.len() as u64 - 1
    }

    /// Commits and pops are answered before they are durable, so the host's power loss may take them.
    pub(super) fn crashed(&mut self, set: &Set) {
        if set.announced[self.topic].settings.places().place(&"a".into(), self.id).host == set.name
        {
            (self.committed, self.popped, self.receipts) = Default::default();
        }
    }

    pub(super) fn act(&mut self, world: &mut World) -> Verdict {
        if world.random.once_in(4) {
            self.refresh(world)?;
        }
        match world.random.below(if self.topic == ORDERS { 13 } else { 6 }) {
            0..5 => self.send(world),
            5 | 6 => self.consume(world),
            7 | 8 => self.pop(world),
            9 => self.acknowledge(world),
            10 => self.recall(world),
            _ => {
                let at = world.random.index(self.places.len());
                self.end_transaction(world, at).map(drop)
            }
        }
    }

    /// Repeats the last send and ends transactions. Returns whether nothing is left.
    pub(super) fn finish(&mut self, world: &mut World) -> Verdict<bool> {
        self.refresh(world)?;
        let mut is_done = self.sent.last().is_none_or(|it| it.is_acknowledged);
        if !is_done {
            self.send(world)?;
        }
        for at in 0..self.places.len() {
            is_done &= self.end_transaction(world, at)?;
        }
        Ok(is_done)
    }

    fn wrong<T>(&self, text: String) -> Verdict<T> {
        violation(format!("{text} ({}/{} at {:?})", self.topic, self.id, self.route))
    }

    fn address(&self, world: &World, place: &Place) -> Address {
        let at = world.index(&place.host);
        let (set, topic) = (&world.sets[at], world.sets[at].announced[self.topic].id);
        ((at, shard_of_queue(topic, place.number, set.shards)), topic, place.number)
    }

    fn refresh(&mut self, world: &mut World) -> Verdict {
        self.route = world.place(self.topic, self.id);
        if !self
            .places
            .iter()
            .any(|it| (&it.host, it.number) == (&self.route.host, self.route.number))
        {
            self.places.push(self.route.clone());
        }
        let mut open = 0;
        for place in &self.places {
            let (to, topic, queue) = self.address(world, place);
            let group = world.groups[to.0][0];
            let response = world.ask(to, Opcode::QueryOffsets, &[], |fbb| {
                let queues = Some(fbb.create_vector(&[consume::QueueRef::new(topic, queue)]));
                consume::QueryOffsets::create(
                    fbb,
                    &consume::QueryOffsetsArgs { group, queues, read_to: None },
                )
            })?;
            let Some(response) = response else { continue };
            let all = response.read::<consume::QueryOffsetsAnswer<'_>>()?.queues();
            for found in all.into_iter().flatten().filter(|it| it.status() == 0) {
                open += 1;
                if (found.committed().max(0) as u64) < self.committed {
                    return self.wrong(format!(
                        "went back: {} after a commit of {}",
                        found.committed(),
                        self.committed
                    ));
                }
            }
        }
        if open > 1 { self.wrong("open in two places".to_owned()) } else { Ok(()) }
    }

    fn message_id(&self, number: usize) -> u128 {
        u128::from(self.id + 1) << 64 | number as u128
    }

    fn send(&mut self, world: &mut World) -> Verdict {
        let now_ms = world.clock.now().wall_ms;
        if self.sent.last().is_none_or(|it| it.is_acknowledged) {
            if self.topic == EVENTS && self.sent.len() == EVENTS_MAX {
                return Ok(());
            }
            let kind = match world.random.below(if self.topic == ORDERS { 8 } else { 1 }) {
                0..3 => Kind::Plain,
                3 => Kind::Delayed(now_ms + world.random.between(1, 2_000) as i64),
                4 => Kind::Delayed(now_ms + FAR_MS),
                7 if self.sent.len().is_multiple_of(2) => Kind::Half(Some(now_ms + FAR_MS)),
                _ => Kind::Half(None),
            };
            let is_wanted = Some(!matches!(kind, Kind::Half(_)) || world.random.percent(80));
            self.sent.push(Sent { kind, is_acknowledged: false, is_wanted });
        }
        let (number, mut place) = (self.sent.len() - 1, self.route.clone());
        if world.bug == Some(Bug::StaleRouteAccepted)
            && world.place(self.topic, self.id).host != place.host
        {
            place.number ^= 1;
        }
        let ((to, topic, queue), kind) = (self.address(world, &place), self.sent[number].kind);
        let bytes =
            if self.topic == EVENTS { EVENT_BODY_BYTES } else { world.random.skewed(1, 6_000) };
        let body = vec![7; bytes as usize];
        let key = key_of(number).to_string();
        let mut run = Vec::new();
        let due = if let Kind::Half(Some(due_ms)) = kind { Some(due_ms.to_string()) } else { None };
        let due = due.as_deref().map(|due| (DUE_PROPERTY, due));
        let spec = MessageSpec {
            properties: due.as_slice(),
            body: &body,
            keys: &[&key],
            born_ms: now_ms,
            deliver_ms: if let Kind::Delayed(due_ms) = kind { due_ms } else { 0 },
            half_of: matches!(kind, Kind::Half(_)).then_some("shop"),
            message_id: self.message_id(number).to_be_bytes(),
            producer: (u64::from(self.id) + 1, number as u32),
            ..MessageSpec::default()
        };
        RecordBuilder::new()
            .append(&mut run, topic, queue, &spec)
            .or_else(|it| violation(it.to_string()))?;
        let args = produce::ProduceArgs {
            topic,
            queue,
            records: 1,
            flush: if world.sets[to.0].is_only_killed() {
                produce::Flush::Async
            } else {
                produce::Flush::Sync
            },
            ..Default::default()
        };
        let Some(response) =
            world.ask(to, Opcode::Produce, &run, |fbb| produce::Produce::create(fbb, &args))?
        else {
            return Ok(());
        };
        let stored = response.read::<produce::ProduceAnswer<'_>>()?;
        self.sent[number].is_acknowledged = true;
        if stored.base_offset() == NO_OFFSET {
            Ok(())
        } else {
            self.note(stored.base_offset(), number)
        }
    }

    fn note(&mut self, offset: u64, number: usize) -> Verdict {
        match *self.offsets.entry(offset).or_insert(number) {
            other if other != number => {
                self.wrong(format!("offset {offset} has messages {other} and {number}"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the numbers of the next messages.
    fn read(&mut self, world: &mut World) -> Verdict<Vec<usize>> {
        let (to, topic, queue) = self.address(world, &self.route);
        let wanted = consume::FetchQueue::new(topic, queue, self.read_to, 0, 0, 0);
        let response = world.ask(to, Opcode::Fetch, &[], |fbb| {
            let queues = Some(fbb.create_vector(&[wanted]));
            consume::Fetch::create(fbb, &consume::FetchArgs { queues, ..Default::default() })
        })?;
        let (Some(response), mut numbers) = (response, Vec::new()) else { return Ok(Vec::new()) };
        for found in records(&response.1).flatten() {
            let (id, offset) =
                (u128::from_be_bytes(found.header.message_id), found.header.offset.get());
            let number = id as u64 as usize;
            if id != self.message_id(number) || found.check_payload().is_err() {
                return self.wrong(format!("offset {offset} has a message of another queue"));
            }
            if matches!(self.sent[number].kind, Kind::Delayed(ms) | Kind::Half(Some(ms)) if ms > world.clock.now().wall_ms)
            {
                return self.wrong(format!("early: message {number}"));
            }
            self.note(offset, number)?;
            numbers.push(number);
        }
        for found in response.read::<consume::FetchAnswer<'_>>()?.queues().into_iter().flatten() {
            self.read_to = self.read_to.max(found.next_offset()).max(found.min_offset());
        }
        Ok(numbers)
    }

    fn consume(&mut self, world: &mut World) -> Verdict {
        self.read(world)?;
        let (to, topic, queue) = self.address(world, &self.route);
        let (group, entry) =
            (world.groups[to.0][0], consume::CommitEntry::new(topic, queue, self.read_to, 0, 0, 0));
        let response = world.ask(to, Opcode::CommitOffsets, &[], |fbb| {
            let entries = Some(fbb.create_vector(&[entry]));
            consume::CommitOffsets::create(
                fbb,
                &consume::CommitOffsetsArgs { group, entries, ..Default::default() },
            )
        })?;
        let Some(response) = response else { return Ok(()) };
        if response
            .read::<consume::CommitOffsetsAnswer<'_>>()?
            .entries()
            .into_iter()
            .flatten()
            .any(|it| it.status() == 0)
        {
            self.committed = self.read_to;
        }
        Ok(())
    }

    fn pop(&mut self, world: &mut World) -> Verdict {
        let (to, topic, queue) = self.address(world, &self.route);
        let group = world.groups[to.0][1];
        let response = world.ask(to, Opcode::Pop, &[], |fbb| {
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
        for popped in response.read::<pop::PopAnswer<'_>>()?.records().into_iter().flatten() {
            if !self.popped.insert(popped.offset()) {
                return self.wrong(format!("popped twice: offset {}", popped.offset()));
            }
            self.receipts.push((popped.offset(), popped.nonce()));
        }
        Ok(())
    }

    fn acknowledge(&mut self, world: &mut World) -> Verdict {
        if self.receipts.is_empty() {
            return Ok(());
        }
        let (offset, nonce) = self.receipts.swap_remove(world.random.index(self.receipts.len()));
        let (to, topic, queue) = self.address(world, &self.route);
        let group = world.groups[to.0][1];
        let response = world.ask(to, Opcode::Ack, &[], |fbb| {
            let receipts =
                Some(fbb.create_vector(&[pop::Receipt::new(topic, queue, offset, nonce)]));
            pop::Ack::create(fbb, &pop::AckArgs { group, receipts })
        })?;
        let Some(response) = response else { return Ok(()) };
        match response
            .read::<pop::AckAnswer<'_>>()?
            .statuses()
            .map(|it| Status::from_code(it.get(0)))
        {
            Some(Status::Ok) => {}
            Some(Status::NotReady) => self.receipts.push((offset, nonce)),
            other => return self.wrong(format!("the receipt of offset {offset} gets {other:?}")),
        }
        Ok(())
    }

    /// Asks the earlier places first, as the client does.
    fn recall(&mut self, world: &mut World) -> Verdict {
        let number = world.random.index(self.sent.len() + 1);
        let Some(&Sent {
            kind: Kind::Delayed(due_ms),
            is_acknowledged: true,
            is_wanted: Some(true),
        }) = self.sent.get(number)
        else {
            return Ok(());
        };
        self.sent[number].is_wanted = None;
        for place in &self.places {
            let ((to, topic, queue), id) = (self.address(world, place), self.message_id(number));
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
                .ask(to, Opcode::Recall, &[], |fbb| timer::Recall::create(fbb, &args))?
                .is_some()
            {
                self.sent[number].is_wanted = Some(false);
                break;
            }
        }
        Ok(())
    }

    /// Ends a transaction that is open at one of the places. Returns whether there is certainly none.
    fn end_transaction(&self, world: &mut World, at: usize) -> Verdict<bool> {
        let (to, ..) = self.address(world, &self.places[at]);
        let listed = world.ask(to, Opcode::ListTransactions, &[], |fbb| {
            transaction::ListTransactions::create(fbb, &Default::default())
        })?;
        let Some(listed) = listed else { return Ok(false) };
        let mut all = listed
            .read::<transaction::ListTransactionsAnswer<'_>>()?
            .transactions()
            .into_iter()
            .flatten();
        let Some(open) =
            all.find(|it| it.topic() == Some(self.topic) && it.id_high() == u64::from(self.id) + 1)
        else {
            return Ok(true);
        };
        let is_wanted = self.sent[open.id_low() as usize].is_wanted == Some(true);
        let outcome = if is_wanted {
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
        let shard = StoredId::from_number(open.transaction(), world.sets[to.0].shards).shard;
        world.ask((to.0, shard), Opcode::EndTransaction, &[], |fbb| {
            transaction::EndTransaction::create(fbb, &args)
        })?;
        Ok(false)
    }

    /// Reads the whole queue. Returns the number of acknowledged messages.
    pub(super) fn audit(&mut self, world: &mut World) -> Verdict<u64> {
        self.refresh(world)?;
        let (mut all, mut before) = (Vec::new(), None);
        self.read_to = 0;
        while before.replace(self.read_to) != Some(self.read_to) {
            all.extend(self.read(world)?);
        }
        if self.topic == PRICES {
            let last = |all: &mut dyn Iterator<Item = usize>| {
                all.map(|it| (key_of(it), it)).collect::<BTreeMap<_, _>>()
            };
            let (found, wanted) = (last(&mut all.into_iter()), last(&mut (0..self.sent.len())));
            return if found == wanted {
                Ok(self.sent.len() as u64)
            } else {
                self.wrong(format!("lost: the keys have {found:?}, not {wanted:?}"))
            };
        }
        for (number, sent) in self.sent.iter().enumerate() {
            match (all.iter().filter(|it| **it == number).count(), sent.is_wanted) {
                (0, Some(true)) => {
                    return self.wrong(format!("lost: message {number}, {:?}", sent.kind));
                }
                (1.., Some(false)) | (2.., _) => {
                    return self.wrong(format!("too often: message {number}, {sent:?}"));
                }
                _ => {}
            }
        }
        all.retain(|it| self.sent[*it].kind == Kind::Plain);
        if all.is_sorted() {
            Ok(self.sent.len() as u64)
        } else {
            self.wrong(format!("out of order: {all:?}"))
        }
    }
}

/// The first keys are never sent again, so compaction has to keep them.
fn key_of(number: usize) -> usize {
    if number < KEYS { number } else { KEYS + number % KEYS }
}
