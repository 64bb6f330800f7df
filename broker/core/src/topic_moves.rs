//! What one broker knows about the moves of a topic. It is part of the topic's settings, so each step
//! of a move is a change of the registry: durable on all shards, replicated and in snapshots.
//!
//! Invariants:
//! - a number is open only while the places give it a name and no move has frozen it. So a target
//!   opens a queue only when it learns that the source has given it, and never on a timeout;
//! - numbers only rise, so nothing that is stored under one is ever taken for another queue's.

use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::read_large_table;
use ringmq_schema::limits::QUEUES_PER_TOPIC_MAX;
use ringmq_schema::moves::{self as wire, MoveTerms, Stage};
use ringmq_schema::places::{Place, Places, QueueName};
use std::collections::BTreeSet;
use std::sync::Arc;

/// One queue on its way from or to this broker. `Move` in `moves.fbs` explains the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Move {
    pub id: u64,
    pub name: QueueName,
    pub generation: u32,
    pub number: u32,
    pub peer: Arc<str>,
    pub stage: Stage,
    pub round: u32,
    pub end: u64,
    pub cutoff_ms: i64,
    pub bytes: u64,
    pub terms: Option<MoveTerms>,
}

/// The places of a topic's queues, and the moves in which this broker takes part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicMoves {
    pub(crate) broker: Arc<str>,
    pub(crate) places: Places,
    /// The number that the next incoming queue gets.
    pub(crate) next_number: u32,
    pub(crate) list: Vec<Arc<Move>>,
    /// Follows from the other fields.
    closed: BTreeSet<u32>,
}

impl Move {
    /// Whether it leads away from this broker and can still be cancelled.
    pub fn is_undecided(&self) -> bool {
        self.stage < Stage::Given
    }

    /// Whether it leads away from this broker and has steps left.
    pub fn is_outgoing(&self) -> bool {
        self.stage < Stage::Done
    }

    pub(crate) fn read(table: &wire::Move<'_>) -> Option<Move> {
        let is_valid = table.stage().variant_name().is_some()
            && table.queue().max(table.number()) < QUEUES_PER_TOPIC_MAX;
        is_valid.then(|| Move {
            id: table.id(),
            name: (table.broker().into(), table.queue()),
            generation: table.generation(),
            number: table.number(),
            peer: table.peer().into(),
            stage: table.stage(),
            round: table.round(),
            end: table.end(),
            cutoff_ms: table.cutoff_ms(),
            bytes: table.bytes(),
            terms: table.terms().copied(),
        })
    }

    pub(crate) fn write<'a>(&self, fbb: &mut FlatBufferBuilder<'a>) -> WIPOffset<wire::Move<'a>> {
        let args = wire::MoveArgs {
            id: self.id,
            broker: Some(fbb.create_string(&self.name.0)),
            queue: self.name.1,
            generation: self.generation,
            number: self.number,
            peer: Some(fbb.create_string(&self.peer)),
            stage: self.stage,
            round: self.round,
            end: self.end,
            cutoff_ms: self.cutoff_ms,
            bytes: self.bytes,
            terms: self.terms.as_ref(),
        };
        wire::Move::create(fbb, &args)
    }
}

impl TopicMoves {
    pub(crate) fn new(broker: &str) -> TopicMoves {
        let (places, list, closed) = Default::default();
        TopicMoves { broker: broker.into(), places, next_number: 0, list, closed }
    }

    /// Drops the moves that the places have decided, and finds the closed numbers.
    pub(crate) fn settled(mut self) -> TopicMoves {
        let (broker, places) = (&self.broker, &self.places);
        self.list.retain(|it| {
            let is_open = it.is_undecided() || it.stage == Stage::Incoming;
            !is_open || places.place(&it.name.0, it.name.1).generation < it.generation
        });
        let hosted = places.hosted(broker, 0).last().map_or(0, |(number, _)| number + 1);
        self.next_number = self.next_number.max(hosted).max(places.own(broker).unwrap_or(0));
        let nameless = (0..self.next_number).filter(|number| self.hosted(*number).is_none());
        let frozen = self.list.iter().filter(|it| it.stage >= Stage::Frozen).map(|it| it.number);
        self.closed = nameless.chain(frozen).collect();
        self
    }

    fn hosted(&self, number: u32) -> Option<QueueName> {
        self.places.name(&self.broker, u32::MAX, number)
    }

    /// Whether clients are refused at this number.
    #[cold]
    pub(crate) fn is_closed(&self, number: u32) -> bool {
        self.closed.contains(&number)
    }

