//! The time from which a group consumes a topic, as synced between the brokers of a cluster.
//!
//! Invariant: the starts of one group in one topic are totally ordered, so brokers agree on one in
//! whatever order they receive them.
//!
//! Starts are not entries of the group's definition, which is logged whole and is limited in size: a
//! group may consume 10 000 topics.

use crate::reader::ByteReader;
use ringmq_schema::admin;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use std::cmp::Reverse;
use std::sync::Arc;

/// The time from which a consumer group consumes a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStartTime {
    /// The group's id on this broker.
    pub(crate) group: u32,
    pub(crate) group_name: String,
    /// The topic by name, because this broker may get the topic only later.
    pub(crate) topic: String,
    /// Grows each time the group's offsets in the topic are deleted.
    pub(crate) offset_deletion_epoch: u64,
    /// Wall clock time; 0: from the first message. `None`: the group does not consume the topic.
    pub(crate) consume_from_ms: Option<i64>,
    /// The topic's id if this change deletes the group's offsets on this broker, otherwise 0.
    pub(crate) offsets_cleared_topic: u32,
    /// The user who deletes the offsets, for each shard's log line. It is not stored.
    pub(crate) cleared_by: Option<Arc<str>>,
}

impl GroupStartTime {
    /// An earlier start wins, because it skips nothing that a later one delivers.
    pub(crate) fn supersedes(&self, other: &GroupStartTime) -> bool {
        (self.offset_deletion_epoch, self.consume_from_ms.map(Reverse))
            > (other.offset_deletion_epoch, other.consume_from_ms.map(Reverse))
    }

    /// Encodes this start as the FlatBuffers table that other brokers receive.
    pub(crate) fn write_table(
        &self,
        fbb: &mut FlatBufferBuilder<'static>,
    ) -> WIPOffset<admin::GroupStart<'static>> {
        let group = Some(fbb.create_string(&self.group_name));
        let topic = Some(fbb.create_string(&self.topic));
        let args = admin::GroupStartArgs {
            group,
            topic,
            epoch: self.offset_deletion_epoch,
            at_ms: self.consume_from_ms,
        };
        admin::GroupStart::create(fbb, &args)
    }

    /// Encodes the log record: `u32 group, u32 cleared topic, u64 epoch, i64 time or -1, u32
    /// bytes`, the group's name, the topic.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.group.to_le_bytes());
        out.extend_from_slice(&self.offsets_cleared_topic.to_le_bytes());
        out.extend_from_slice(&self.offset_deletion_epoch.to_le_bytes());
        out.extend_from_slice(&self.consume_from_ms.unwrap_or(-1).to_le_bytes());
        out.extend_from_slice(&(self.group_name.len() as u32).to_le_bytes());
        out.extend_from_slice(self.group_name.as_bytes());
        out.extend_from_slice(self.topic.as_bytes());
    }

    /// Decodes the part of the record after the group's id.
    pub(crate) fn decode(group: u32, reader: &mut ByteReader<'_>) -> Option<GroupStartTime> {
        let cleared_topic = reader.u32()?;
        let epoch = reader.u64()?;
        let at_ms = i64::try_from(reader.u64()?).ok();
        let name_bytes = reader.u32()? as usize;
        let group_name = str::from_utf8(reader.take(name_bytes)?).ok()?.to_owned();
        let topic = str::from_utf8(reader.0).ok()?.to_owned();
        Some(GroupStartTime {
            group,
            group_name,
            topic,
            offset_deletion_epoch: epoch,
            consume_from_ms: at_ms,
            offsets_cleared_topic: cleared_topic,
            cleared_by: None,
        })
    }
}
