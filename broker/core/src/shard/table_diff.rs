//! Compares the tables of two shards that were opened from the same log, for tests.

use crate::log::Log;
use crate::peer::QueueId;
use crate::queue::{Queue, QueueTable};
use crate::shard::Shard;
use crate::state::ShardState;
use std::fmt::Debug;

/// One line for each entry of a table, whatever slot it has and however it got there.
#[derive(Default)]
struct TableDump(Vec<String>);

impl Shard {
    /// Describes the first entry in which the tables of two shards that have just been opened
    /// differ. It examines every entry, so it is for tests.
    pub fn describe_table_difference(&self, other: &Shard) -> Option<String> {
        let [own, other] = [self, other].map(|shard| {
            let mut dump = TableDump::default();
            dump.add_log(&shard.cx.log);
            dump.add_queues(&shard.cx.state.queues);
            dump.add_registry(&shard.cx.state);
            dump.add_consumers(&shard.cx.state);
            dump.add_messages(&shard.cx.state);
            dump.0
        });
        let at = (0..own.len().max(other.len())).find(|at| own.get(*at) != other.get(*at))?;
        Some(format!("{:?} instead of {:?}", own.get(at), other.get(at)))
    }
}

impl TableDump {
    fn add<T: Debug>(&mut self, table: &str, entries: impl IntoIterator<Item = T>) {
        self.0.extend(entries.into_iter().map(|entry| format!("{table} {entry:?}")));
    }

    fn add_log(&mut self, log: &Log) {
        self.add("epoch and end", [(log.epoch(), log.appended())]);
        for segment in log.segments_below(u64::MAX) {
            self.add("segment", [segment]);
            let Some(rows) = log.index_rows_in_memory(segment.base) else { continue };
            self.add("record", rows.log_order.iter().map(|row| (row.place_in_segment, row.bytes)));
            self.add("id", rows.id_hashes.iter());
            self.add("key", rows.key_hashes.iter());
            self.add("timer", &rows.timers);
        }
    }

    fn add_queues(&mut self, table: &QueueTable) {
        let slots = (0..table.slot_count()).filter(|slot| table.is_live(*slot));
        let mut queues: Vec<&Queue> = slots.map(|slot| table.at(slot)).collect();
        queues.retain(|queue| queue.next > 0);
        queues.sort_by_key(|queue| queue.id);
        for queue in queues {
            self.add("queue", [(queue.id, queue.min_offset, queue.next, queue.jumps())]);
            let indexed = queue.indexed_ranges.iter();
            self.add("indexed", indexed.filter(|range| range.end() > queue.min_offset));
            for chunk in &queue.memory_chunks {
                let entries = (chunk.first_offset..).zip(chunk.entries()).map(|(offset, it)| {
                    let location = (chunk.segment, it.place_in_segment, it.log_order_row);
                    (queue.id, offset, location, it.bytes, it.tag_hash)
                });
                self.add("message", entries);
            }
        }
    }

    fn add_registry(&mut self, state: &ShardState) {
        let registry = &state.registry;
        self.add("registry", [registry.snapshot_header()]);
        self.add("topic", registry.topics());
        self.add("group", registry.groups());
        self.add("settings", registry.drain_and_settings_changes());
        self.add("tombstone", registry.tombstones().changes_since(0));
        self.add("user", registry.accounts().changes_since(0));
        self.add("function", registry.functions().changes());
        self.add("group start", registry.group_starts().changes_since(0));
    }

    fn add_consumers(&mut self, state: &ShardState) {
        self.add("offset", state.offsets.iter_after(None));
        self.add("start offset", state.start_offsets.offsets_after(None));
        self.add("start time", state.start_offsets.start_times_after(None));
        self.add("filters", state.pops.filters.differing(..));
        for (group, queue, popped) in state.pops.iter_from((0, QueueId { topic: 0, queue: 0 })) {
            self.add("popped", [(group, queue, popped.next_offset())]);
            self.add("in flight", popped.iter_after(None));
        }
    }

    fn add_messages(&mut self, state: &ShardState) {
        let marks = &state.timer_marks;
        self.add("fired", [marks.last_fired()]);
        self.add("relocated", marks.relocated());
        self.add("straggler", marks.stragglers(None).filter(|(key, _)| !marks.is_recalled(*key)));
        self.add("recalled", marks.recalled(Some(marks.last_fired())));
        self.add("delayed", state.delayed.iter_from(QueueId { topic: 0, queue: 0 }));
        self.add("half message", state.transactions.open_after(None));
        self.add("resolved", state.transactions.resolved_after(None));
        self.add("producer", state.sequences.iter_after(None));
        self.add("compacted", state.compacted.iter_after((0, 0), u64::MAX));
        self.add("removal", state.removals.iter_after(None));
        self.add("hole", state.holes.iter());
        self.add("trash", state.trash.iter_after(None));
        self.add("retention", [&state.segment_topics]);
        self.add("loss", state.last_loss);
    }
}
