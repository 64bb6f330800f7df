//! What one broker knows about the moves of a topic. It is part of the topic's settings, so each step
//! of a move is a change of the registry: durable on all shards, replicated and in snapshots.
//!
//! Invariants:
//! - a local queue number is open only while the places map a queue name to it and no move has
//!   frozen it. So a target opens a queue only when it learns that the source has handed it over,
//!   never on a timeout;
//! - a queue that arrives without a complete copy stays closed while it is restored. So does one
//!   whose host has lost what the source forwarded after the switch;
//! - only this log says whether a queue here is incomplete: others may have heard another directory;
//! - queue numbers only rise, so data stored under one is never mistaken for another queue's.

use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::read_large_table;
use ringmq_schema::limits::QUEUES_PER_TOPIC_MAX;
use ringmq_schema::moves::{self as wire, Forwarded, MoveTerms, Stage};
use ringmq_schema::places::{OriginalQueueId, QueueArrival, QueuePlace, QueuePlaces};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// No move has this id. A stored arrival with it says that the move in the next one has not ended.
/// Release 0.5.0 keeps only the last one of a queue, so it can read that.
const UNFINISHED_MOVE_ID: u64 = 0;

/// The move of one queue from or to this broker. `Move` in `moves.fbs` explains the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct QueueMove {
    pub id: u64,
    pub name: OriginalQueueId,
    pub generation: u32,
    pub local_queue_number: u32,
    pub peer_broker: Arc<str>,
    pub stage: Stage,
    pub round: u32,
    pub end: u64,
    pub cutoff_ms: i64,
    pub bytes: u64,
    pub terms: Option<MoveTerms>,
    pub source_topic: u32,
    pub source_number: u32,
}

/// The move that has brought a queue here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ArrivedMove {
    /// It finds the move's cursor.
    pub(crate) id: u64,
    /// The source may still forward delayed messages.
    is_unfinished: bool,
}

/// The places of a topic's queues, and the moves in which this broker takes part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicMoves {
    pub(crate) broker: Arc<str>,
    pub(crate) places: QueuePlaces,
    /// The local queue number that the next incoming queue gets.
    pub(crate) next_local_queue_number: u32,
    pub(crate) list: Vec<Arc<QueueMove>>,
    /// By queue number.
    pub(crate) arrived_by: BTreeMap<u32, ArrivedMove>,
    /// By queue number: the `Incoming` moves of queues that have switched, while their source has
    /// delayed messages. Later ones wait for those (`timers/parking.rs`).
    pub(crate) awaited: BTreeMap<u32, QueueMove>,
    /// Queue numbers that are closed to clients; derived from the other fields.
    closed_queue_numbers: BTreeSet<u32>,
}

impl QueueMove {
    /// A move of this queue that has not begun.
    pub(crate) fn new(id: u64, name: OriginalQueueId, number: u32, peer: Arc<str>) -> QueueMove {
        QueueMove {
            id,
            name,
            generation: 0,
            local_queue_number: number,
            peer_broker: peer,
            stage: Stage::Copying,
            round: 0,
            end: 0,
            cutoff_ms: 0,
            bytes: 0,
            terms: None,
            source_topic: 0,
            source_number: 0,
        }
    }

    /// Whether the move is outgoing and can still be cancelled.
    pub fn is_cancellable(&self) -> bool {
        self.stage < Stage::Given
    }

    /// Whether this broker is the source, and the move has steps left.
    pub fn is_outgoing(&self) -> bool {
        self.stage < Stage::Done
    }

    /// Whether this broker's [`QueueMover`](crate::moves::QueueMover) has steps of it to take.
    pub(crate) fn needs_mover(&self) -> bool {
        self.is_outgoing() || self.stage == Stage::Restoring
    }

    /// Whether the queue is closed for a restore.
    pub(crate) fn is_restore(&self) -> bool {
        matches!(self.stage, Stage::Restoring | Stage::Importing)
    }

