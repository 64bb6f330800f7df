//! Finds the trash of a shard in its log, and the records that belong to it.

use crate::discard::{ObjectId, Reason};
use crate::state::deleted::skips_trash;
use crate::state::records::{read_timer, read_transaction_end};
use crate::state::snapshot::{self, Item};
use crate::state::trash::{TrashEntry, TrashKey};
use ringmq_schema::record::{FLAG_DELAYED, FLAG_MOVED, FLAG_TRANSACTION, Kind, RecordRef};
use std::collections::{BTreeMap, BTreeSet};

/// Takes all records of a log, in order.
#[derive(Debug, Default)]
pub struct TrashScan {
    entries: BTreeMap<TrashKey, TrashEntry>,
    /// The entries that were written since the last snapshot began.
    confirmed: BTreeSet<TrashKey>,
    /// Positions of delayed and half messages that have not ended, by the position that names them.
    pending: BTreeMap<u64, u64>,
}

impl TrashScan {
    /// Takes the next record.
    pub fn take(&mut self, record: &RecordRef<'_>) {
        let header = record.header;
        let flags = header.flags.get();
        let ended = match Kind::from_code(header.prefix.kind) {
            Some(Kind::Snapshot) => {
                // A slice that does not parse is ignored here. Recovery refuses it.
                let _ = snapshot::read(record.payload, |item| self.take_item(item));
                None
            }
            Some(kind @ (Kind::Timer | Kind::Half)) => {
                self.pending.insert(name_of(record), header.position.get());
                let committed = (flags & FLAG_TRANSACTION != 0).then(|| header.producer_id.get());
                committed.or(header.offset.get().checked_sub(1)).filter(|_| kind == Kind::Timer)
            }
            Some(Kind::TimerEnd) => read_timer(record.payload).map(|(key, _)| key.position),
            Some(Kind::TransactionEnd) => read_transaction_end(record.payload)
                .and_then(|(first, is_given_up)| (!is_given_up).then_some(first)),
            Some(Kind::Message) if flags & FLAG_MOVED == 0 => {
                (flags & (FLAG_DELAYED | FLAG_TRANSACTION) != 0).then(|| header.producer_id.get())
            }
            _ => None,
        };
        if let Some(position) = ended {
            self.pending.remove(&position);
        }
    }

    fn take_item(&mut self, item: Item) {
        match item {
            Item::Begin { .. } => self.confirmed.clear(),
            // The record that freed an entry may lie in a hole.
            Item::End { .. } => self.entries.retain(|key, _| self.confirmed.contains(key)),
            Item::Trashed(entry) => {
                self.confirmed.insert(entry.key);
                self.entries.insert(entry.key, entry);
            }
            Item::Freed(key) => _ = self.entries.remove(&key),
            _ => {}
        }
    }

    /// The trash at the end of the log.
    pub fn entries(&self) -> impl Iterator<Item = &TrashEntry> {
        self.entries.values()
    }

    /// Whether a record is one of the messages of an entry.
    pub fn is_in(&self, entry: &TrashEntry, record: &RecordRef<'_>) -> bool {
        let header = record.header;
        if entry.what.object != ObjectId::Topic(header.topic.get()) {
            return false;
        }
        let queue = entry.what.queues.iter().find(|it| it.queue == header.queue.get());
        let offset = header.offset.get();
        // The queue accepted messages until the conflict was durable. A topic that survives a deletion
        // without a trash still has its later ones.
        let is_open = entry.what.reason == Reason::Conflict && !skips_trash(entry.key.event);
        queue.is_some_and(|queue| match Kind::from_code(header.prefix.kind) {
            Some(Kind::Message) if is_open => offset >= queue.offsets.start,
            Some(Kind::Message) => queue.offsets.contains(&offset),
            Some(Kind::Timer | Kind::Half) if queue.pending > 0 => {
                self.pending.get(&name_of(record)) == Some(&header.position.get())
            }
            _ => false,
        })
    }
}

/// A half message that is appended again keeps its first position as its name; a delayed one does not.
fn name_of(record: &RecordRef<'_>) -> u64 {
    let header = record.header;
    let first = header.offset.get().checked_sub(1);
    first.filter(|_| header.prefix.kind == Kind::Half as u8).unwrap_or(header.position.get())
}
