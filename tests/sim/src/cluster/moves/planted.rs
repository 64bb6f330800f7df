//! Bugs that the simulation must detect. They are planted between the cores and their disks or
//! network.

use super::super::ShardAddress;
use super::super::broker::{encode_request, parse_frame};
use super::super::transport::PendingPeerCall;
use super::QueueMoveSimulation;
use crate::CheckResult;
use ringmq_core::LogBlock;
use ringmq_core::peer::{PeerMessage, TopicSizeOnShard};
use ringmq_schema::frame::read_table;
use ringmq_schema::moves::{self as wire, Stage};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::places::QueuePlace;
use ringmq_schema::record::{FLAG_MOVED, HEADER_BYTES, records};
use ringmq_schema::zerocopy::IntoBytes;
use std::rc::Rc;

/// A planted bug in queue moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveBug {
    /// Replay takes the positions in imported messages for those of its own log.
    ForeignPositions,
    /// A queue that returns opens under its first number, with what was stored there.
    NumberUsedAgain,
    /// A send with a stale route reaches another queue of the broker.
    StaleRouteAccepted,
    /// A target opens its copy of the queue when the source is silent.
    OpensOnTimeout,
    /// Each shard keeps an equal share of `retention_bytes`, whatever the others hold.
    EqualShardShares,
    /// The source relies on what the target reported before the queue was frozen.
    NoCheckBeforeGiven,
    /// The first message of one queue is acknowledged, and not stored.
    OneMessageDropped,
    /// A restored target opens a moved queue without asking its source for the messages.
    OpensWithoutRestore,
}

impl MoveBug {
    /// Every planted bug.
    pub const ALL: [MoveBug; 8] = [
        MoveBug::ForeignPositions,
        MoveBug::NumberUsedAgain,
        MoveBug::StaleRouteAccepted,
        MoveBug::OpensOnTimeout,
        MoveBug::EqualShardShares,
        MoveBug::NoCheckBeforeGiven,
        MoveBug::OneMessageDropped,
        MoveBug::OpensWithoutRestore,
    ];
}

/// Clears `FLAG_MOVED` in the imported messages of a write unit.
pub(super) fn clear_moved_flags(block: &mut Rc<LogBlock>) {
    let mut bytes = block.bytes().to_vec();
    for found in records(block.bytes()).flatten() {
        let mut header = *found.header;
        header.flags = (header.flags.get() & !FLAG_MOVED).into();
        header.update_checksum();
        bytes[found.byte_offset..found.byte_offset + HEADER_BYTES]
            .copy_from_slice(header.as_bytes());
    }
    *block = Rc::new(LogBlock::from(bytes));
}

/// Responds to a shard's sizes as if the other shard needed its whole share.
pub(super) fn fake_full_topic_sizes(message: &PeerMessage) -> Option<PeerMessage> {
    let PeerMessage::TopicSizes(sizes) = message else { return None };
    let full = sizes.iter().map(|size| TopicSizeOnShard { bytes: u64::MAX, ..*size });
    Some(PeerMessage::TopicSizes(full.collect()))
}

/// Asks for the trash of a topic that does not exist.
pub(super) fn hide_trash(call: &mut PendingPeerCall) {
    if parse_frame(&call.frame).is_ok_and(|it| it.header.opcode() == Some(Opcode::QueryTrashed)) {
        call.frame = encode_request(Opcode::QueryTrashed, call.shard, &[], |fbb| {
            let topic = Some(fbb.create_string("none"));
            wire::QueryTrashed::create(fbb, &wire::QueryTrashedArgs { topic, ..Default::default() })
        });
    }
}

impl QueueMoveSimulation {
    /// While a queue is frozen, its target repeats its earlier profile.
    pub(super) fn replay_stale_target_profile(
        &mut self,
        call: &PendingPeerCall,
        response: &mut Vec<u8>,
    ) -> CheckResult {
        if parse_frame(&call.frame)?.header.opcode() != Some(Opcode::QueryProfile) {
            return Ok(());
        }
        let topics = self.sets.iter().flat_map(|it| it.registered_topics.values());
        let is_switching = topics
            .flat_map(|it| it.settings.moves())
            .any(|it| it.stage == Stage::Frozen && *it.peer_broker == *call.to);
        let key = (self.set_index(&call.to), call.frame.clone());
        match self.stale_profile_responses.get(&key) {
            Some(earlier) if is_switching => response.clone_from(earlier),
            _ => _ = self.stale_profile_responses.insert(key, response.clone()),
        }
        Ok(())
    }

    pub(super) fn reuse_queue_number(&self, call: &mut PendingPeerCall) -> Option<()> {
        let frame = parse_frame(&call.frame)
            .ok()
            .filter(|it| it.header.opcode() == Some(Opcode::StepMove))?;
        let step = read_table::<wire::StepMove<'_>>(frame.table)
            .ok()
            .filter(|it| it.next() == Stage::Given)?;
        let mut moves =
            self.sets[self.set_index(&call.to)].registered_topics[step.topic()].settings.moves();
        let peer_number =
            moves.find(|it| it.id == step.id() && it.peer_broker == it.name.0)?.name.1;
        call.frame = encode_request(Opcode::StepMove, 0, &[], |fbb| {
            let id = step.id();
            let stage = step.stage();
            let round = step.round();
            let next = step.next();
            let end = step.end();
            let topic = Some(fbb.create_string(step.topic()));
            wire::StepMove::create(
                fbb,
                &wire::StepMoveArgs {
                    topic,
                    id,
                    stage,
                    round,
                    next,
                    end,
                    peer_number,
                    ..Default::default()
                },
            )
        });
        Some(())
    }

    /// Opens the copies whose source is offline.
    pub(super) fn open_orphaned_incoming_queues(&mut self, at: usize) -> CheckResult {
        for (name, topic) in self.sets[at].registered_topics.clone() {
            let is_orphaned = |it: &&ringmq_core::moves::QueueMove| {
                it.stage == Stage::Incoming
                    && !self.sets[self.set_index(&it.peer_broker)].is_online()
            };
            let Some(entry) = topic.settings.moves().find(is_orphaned) else { continue };
            let place = QueuePlace {
                arrival: None,
                generation: entry.generation,
                host: self.sets[at].name.clone(),
                number_on_host: entry.local_queue_number,
            };
            let places = topic.settings.places().with_place(&entry.name, &place);
            self.call(ShardAddress::home(at), Opcode::AcceptMove, &[], |fbb| {
                let broker = Some(fbb.create_string(&entry.name.0));
                let args = wire::MoveArgs {
                    broker,
                    peer: broker,
                    queue: entry.name.1,
                    stage: Stage::Given,
                    ..Default::default()
                };
                let topic = Some(fbb.create_string(&name));
                let entry = Some(wire::Move::create(fbb, &args));
                let args = wire::AcceptMoveArgs {
                    topic,
                    life: super::CREATION_STAMP,
                    places: places.write(fbb),
                    entry,
                    ..Default::default()
                };
                wire::AcceptMove::create(fbb, &args)
            })?;
        }
        Ok(())
    }
}
