//! Which log the cluster knows under each broker name. Name servers decide it, and brokers store it
//! for name servers that restart.
//!
//! Invariant: all copies converge by [`KnownLogs::merge`]. The latest decision wins. Without one, the
//! log that was seen first does, so a name server that meets an empty directory first is corrected.

use crate::route as wire;
use flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Maximum number of names. Beyond it, free names are dropped, and then no more are added.
pub const KNOWN_LOGS_MAX: usize = 1_024;
/// A longer name is not that of a registered broker.
const NAME_BYTES_MAX: usize = 260;

/// The bits of a log's ID that a salvage changes. The others identify the broker's directory.
pub const SALVAGED_BITS: u64 = u32::MAX as u64;

/// The log that a master with this `RegisterBroker.data` is known by, if it has told one.
pub fn log_of_data_dir(data_dir_id: u64) -> Option<u64> {
    (data_dir_id != 0).then_some(data_dir_id | SALVAGED_BITS)
}

/// What is known of the logs under one name. The fields are those of [`wire::KnownLog`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KnownLog {
    /// The log that the name stands for; 0: the name is free.
    pub log: u64,
    /// When the name was last confirmed or freed, ms since 1970; 0: never.
    pub decided_ms: u64,
    /// When a name server first saw `log`, ms since 1970.
    pub seen_ms: u64,
    /// Another log that has had a master under this name since; 0: none.
    pub other_log: u64,
}

impl KnownLog {
    fn merged(self, other: KnownLog) -> KnownLog {
        let rank = |it: &KnownLog| (it.decided_ms, it.log != 0, Reverse(it.seen_ms), it.log);
        let (winner, loser) =
            if rank(&self) >= rank(&other) { (self, other) } else { (other, self) };
        if loser.decided_ms < winner.decided_ms {
            return winner;
        }
        let others = [winner.other_log, loser.other_log, loser.log].into_iter();
        KnownLog { other_log: others.filter(|log| *log != winner.log).max().unwrap_or(0), ..winner }
    }
}

/// The known log of each broker name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownLogs(BTreeMap<String, KnownLog>);

impl KnownLogs {
    /// What is known under a name.
    pub fn get(&self, name: &str) -> Option<KnownLog> {
        self.0.get(name).copied()
    }

    /// All names, sorted.
    pub fn iter(&self) -> impl Iterator<Item = (&str, KnownLog)> {
        self.0.iter().map(|(name, known)| (name.as_str(), *known))
    }

    /// Adds what another server knows under a name. Returns whether that was new.
    pub fn merge(&mut self, name: &str, theirs: KnownLog) -> bool {
        if let Some(own) = self.0.get_mut(name) {
            let merged = own.merged(theirs);
            return std::mem::replace(own, merged) != merged;
        }
        if self.0.len() >= KNOWN_LOGS_MAX && theirs.log != 0 {
            self.0.retain(|_, known| known.log != 0);
        }
        let is_name =
            (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_whitespace);
        let fits = is_name && self.0.len() < KNOWN_LOGS_MAX;
        fits && self.0.insert(name.to_owned(), theirs).is_none()
    }

    /// Records that a master with this log runs under the name. Returns whether that was new.
    pub fn observe(&mut self, name: &str, log: u64, wall_ms: i64) -> bool {
        let known = self.get(name).unwrap_or_default();
        // A wrong clock must not make this log seem older than the known one.
        let seen_ms = wall_ms.unsigned_abs().max(known.seen_ms.saturating_add(1));
        self.merge(name, KnownLog { log, seen_ms, other_log: 0, ..known })
    }

    /// Merges all names. Returns whether anything was new.
    pub fn merge_all(&mut self, theirs: &KnownLogs) -> bool {
        theirs.iter().filter(|(name, known)| self.merge(name, *known)).count() > 0
    }

    /// The part that would be new to a server that has `theirs`.
    pub fn unknown_to(&self, theirs: &KnownLogs) -> KnownLogs {
        let is_new =
            |name: &str, own: KnownLog| theirs.get(name).is_none_or(|it| it.merged(own) != it);
        let new = self.iter().filter(|(name, own)| is_new(name, *own));
        KnownLogs(new.map(|(name, own)| (name.to_owned(), own)).collect())
    }

    /// Reads a field of a table.
    pub fn read(list: Option<Vector<'_, ForwardsUOffset<wire::KnownLog<'_>>>>) -> KnownLogs {
        let mut logs = KnownLogs::default();
        for it in list.into_iter().flatten() {
            let (log, other_log) = (it.log(), it.other_log());
            let known =
                KnownLog { log, decided_ms: it.decided_ms(), seen_ms: it.seen_ms(), other_log };
            logs.merge(it.broker(), known);
        }
        logs
    }

    /// Writes a field of a table, unless there is nothing.
    pub fn write<'a>(
        &self,
        fbb: &mut FlatBufferBuilder<'a>,
    ) -> Option<WIPOffset<Vector<'a, ForwardsUOffset<wire::KnownLog<'a>>>>> {
        let mut list = Vec::new();
        for (name, KnownLog { log, decided_ms, seen_ms, other_log }) in self.iter() {
            let broker = Some(fbb.create_string(name));
            let args = wire::KnownLogArgs { broker, log, decided_ms, seen_ms, other_log };
            list.push(wire::KnownLog::create(fbb, &args));
        }
        (!list.is_empty()).then(|| fbb.create_vector(&list))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(log: u64, decided_ms: u64, seen_ms: u64) -> KnownLog {
        KnownLog { log, decided_ms, seen_ms, other_log: 0 }
    }

    #[test]
    fn the_first_log_wins_until_a_decision_whatever_the_order() {
        let merge = |one: KnownLog, other: KnownLog| {
            assert_eq!(one.merged(other), other.merged(one));
            one.merged(other)
        };
        let (first, empty) = (seen(7, 0, 100), seen(8, 0, 200));
        let both = merge(first, empty);
        assert_eq!(both, KnownLog { other_log: 8, ..first });
        assert_eq!(merge(both, first), both);
        assert_eq!(merge(both, seen(8, 300, 300)), seen(8, 300, 300));
        let free = seen(0, 300, 300);
        assert_eq!(merge(both, free), free);
        assert_eq!(merge(free, seen(9, 300, 400)), seen(9, 300, 400));
    }

    #[test]
    fn free_names_make_space_at_the_limit() {
        let mut logs = KnownLogs::default();
        assert!((0..KNOWN_LOGS_MAX).all(|it| logs.merge(&it.to_string(), seen(1, 0, 1))));
        assert!(!logs.merge("more", seen(1, 0, 1)));
        assert!(logs.merge("0", seen(0, 1, 1)) && logs.merge("more", seen(1, 0, 1)));
        assert_eq!(logs.iter().count(), KNOWN_LOGS_MAX);
        assert!(!KnownLogs::default().merge("two words", seen(1, 0, 1)));
    }
}