    /// What the queue has, if its restore only fetches the rest of what its source has forwarded.
    pub(crate) fn forwarded_before_restore(&self) -> Option<Forwarded> {
        let level = self.round.checked_sub(1).filter(|_| self.stage == Stage::Restoring)?;
        Some(Forwarded(u8::try_from(level).ok()?))
    }

    /// The id of the cursor for the delayed messages of such a restore. It reads them in another order
    /// than the move, whose cursor it continues.
    pub(crate) fn timer_cursor_id(&self) -> u64 {
        !self.id
    }

    pub(crate) fn read(table: &wire::Move<'_>) -> Option<QueueMove> {
        let is_valid = table.stage().variant_name().is_some()
            && table.queue().max(table.number()) < QUEUES_PER_TOPIC_MAX;
        is_valid.then(|| QueueMove {
            id: table.id(),
            name: (table.broker().into(), table.queue()),
            generation: table.generation(),
            local_queue_number: table.number(),
            peer_broker: table.peer().into(),
            stage: table.stage(),
            round: table.round(),
            end: table.end(),
            cutoff_ms: table.cutoff_ms(),
            bytes: table.bytes(),
            terms: table.terms().copied(),
            source_topic: table.source_topic(),
            source_number: table.source_number(),
        })
    }

    pub(crate) fn write<'a>(&self, fbb: &mut FlatBufferBuilder<'a>) -> WIPOffset<wire::Move<'a>> {
        let args = wire::MoveArgs {
            id: self.id,
            broker: Some(fbb.create_string(&self.name.0)),
            queue: self.name.1,
            generation: self.generation,
            number: self.local_queue_number,
            peer: Some(fbb.create_string(&self.peer_broker)),
            stage: self.stage,
            round: self.round,
            end: self.end,
            cutoff_ms: self.cutoff_ms,
            bytes: self.bytes,
            terms: self.terms.as_ref(),
            source_topic: self.source_topic,
            source_number: self.source_number,
        };
        wire::Move::create(fbb, &args)
    }
}

impl TopicMoves {
    pub(crate) fn new(broker: &str) -> TopicMoves {
        let (places, list, closed) = Default::default();
        TopicMoves {
            broker: broker.into(),
            places,
            next_local_queue_number: 0,
            list,
            arrived_by: BTreeMap::new(),
            awaited: BTreeMap::new(),
            closed_queue_numbers: closed,
        }
    }

    /// Drops the moves that the places have decided, and recomputes the closed queue numbers.
    pub(crate) fn normalize(mut self) -> TopicMoves {
        let broker = &self.broker;
        let places = &self.places;
        self.list.retain(|it| {
            let is_open = it.is_cancellable() || it.stage == Stage::Incoming;
            let place = places.place(&it.name.0, it.name.1);
            match it.is_restore() {
                true => (&place.host, place.number_on_host) == (broker, it.local_queue_number),
                false => !is_open || place.generation < it.generation,
            }
        });
        let is_hosted = |number: &u32| places.original_queue_id(broker, 0, *number).is_some();
        self.arrived_by.retain(|number, _| is_hosted(number));
        self.awaited.retain(|number, _| is_hosted(number));
        let hosted = places.hosted_queues(broker, 0).last().map_or(0, |(number, _)| number + 1);
        self.next_local_queue_number = self
            .next_local_queue_number
            .max(hosted)
            .max(places.created_queue_count(broker).unwrap_or(0));
        let nameless = (0..self.next_local_queue_number)
            .filter(|number| self.hosted_queue_name(*number).is_none());
        let frozen =
            self.list.iter().filter(|it| it.stage >= Stage::Frozen).map(|it| it.local_queue_number);
        self.closed_queue_numbers = nameless.chain(frozen).collect();
        self
    }

