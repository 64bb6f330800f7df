//! What a shard tells those who speak with a controller. Plain data, copied to another thread.

/// A slave, as its master sees it. Slaves that copy older messages are left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlaveView {
    /// Its number in the set.
    pub replica: u32,
    /// Its replica id.
    pub id: u64,
    /// It has everything, and the master waits for it. Otherwise it is a member that is away, or
    /// lacks old messages.
    pub is_whole: bool,
}

/// One shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    /// The shard has been opened.
    pub is_open: bool,
    /// It serves clients.
    pub leads: bool,
    /// End of its log, and the epoch of the last unit; 0: the log is empty.
    pub end: u64,
    /// See `end`.
    pub epoch: u32,
    /// Up to here, all members had the log. It is beyond `end` if this disk has lost a part of it.
    pub watermark: u64,
    /// The highest epoch that it promised.
    pub promised: u32,
    /// The promise is durable, and nothing is being written: the log stays as it is.
    pub is_quiet: bool,
    /// The replica led when it ended, and may lack what was not durable.
    pub has_crashed: bool,
    /// A slave knows of corruption in its log that is not repaired, or lacks its master's oldest segments.
    pub is_damaged: bool,
    /// A master that may not answer: no slave has acknowledged anything for long.
    pub lacks_lease: bool,
    /// A master whose in-sync slaves have not all acknowledged something since its start.
    pub is_lease_presumed: bool,
    /// Its disk has failed, or has not ended a write for as long as a lease lasts.
    pub is_stuck: bool,
    /// Identity of the disk.
    pub replica_id: u64,
    /// When it may have acknowledged something to a master, in `Now::mono_us`.
    pub acknowledged_us: u64,
    /// Number of the last set of members that it was told.
    pub told: u64,
    /// See [`SlaveView`].
    pub slaves: Vec<SlaveView>,
    /// A slave that has had everything that its master had when they connected.
    pub has_caught_up: bool,
    /// A slave that has heard nothing from a master for two heartbeat intervals.
    pub lacks_master: bool,
    /// Its disk has no space for messages.
    pub is_full: bool,
    /// Of a `sync_master`; otherwise 0.
    pub min_in_sync: u32,
    /// See [`Page::roster`](crate::log::replica_page::Page::roster).
    pub roster: Vec<u32>,
}
