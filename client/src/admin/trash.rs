//! The trash of the brokers: what a move or another broker's deletion has removed there.

use super::Admin;
use crate::boxed::BoxFuture;
use crate::connection::RequestHeader;
use crate::error::Result;
use crate::types::{BrokerStatus, from_unix_ms};
use futures_util::future::try_join_all;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::retry as wire;
use std::time::SystemTime;

const LIST: &str = "list the trash";
const EMPTY: &str = "empty the trash";

/// What is left of removed topics and groups on one broker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Trash {
    /// One entry for each shard, name and reason.
    pub entries: Vec<TrashEntry>,
    /// Topics that were deleted while the broker was offline, and still exist there because they
    /// were used afterwards. At most 100.
    pub surviving_topics: Vec<String>,
}

/// Messages or committed offsets that consumers cannot read, and `ringmq log trash` can export.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrashEntry {
    /// Name of the broker.
    pub broker: String,
    /// The shard that holds the entry.
    pub shard: u16,
    /// Name of the topic or group.
    pub name: String,
    /// True for a consumer group.
    pub is_group: bool,
    /// `moved`, `deleted`, or `conflict` for messages that may exist nowhere else. An entry with
    /// `lost` only reports messages that the broker is missing.
    pub reason: String,
    /// Number of messages, with delayed and half ones.
    pub messages: u64,
    /// Number of committed offsets.
    pub offsets: u64,
    /// When the first of these messages or offsets were removed.
    pub trashed_at: SystemTime,
    /// When the first of these messages or offsets are freed, unless the disk fills up earlier;
    /// `None`: never.
    pub expires_at: Option<SystemTime>,
    /// False while a full disk keeps the entry out of the log: it cannot be exported, and a restart frees it.
    pub is_durable: bool,
}

impl Admin {
    /// Returns the trash of a master, or only its entries with one name.
    pub async fn trash(&self, broker: &BrokerStatus, name: Option<&str>) -> Result<Trash> {
        let shards =
            (0..broker.shards).map(|shard| self.list_shard_trash(&broker.broker, shard, name));
        let mut all = Trash::default();
        for shard in try_join_all(shards).await.map_err(|error| error.on(&*broker.broker))? {
            all.entries.extend(shard.entries);
            all.surviving_topics.extend(shard.surviving_topics);
        }
        Ok(all)
    }

    /// Frees all that the entry's shard has of its topic or group in the trash, whatever the
    /// reason. Returns the number of messages.
    pub async fn empty_trash(&self, entry: &TrashEntry) -> Result<u64> {
        let request = RequestHeader::new(Opcode::EmptyTrash, EMPTY).shard(entry.shard);
        let response = self.call_broker(&entry.broker, request, |fbb| {
            let name = Some(fbb.create_string(&entry.name));
            wire::EmptyTrash::create(fbb, &wire::EmptyTrashArgs { name, is_group: entry.is_group })
        });
        let response = response.await.map_err(|error| error.on(&*entry.broker))?;
        Ok(response.read::<wire::RemovedAnswer<'_>>(EMPTY)?.messages())
    }

    fn list_shard_trash<'a>(
        &'a self,
        broker: &'a str,
        shard: u16,
        name: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Trash>> {
        Box::pin(async move {
            let mut trash = Trash::default();
            loop {
                let skip = trash.entries.len();
                let request = RequestHeader::new(Opcode::ListTrash, LIST).shard(shard);
                let response = self.call_broker(broker, request, |fbb| {
                    let name = name.map(|name| fbb.create_string(name));
                    wire::ListTrash::create(fbb, &wire::ListTrashArgs { name, skip: skip as u32 })
                });
                let response = response.await?;
                let page = response.read::<wire::ListTrashAnswer<'_>>(LIST)?;
                let entries = page.entries().into_iter().flatten();
                trash.entries.extend(entries.map(|entry| read_entry(broker, shard, &entry)));
                trash
                    .surviving_topics
                    .extend(page.survivors().into_iter().flatten().map(str::to_owned));
                if !page.more() || trash.entries.len() == skip {
                    break;
                }
            }
            merge_entries(&mut trash.entries);
            Ok(trash)
        })
    }
}

fn read_entry(broker: &str, shard: u16, entry: &wire::TrashEntry<'_>) -> TrashEntry {
    TrashEntry {
        broker: broker.to_owned(),
        shard,
        name: entry.name().to_owned(),
        is_group: entry.is_group(),
        reason: entry.reason().to_owned(),
        messages: entry.messages(),
        offsets: entry.offsets(),
        trashed_at: from_unix_ms(entry.trashed_ms()),
        expires_at: Some(entry.expires_ms()).filter(|ms| *ms < i64::MAX).map(from_unix_ms),
        is_durable: entry.is_logged(),
    }
}

/// Merges entries with the same name and reason. A shard has an entry for each queue that has
/// moved, and splits large ones.
fn merge_entries(entries: &mut Vec<TrashEntry>) {
    let key = |entry: &TrashEntry| (entry.name.clone(), entry.is_group, entry.reason.clone());
    entries.sort_by_cached_key(|entry| (key(entry), entry.trashed_at));
    entries.dedup_by(|later, first| {
        let is_same = key(later) == key(first);
        if is_same {
            first.messages = first.messages.saturating_add(later.messages);
            first.offsets = first.offsets.saturating_add(later.offsets);
            first.expires_at = first.expires_at.into_iter().chain(later.expires_at).min();
            first.is_durable &= later.is_durable;
        }
        is_same
    });
}
