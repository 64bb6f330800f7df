//! The state of a shard that elections and the controller need. Plain data, copied to another
//! thread.

/// A slave, as its master sees it. Slaves that are still catching up are left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlaveView {
    /// The slave's number in the replica set.
    pub replica: u32,
    /// The slave's replica id.
    pub id: u64,
    /// The slave has caught up, and the master waits for it. Otherwise it is in the in-sync set,
    /// but offline, lagging or slow.
    pub is_caught_up: bool,
}

/// How far the slaves of a shard have come since it began to reject writes for a handover.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HandoverView {
    /// The number of the handover.
    pub number: u64,
    /// The connected slaves, each with the bytes that it is missing.
    pub missing_bytes: Vec<(u32, u64)>,
    /// The connected slaves that have caught up and are missing nothing, whether or not a
    /// controller has approved them.
    pub in_sync: Vec<u32>,
    /// Each replica that may become master, connected or not, has all that was acknowledged.
    pub is_replicated: bool,
    /// The log has had a slave at some time.
    pub has_had_slaves: bool,
}

/// The replication state of one shard, for elections and the controller.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardReplicationView {
    /// The shard has been opened.
    pub is_open: bool,
    /// The shard is the master.
    pub is_master: bool,
    /// End of the log; 0: the log is empty.
    pub log_end: u64,
    /// Epoch of the last unit; 0: the log is empty.
    pub epoch: u32,
    /// Up to here, all in-sync replicas had the log. It is beyond `log_end` if this disk has lost a
    /// part of it.
    pub watermark: u64,
    /// The highest epoch that the replica has promised.
    pub promised_epoch: u32,
    /// The promise is durable, and nothing is being written: the log stays as it is.
    pub is_quiescent: bool,
    /// The replica was master when it ended, and may be missing what was not durable.
    pub has_crashed: bool,
    /// A slave knows of corruption in its log that is not repaired, or is missing its master's
    /// oldest segments.
    pub is_corrupt: bool,
    /// A master that may not respond: no slave has acknowledged anything for long.
    pub is_lease_expired: bool,
    /// A master whose in-sync slaves have not all acknowledged something since its start.
    pub is_lease_presumed: bool,
    /// The disk has failed, or has not completed a write for as long as a lease lasts.
    pub is_disk_stuck: bool,
    /// Identity of the disk.
    pub replica_id: u64,
    /// When the replica last may have acknowledged something to a master, in `Now::mono_us`.
    pub acknowledged_us: u64,
    /// Version of the last in-sync set that the shard received.
    pub in_sync_version: u64,
    /// The slaves of a master.
    pub slaves: Vec<SlaveView>,
    /// A master that rejects writes, because it hands over.
    pub handover: Option<HandoverView>,
    /// A master that stops, and has no more to send to its slaves.
    pub has_resigned: bool,
    /// A slave that has had everything that its master had when they connected.
    pub has_caught_up: bool,
    /// A slave that has received nothing from a master for two heartbeat intervals.
    pub is_master_silent: bool,
    /// The disk has no space for messages.
    pub is_disk_full: bool,
    /// A master whose disk is much slower than those of its slaves, which could do without it.
    pub is_disk_slow: bool,
    /// A master that has had an in-sync slave which no operator has forgotten.
    pub expects_slaves: bool,
    /// The minimum number of in-sync replicas, if the master has one; otherwise 0.
    pub min_in_sync: u32,
    /// The numbers of all replicas that the controller knew, from the replica page.
    pub known_replicas: Vec<u32>,
}
