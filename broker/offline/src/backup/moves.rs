//! Checks that the restore points of several brokers fit together.
//!
//! If a queue's source is restored to after a move and its target to before, neither has the queue's
//! messages. The source's log says when it moved, so the source's restore checks. The other way round,
//! the source still has them.

use std::collections::BTreeMap;

use ringmq_core::offline::{WalkEvent, handed_over_moves_in};

use super::reader::BackupReader;
use super::url::StoreUrl;
use crate::error::OfflineError;
use crate::report::{Reporter, format_utc};

/// The moves away from a broker that is being restored.
pub(super) struct RestoredMoves {
    /// By broker: up to when the point that `--with-backup` restores is complete.
    data_times_ms: BTreeMap<String, i64>,
    /// By target and move: the switch, and the last step after it, which forwards messages.
    steps_ms: BTreeMap<String, BTreeMap<u64, (i64, i64)>>,
}

impl RestoredMoves {
    /// Finds the point that the same `--at` restores from each of the other backups.
    pub(super) fn new(
        own: &BackupReader,
        other_backups: &[StoreUrl],
    ) -> Result<RestoredMoves, OfflineError> {
        let mut data_times_ms = BTreeMap::new();
        for url in other_backups {
            let BackupReader { store, point: name, .. } = &own.in_other_backup(url)?;
            let point = name.read(store).map_err(|error| error.into_failure(store))?;
            let time_ms = name.data_time_ms.unwrap_or(point.begun_ms) as i64;
            let earliest_ms = data_times_ms.entry(point.identity.broker).or_insert(time_ms);
            *earliest_ms = time_ms.min(*earliest_ms);
        }
        Ok(RestoredMoves { data_times_ms, steps_ms: BTreeMap::new() })
    }

    pub(super) fn add_from(&mut self, event: &WalkEvent<'_>) {
        let WalkEvent::Record { record, .. } = event else { return };
        let time_ms = record.header.store_ms.get();
        for (id, target) in handed_over_moves_in(record) {
            let moves = self.steps_ms.entry(target).or_default();
            let (first_ms, last_ms) = moves.entry(id).or_insert((time_ms, time_ms));
            (*first_ms, *last_ms) = (time_ms.min(*first_ms), time_ms.max(*last_ms));
        }
    }

    /// Fails if a target's point is too old, and warns of the targets whose point is unknown.
    pub(super) fn check_targets(&self, reporter: Reporter) -> Result<(), OfflineError> {
        let mut lacking = Vec::new();
        for (target, moves) in &self.steps_ms {
            let Some(&data_time_ms) = self.data_times_ms.get(target) else {
                let time = format_utc(moves.values().map(|(_, ms)| *ms).max().unwrap_or_default());
                reporter.warn(&format!(
                    "a queue moved to {target} at {time}, and loses messages if {target} \
                     is restored from an earlier point; `--with-backup URL` checks its backup"
                ));
                continue;
            };
            let later = moves.values().filter(|(_, last_ms)| *last_ms > data_time_ms);
            lacking.extend(later.map(|(switch_ms, _)| (*switch_ms, target, data_time_ms)));
        }
        let Some((switch_ms, target, data_time_ms)) = lacking.into_iter().min() else {
            return Ok(());
        };
        Err(OfflineError::new(
            format!(
                "a queue moved to {target} at {}, but the restore point of {target} has its data \
                 only until {}: neither broker would have all of the queue's messages",
                format_utc(switch_ms),
                format_utc(data_time_ms)
            ),
            format!(
                "restore all brokers with --at {}; leave out --with-backup to accept the loss",
                format_utc(switch_ms.saturating_sub(1))
            ),
        ))
    }
}