    /// Merges the places that another broker knows. A queue that has less here than they say, as after
    /// a restore of this broker, is restored. `restore_id` gives the id for that. Until the upgrade
    /// is finalized, no queue waits for delayed messages: its source may not report its progress.
    pub(crate) fn merge_places(
        &mut self,
        theirs: &QueuePlaces,
        is_finalized: bool,
        restore_id: impl Fn(u32) -> u64,
    ) {
        let merged = self.places.merged(theirs);
        let before = std::mem::replace(&mut self.places, merged.clone());
        let host = Arc::clone(&self.broker);
        for (name, place) in merged.moved().filter(|(_, place)| place.host == host) {
            let number = place.number_on_host;
            let known = before.place(&name.0, name.1);
            let Some(arrival) = place.arrival.as_ref().filter(|_| known != *place) else {
                continue;
            };
            let is_new = (&known.host, known.number_on_host) != (&place.host, number);
            let entry = self.move_by_queue(number);
            let copy = entry.filter(|it| it.stage == Stage::Incoming);
            let is_empty = arrival.first_offset == arrival.end_offset && !arrival.has_timers;
            let is_copied =
                is_empty || copy.is_some_and(|it| it.round > 0 && it.end == arrival.end_offset);
            // `None`: not even the messages from before the switch are here.
            let (forwarded, was_incomplete) = match known.arrival {
                _ if is_new => (is_copied.then_some(Forwarded::Nothing), false),
                Some(own) => (Some(own.forwarded), own.is_incomplete()),
                None => continue,
            };
            let is_behind = forwarded < Some(arrival.forwarded);
            // The id of the move finds its cursor.
            let move_id = copy.map(|it| it.id).or(self.arrived_by.get(&number).map(|it| it.id));
            let is_awaited = is_finalized && is_new && arrival.has_timers;
            let awaited =
                copy.filter(|_| is_awaited && arrival.forwarded < Forwarded::All).cloned();
            if is_behind && (is_new || entry.is_none()) {
                let id = move_id.unwrap_or_else(|| restore_id(number));
                self.list.push(Arc::new(QueueMove {
                    stage: Stage::Restoring,
                    round: forwarded.map_or(0, |it| 1 + u32::from(it.0)),
                    end: arrival.end_offset,
                    source_number: arrival.number_on_source,
                    ..QueueMove::new(id, name.clone(), number, Arc::clone(&arrival.source))
                }));
            }
            self.awaited.extend(awaited.map(|it| (number, it)));
            self.set_incomplete(number, was_incomplete || is_behind);
        }
    }

    /// Records what the source of a move has forwarded; `entry` is that of the source. Returns false
    /// if the queue has moved on.
    pub(crate) fn record_forwarded(&mut self, entry: &QueueMove, forwarded: Forwarded) -> bool {
        let mut place = self.places.place(&entry.name.0, entry.name.1);
        let is_of_entry = |it: &&mut QueueArrival| {
            (it.number_on_source, it.end_offset) == (entry.local_queue_number, entry.end)
        };
        let arrival = place.arrival.as_mut().filter(|_| place.host == entry.peer_broker);
        let Some(arrival) = arrival.filter(is_of_entry) else { return false };
        arrival.forwarded = forwarded.min(Forwarded::All).max(arrival.forwarded);
        self.places = self.places.with_place(&entry.name, &place);
        true
    }

    /// Records the move that has brought a queue here; `entry` is that of the source.
    pub(crate) fn record_arrival(&mut self, number: u32, entry: &QueueMove) {
        let arrival = self.places.place(&entry.name.0, entry.name.1).arrival;
        let is_unfinished = entry.stage != Stage::Done && arrival.is_some_and(|it| it.has_timers);
        self.arrived_by.insert(number, ArrivedMove { id: entry.id, is_unfinished });
        if entry.stage >= Stage::Forwarding {
            self.awaited.remove(&number);
        } else if let Some(awaited) = self.awaited.get_mut(&number) {
            awaited.cutoff_ms = entry.cutoff_ms;
        }
    }

