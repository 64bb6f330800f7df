//! Checks that expired messages free their disk space.
//!
//! If a disk is filled only by messages with a short retention, a shard rejects sends with
//! `DiskFull` only until they have expired and are deleted.

use crate::{CheckResult, violation};
use std::collections::BTreeMap;

/// Checks that no shard reports a full disk for too long.
#[derive(Debug, Default)]
pub struct DiskSpaceOracle {
    /// Longest time that sends may be rejected, µs; `None`: messages are retained, and nothing is
    /// checked.
    max_full_us: Option<u64>,
    /// By shard: since when it has rejected all sends.
    full_since_us: BTreeMap<u16, u64>,
}

impl DiskSpaceOracle {
    /// Starts an incarnation in which a disk may be full for at most `max_full_us`.
    pub fn begin_incarnation(&mut self, max_full_us: Option<u64>) {
        *self = DiskSpaceOracle { max_full_us, full_since_us: BTreeMap::new() };
    }

    /// Records that a shard has stored messages, so its disk is not full.
    pub fn record_stored(&mut self, shard: u16) {
        self.full_since_us.remove(&shard);
    }

    /// Records a `DiskFull` error, and checks how long the disk has been full.
    pub fn check_disk_full(&mut self, shard: u16, now_us: u64) -> CheckResult {
        let since_us = *self.full_since_us.entry(shard).or_insert(now_us);
        if self.max_full_us.is_some_and(|max_full_us| since_us + max_full_us < now_us) {
            let seconds = (now_us - since_us) / 1_000_000;
            return violation(format!(
                "shard {shard} has had no room for {seconds} s: what expired does not give it back"
            ));
        }
        Ok(())
    }
}
