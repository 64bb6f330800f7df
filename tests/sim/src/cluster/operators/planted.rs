//! Bugs that the histories must reveal. They are planted between the shards and their runtime or network.

use super::super::broker::whole;
use super::node::{DELETION_GRACE_MS, Node};
use super::observer::fields_of;
use super::server::Server;
use super::traffic::empty_trash_request;
use ringmq_core::peer::TopicSettings;
use ringmq_core::seam::CatchUp;
use ringmq_operators::{Field, Fields, Topic};
use ringmq_schema::admin::{Definition, Definitions};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::frame::read_large_table;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeMap;
use std::rc::Rc;

/// A mistake in how brokers share their metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// An alter replaces the fields that it does not name too.
    WholeObjectMerge,
    /// An alter drops a named value that the broker has already.
    PlainDiff,
    /// The values of a create replace older ones.
    StrongCreate,
    /// A peer's tombstone deletes messages that were sent after the command.
    TombstoneTakesNewerMessages,
    /// A peer's tombstone undoes an alter that came after the command.
    TombstoneTakesNewerAlters,
    /// A tombstone gets the time at which a broker first passes it on.
    RestampedTombstone,
    /// Retention waits for no peer.
    UngatedRetention,
    /// A broker is caught up when it has read one of its peers.
    OnePeerSuffices,
    /// A broker is caught up when it has read each peer once.
    OneRoundSuffices,
    /// A restart empties the trash.
    PinLostAtRestart,
    /// The trash never expires.
    PinNeverFreed,
    /// Other brokers do not learn since when a group consumes a topic.
    StartNotSpread,
}

/// The bug of a run, and what it remembers.
#[derive(Default)]
pub(super) struct Planted {
    bug: Option<Bug>,
    /// The times of the last send and the last alter.
    pub(super) sent_ms: i64,
    altered_ms: i64,
    restamped: BTreeMap<u64, i64>,
}

pub(super) fn deletion_grace_ms(bug: Option<Bug>) -> u64 {
    DELETION_GRACE_MS * if bug == Some(Bug::PinNeverFreed) { 1_000 } else { 1 }
}

pub(super) fn catch_up(bug: Option<Bug>, server: &Server, now_us: u64) -> CatchUp {
    let peers = server.peers();
    let news = peers.catch_up(now_us);
    let is_early = match bug {
        Some(Bug::UngatedRetention) => true,
        Some(Bug::OnePeerSuffices) => peers.awaited(now_us).len() < peers.names().len(),
        Some(Bug::OneRoundSuffices) => peers.names().is_subset(&server.called),
        _ => false,
    };
    if is_early && !news.is_starting { CatchUp { lease_us: u64::MAX, ..news } } else { news }
}

pub(super) fn after_start(bug: Option<Bug>, node: &mut Node) {
    for topic in Topic::ALL.into_iter().filter(|_| bug == Some(Bug::PinLostAtRestart)) {
        for shard in 0..node.shard_count() {
            node.request(shard, empty_trash_request(topic, shard), Rc::default());
        }
    }
}

impl Planted {
    pub(super) fn new(bug: Option<Bug>) -> Planted {
        Planted { bug, ..Planted::default() }
    }

    /// The fields that a create writes as an alter does.
    pub(super) fn after_create(&self, fields: &Fields) -> Option<Fields> {
        (self.bug == Some(Bug::StrongCreate)).then(|| fields.clone())
    }

    /// The fields that an alter writes. Of two values, the first counts.
    pub(super) fn altered(&mut self, named: &Fields, topic: &TopicSettings, now_ms: i64) -> Fields {
        self.altered_ms = now_ms;
        let (mut fields, present) = (named.clone(), fields_of(topic));
        match self.bug {
            Some(Bug::WholeObjectMerge) => {
                fields.extend(present.into_iter().filter(|it| it.0 != Field::Queues));
            }
            Some(Bug::PlainDiff) => fields.retain(|it| !present.contains(it)),
            _ => {}
        }
        fields
    }

    /// Changes a request of an exchange.
    pub(super) fn rewrite(&mut self, request: &mut Vec<u8>, now_ms: i64) {
        let frame = whole(request).expect("requests are whole");
        if self.bug.is_none() || frame.header.opcode() != Some(Opcode::TakeDefinitions) {
            return;
        }
        let page = read_large_table::<Definitions<'_>>(frame.table).expect("it is valid");
        let mut table = frame.table.to_vec();
        for definition in page.definitions().into_iter().flatten() {
            self.patch(&definition, &mut table, now_ms);
        }
        request.clear();
        FrameBuilder::forward(request, Opcode::TakeDefinitions, 1, &table);
    }

    /// Changes a definition in a copy of its table.
    fn patch(&mut self, definition: &Definition<'_>, table: &mut [u8], now_ms: i64) {
        let (tab, stamp) = (&definition._tab, definition.changed());
        let until_ms = match (self.bug, definition.group_start()) {
            (Some(Bug::StartNotSpread), Some(start)) => {
                // No topic has this name.
                table[start.topic().as_ptr().addr() - tab.buf().as_ptr().addr()] = b'x';
                return;
            }
            _ if definition.deleted_topic().is_none() => return,
            (Some(Bug::TombstoneTakesNewerMessages), _) => self.sent_ms,
            (Some(Bug::TombstoneTakesNewerAlters), _) if self.sent_ms < (stamp >> 16) as i64 => {
                self.altered_ms
            }
            (Some(Bug::RestampedTombstone), _) => {
                *self.restamped.entry(definition.life()).or_insert(now_ms)
            }
            _ => return,
        };
        let at = tab.loc() + usize::from(tab.vtable().get(Definition::VT_CHANGED));
        let later = (until_ms as u64 + 1) << 16 | stamp & 0xffff;
        table[at..at + 8].copy_from_slice(&stamp.max(later).to_le_bytes());
    }
}
