//! Bugs that the histories must reveal. They are planted between the shards and their runtime or network.

use super::super::broker::parse_frame;
use super::control_plane::SimControlPlane;
use super::node::{BrokerHost, DELETION_GRACE_MS};
use super::observer::topic_fields;
use super::traffic::empty_trash_request;
use ringmq_core::interface::MetadataSyncStatus;
use ringmq_core::peer::TopicSettings;
use ringmq_operators::{FieldValues, HistoryTopic, ObjectField};
use ringmq_schema::admin::{Definition, Definitions};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::frame::read_large_table;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeMap;
use std::rc::Rc;

/// A planted bug in how brokers share their metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetadataBug {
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

/// The planted bug of a run, and its state.
#[derive(Default)]
pub(super) struct MetadataBugInjector {
    bug: Option<MetadataBug>,
    /// The times of the last send and the last alter.
    pub(super) last_send_ms: i64,
    last_alter_ms: i64,
    restamp_ms_by_tombstone: BTreeMap<u64, i64>,
}

pub(super) fn deletion_grace_ms(bug: Option<MetadataBug>) -> u64 {
    DELETION_GRACE_MS * if bug == Some(MetadataBug::PinNeverFreed) { 1_000 } else { 1 }
}

pub(super) fn metadata_sync_status_with_bug(
    bug: Option<MetadataBug>,
    server: &SimControlPlane,
    now_us: u64,
) -> MetadataSyncStatus {
    let peers = server.peers();
    let status = peers.catch_up_status(now_us);
    let is_early = match bug {
        Some(MetadataBug::UngatedRetention) => true,
        Some(MetadataBug::OnePeerSuffices) => {
            peers.unsynced_peers(now_us).len() < peers.names().len()
        }
        Some(MetadataBug::OneRoundSuffices) => peers.names().is_subset(&server.contacted_brokers),
        _ => false,
    };
    if is_early && !status.is_starting {
        MetadataSyncStatus { caught_up_for_us: u64::MAX, ..status }
    } else {
        status
    }
}

pub(super) fn plant_trash_loss_on_restart(bug: Option<MetadataBug>, node: &mut BrokerHost) {
    for topic in
        HistoryTopic::ALL.into_iter().filter(|_| bug == Some(MetadataBug::PinLostAtRestart))
    {
        for shard in 0..node.shard_count() {
            node.handle_request(shard, empty_trash_request(topic, shard), Rc::default());
        }
    }
}

impl MetadataBugInjector {
    pub(super) fn new(bug: Option<MetadataBug>) -> MetadataBugInjector {
        MetadataBugInjector { bug, ..MetadataBugInjector::default() }
    }

    /// The fields that a create writes as an alter does.
    pub(super) fn fields_overwritten_by_create(&self, fields: &FieldValues) -> Option<FieldValues> {
        (self.bug == Some(MetadataBug::StrongCreate)).then(|| fields.clone())
    }

    /// The fields that an alter writes. Of two values, the first applies.
    pub(super) fn fields_to_alter(
        &mut self,
        named: &FieldValues,
        topic: &TopicSettings,
        now_ms: i64,
    ) -> FieldValues {
        self.last_alter_ms = now_ms;
        let mut fields = named.clone();
        let present = topic_fields(topic);
        match self.bug {
            Some(MetadataBug::WholeObjectMerge) => {
                fields.extend(present.into_iter().filter(|it| it.0 != ObjectField::Queues));
            }
            Some(MetadataBug::PlainDiff) => fields.retain(|it| !present.contains(it)),
            _ => {}
        }
        fields
    }

    /// Applies the planted bug to a `TakeDefinitions` request.
    pub(super) fn rewrite_request(&mut self, request: &mut Vec<u8>, now_ms: i64) {
        let frame = parse_frame(request).expect("requests are whole");
        if self.bug.is_none() || frame.header.opcode() != Some(Opcode::TakeDefinitions) {
            return;
        }
        let page = read_large_table::<Definitions<'_>>(frame.table).expect("it is valid");
        let mut table = frame.table.to_vec();
        for definition in page.definitions().into_iter().flatten() {
            self.patch_definition(&definition, &mut table, now_ms);
        }
        request.clear();
        FrameBuilder::forward_request(request, Opcode::TakeDefinitions, 1, &table);
    }

    /// Changes a definition in a copy of its table.
    fn patch_definition(&mut self, definition: &Definition<'_>, table: &mut [u8], now_ms: i64) {
        let tab = &definition._tab;
        let stamp = definition.changed();
        let until_ms = match (self.bug, definition.group_start()) {
            (Some(MetadataBug::StartNotSpread), Some(start)) => {
                // No topic has this name.
                table[start.topic().as_ptr().addr() - tab.buf().as_ptr().addr()] = b'x';
                return;
            }
            _ if definition.deleted_topic().is_none() => return,
            (Some(MetadataBug::TombstoneTakesNewerMessages), _) => self.last_send_ms,
            (Some(MetadataBug::TombstoneTakesNewerAlters), _)
                if self.last_send_ms < (stamp >> 16) as i64 =>
            {
                self.last_alter_ms
            }
            (Some(MetadataBug::RestampedTombstone), _) => {
                *self.restamp_ms_by_tombstone.entry(definition.life()).or_insert(now_ms)
            }
            _ => return,
        };
        let at = tab.loc() + usize::from(tab.vtable().get(Definition::VT_CHANGED));
        let later = (until_ms as u64 + 1) << 16 | stamp & 0xffff;
        table[at..at + 8].copy_from_slice(&stamp.max(later).to_le_bytes());
    }
}