    /// Whether the queue with this number has moved here, and its source may still forward delayed
    /// messages. Release 0.5.0 does not record that.
    pub(crate) fn awaits_forwarded_timers(&self, number: u32) -> bool {
        self.arrived_by.get(&number).is_some_and(|it| it.is_unfinished)
    }

    /// What the queue with this number had when it moved here.
    pub(crate) fn arrival_of(&self, number: u32) -> Option<QueueArrival> {
        let (broker, id) = self.hosted_queue_name(number)?;
        self.places.place(&broker, id).arrival
    }

    /// Tells the source of a queue, through its place, whether its trash has the only copy.
    pub(crate) fn set_incomplete(&mut self, number: u32, is_incomplete: bool) {
        let Some(name) = self.hosted_queue_name(number) else { return };
        let mut place = self.places.place(&name.0, name.1);
        if let Some(arrival) = place.arrival.take() {
            place.arrival = Some(arrival.with_incomplete(is_incomplete));
            self.places = self.places.with_place(&name, &place);
        }
    }

    /// The arrivals of the queues that have moved from this broker to their hosts.
    pub(crate) fn departures(&self) -> impl Iterator<Item = &QueueArrival> {
        let arrivals = self.places.moved().filter_map(|(_, place)| place.arrival.as_ref());
        arrivals.filter(|it| it.source == self.broker)
    }

    fn hosted_queue_name(&self, number: u32) -> Option<OriginalQueueId> {
        self.places.original_queue_id(&self.broker, u32::MAX, number)
    }

    /// Whether the queue with this local number rejects clients.
    #[cold]
    pub(crate) fn is_closed(&self, number: u32) -> bool {
        self.closed_queue_numbers.contains(&number)
    }

    pub(crate) fn closed_queues(&self) -> impl Iterator<Item = u32> {
        self.closed_queue_numbers.iter().copied()
    }

    /// The move of the queue with this number.
    pub(crate) fn move_by_queue(&self, number: u32) -> Option<&QueueMove> {
        self.list.iter().find(|it| it.local_queue_number == number).map(Arc::as_ref)
    }

    pub(crate) fn move_by_id(&self, id: u64) -> Option<&QueueMove> {
        self.list.iter().find(|it| it.id == id).map(Arc::as_ref)
    }

    /// The name of a queue that is here, or whose move has not ended.
    pub(crate) fn queue_name(&self, number: u32) -> Option<OriginalQueueId> {
        self.hosted_queue_name(number).or_else(|| Some(self.move_by_queue(number)?.name.clone()))
    }

    /// The stage of a queue that was handed over to another broker. `None`: it stays, or is
    /// incoming.
    pub(crate) fn outgoing_stage(&self, number: u32) -> Option<Stage> {
        let stage = || self.move_by_queue(number).map_or(Stage::Done, |it| it.stage);
        self.is_closed(number).then(stage).filter(|it| (Stage::Given..=Stage::Done).contains(it))
    }

    /// The queues whose outgoing move has reached this stage since `before`.
    pub(crate) fn queues_reaching(
        &self,
        stage: Stage,
        before: Option<&TopicMoves>,
    ) -> BTreeSet<u32> {
        let has_reached = |moves: &TopicMoves, number| moves.outgoing_stage(number) >= Some(stage);
        self.closed_queues()
            .filter(|n| has_reached(self, *n) && !before.is_some_and(|it| has_reached(it, *n)))
            .collect()
    }

    /// Whether another broker delivers this delayed message.
    pub(crate) fn has_handed_over_timer(&self, number: u32, due_ms: i64) -> bool {
        match self.outgoing_stage(number) {
            None | Some(Stage::Given) => false,
            Some(Stage::Waiting) => {
                self.move_by_queue(number).is_some_and(|it| due_ms > it.cutoff_ms)
            }
            Some(_) => true,
        }
    }

