//! What users with limits hold on each shard, as last measured (`users/limits.rs`). It is not in the log.

use std::collections::BTreeMap;
use std::sync::Arc;

/// What the topics of a user hold on one shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) bytes: u64,
    pub(crate) delayed: u64,
}

/// What users hold who have a limit on stored bytes or delayed messages.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    /// By user and shard.
    pub(crate) held: BTreeMap<Arc<str>, BTreeMap<u16, Held>>,
    pub(crate) begun_us: u64,
    /// The user after which the round continues.
    pub(crate) last: Option<Arc<str>>,
}

impl Holdings {
    /// Takes what a shard has measured.
    pub(crate) fn learn(&mut self, user: Arc<str>, shard: u16, held: Held) {
        self.held.entry(user).or_default().insert(shard, held);
    }
}