    pub(crate) fn closed(&self) -> impl Iterator<Item = u32> {
        self.closed.iter().copied()
    }

    /// The move of the queue with this number.
    pub(crate) fn at(&self, number: u32) -> Option<&Move> {
        self.list.iter().find(|it| it.number == number).map(Arc::as_ref)
    }

    pub(crate) fn with_id(&self, id: u64) -> Option<&Move> {
        self.list.iter().find(|it| it.id == id).map(Arc::as_ref)
    }

    /// The name of a queue that is here, or whose move has not ended.
    pub(crate) fn name(&self, number: u32) -> Option<QueueName> {
        self.hosted(number).or_else(|| Some(self.at(number)?.name.clone()))
    }

    /// How far the queue with this number has left. `None`: it stays, or is arriving.
    pub(crate) fn departure(&self, number: u32) -> Option<Stage> {
        let stage = || self.at(number).map_or(Stage::Done, |it| it.stage);
        self.is_closed(number).then(stage).filter(|it| (Stage::Given..=Stage::Done).contains(it))
    }

    /// The numbers whose departure has reached this stage since `before`.
    pub(crate) fn reached(&self, stage: Stage, before: Option<&TopicMoves>) -> BTreeSet<u32> {
        let has = |moves: &TopicMoves, number| moves.departure(number) >= Some(stage);
        self.closed().filter(|n| has(self, *n) && !before.is_some_and(|it| has(it, *n))).collect()
    }

    /// Whether another broker delivers this delayed message.
    pub(crate) fn has_handed_over(&self, number: u32, due_ms: i64) -> bool {
        match self.departure(number) {
            None | Some(Stage::Given) => false,
            Some(Stage::Waiting) => self.at(number).is_some_and(|it| due_ms > it.cutoff_ms),
            Some(_) => true,
        }
    }

    /// Ends a move that is undecided. The queue stays, under a generation by which the target knows
    /// that it may discard its copy.
    pub(crate) fn cancel(&mut self, entry: &Move) {
        self.list.retain(|it| it.id != entry.id);
        if !self.places.is_empty() {
            let (generation, host) = (entry.generation.saturating_add(1), Arc::clone(&self.broker));
            let place = Place { generation, host, number: entry.number };
            self.places = self.places.with_place(&entry.name, &place);
        }
    }

    /// What the sources must know of the copies here, if there are any.
    pub(crate) fn incoming(&self) -> Option<TopicMoves> {
        let copies = self.list.iter().filter(|it| it.stage == Stage::Incoming);
        let list: Vec<_> = copies.map(|it| Arc::new(Move { id: 0, ..Move::clone(it) })).collect();
        (!list.is_empty()).then(|| TopicMoves { list, ..TopicMoves::new(&self.broker) })
    }

    /// Cancels the moves of this broker's queues that only their target knows, as after a restore.
    /// Returns whether there were any.
    pub(crate) fn cancel_forgotten(&mut self, incoming: &[Arc<Move>]) -> bool {
        let before = self.places.clone();
        for copy in incoming {
            let Place { generation, host, number } = self.places.place(&copy.name.0, copy.name.1);
            let is_here = host == self.broker && self.hosted(number).as_ref() == Some(&copy.name);
            if is_here && generation < copy.generation && self.at(number).is_none() {
                self.cancel(&Move { number, ..Move::clone(copy) });
            }
        }
        self.places != before
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut fbb = FlatBufferBuilder::new();
        let moves: Vec<_> = self.list.iter().map(|it| it.write(&mut fbb)).collect();
        let args = wire::TopicMovesArgs {
            broker: Some(fbb.create_string(&self.broker)),
            places: self.places.write(&mut fbb),
            next_number: self.next_number,
            moves: Some(fbb.create_vector(&moves)),
        };
        let table = wire::TopicMoves::create(&mut fbb, &args);
        fbb.finish_minimal(table);
        fbb.finished_data().to_vec()
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<TopicMoves> {
        let table = read_large_table::<wire::TopicMoves<'_>>(bytes).ok()?;
        let list = table.moves()?.iter().map(|it| Move::read(&it).map(Arc::new));
        let read = TopicMoves {
            places: Places::read(table.places()).ok()?,
            next_number: table.next_number().min(QUEUES_PER_TOPIC_MAX),
            list: list.collect::<Option<_>>()?,
            ..TopicMoves::new(table.broker())
        };
        Some(read.settled())
    }
}