    /// Cancels an undecided move. The queue stays, under a generation by which the target knows
    /// that it may discard its copy.
    pub(crate) fn cancel(&mut self, entry: &QueueMove) {
        self.list.retain(|it| it.id != entry.id);
        if !self.places.is_empty() {
            let generation = entry.generation.saturating_add(1);
            let host = Arc::clone(&self.broker);
            let number = entry.local_queue_number;
            let arrival = self.arrival_of(number);
            let place = QueuePlace { generation, host, number_on_host: number, arrival };
            self.places = self.places.with_place(&entry.name, &place);
        }
    }

    /// The incoming moves, to be reported to their source brokers; `None`: there are none.
    pub(crate) fn incoming(&self) -> Option<TopicMoves> {
        let copies = self.list.iter().filter(|it| it.stage == Stage::Incoming);
        let list: Vec<_> =
            copies.map(|it| Arc::new(QueueMove { id: 0, ..QueueMove::clone(it) })).collect();
        (!list.is_empty()).then(|| TopicMoves { list, ..TopicMoves::new(&self.broker) })
    }

    /// Cancels the moves of this broker's queues that only their target knows, as after a restore.
    /// Returns whether there were any.
    pub(crate) fn cancel_orphaned(&mut self, incoming: &[Arc<QueueMove>]) -> bool {
        let before = self.places.clone();
        for copy in incoming {
            let QueuePlace { generation, host, number_on_host: number, .. } =
                self.places.place(&copy.name.0, copy.name.1);
            let is_here =
                host == self.broker && self.hosted_queue_name(number).as_ref() == Some(&copy.name);
            if is_here && generation < copy.generation && self.move_by_queue(number).is_none() {
                self.cancel(&QueueMove { local_queue_number: number, ..QueueMove::clone(copy) });
            }
        }
        self.places != before
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut fbb = FlatBufferBuilder::new();
        let moves: Vec<_> = self.list.iter().map(|it| it.write(&mut fbb)).collect();
        let awaited: Vec<_> = self.awaited.values().map(|it| it.write(&mut fbb)).collect();
        let mut arrived = Vec::new();
        for (number, arrival) in &self.arrived_by {
            if arrival.is_unfinished {
                arrived.push(wire::ArrivedMove::new(UNFINISHED_MOVE_ID, *number));
            }
            arrived.push(wire::ArrivedMove::new(arrival.id, *number));
        }
        let args = wire::TopicMovesArgs {
            arrived: (!arrived.is_empty()).then(|| fbb.create_vector(&arrived)),
            awaited: (!awaited.is_empty()).then(|| fbb.create_vector(&awaited)),
            broker: Some(fbb.create_string(&self.broker)),
            places: self.places.write(&mut fbb),
            next_number: self.next_local_queue_number,
            moves: Some(fbb.create_vector(&moves)),
        };
        let table = wire::TopicMoves::create(&mut fbb, &args);
        fbb.finish_minimal(table);
        fbb.finished_data().to_vec()
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<TopicMoves> {
        let table = read_large_table::<wire::TopicMoves<'_>>(bytes).ok()?;
        let list = table.moves()?.iter().map(|it| QueueMove::read(&it).map(Arc::new));
        let mut arrived_by = BTreeMap::new();
        let mut unfinished_number = None;
        for row in table.arrived().into_iter().flatten() {
            if row.id() == UNFINISHED_MOVE_ID {
                unfinished_number = Some(row.number());
            } else {
                let is_unfinished = unfinished_number == Some(row.number());
                arrived_by.insert(row.number(), ArrivedMove { id: row.id(), is_unfinished });
            }
        }
        let awaited = table.awaited().into_iter().flatten();
        let awaited = awaited.map(|it| Some((it.number(), QueueMove::read(&it)?)));
        let read = TopicMoves {
            places: QueuePlaces::read(table.places()).ok()?,
            next_local_queue_number: table.next_number().min(QUEUES_PER_TOPIC_MAX),
            list: list.collect::<Option<_>>()?,
            arrived_by,
            awaited: awaited.collect::<Option<_>>()?,
            ..TopicMoves::new(table.broker())
        };
        Some(read.normalize())
    }
}
