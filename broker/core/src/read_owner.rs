//! The parts of a shard that read from the disk, and which of them wait for a disk that fails.

/// Bits of a read's number. The higher bits of its code identify the owner.
pub(crate) const NUMBER_BITS: u32 = 60;
/// An owner counts as failing for this long after a failed read. That is more than the longest
/// backoff, and than the default timeout of a retry that hangs.
const FAILURE_MEMORY_US: u64 = 35_000_000;

/// The part of the shard that began a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskReadOwner {
    /// Fetches and pops.
    Consumers,
    /// Delivery, relocation, recalls and lists of delayed messages.
    Timers,
    /// Searches by time, key and ID, and counts.
    Lookups,
    /// The search for ranges that have expired.
    HolePunching,
    /// Rebuilds of indexes.
    IndexRebuild,
    /// Commits, check-backs and relocation of half messages.
    Transactions,
    /// Reads for other replicas, and of units that a slave applies.
    Replication,
    /// The search for corruption, and its repair.
    Scrubbing,
    /// Compacted topics.
    Compaction,
}

impl DiskReadOwner {
    /// All owners, in the order of their discriminants.
    pub const ALL: [DiskReadOwner; 9] = [
        DiskReadOwner::Consumers,
        DiskReadOwner::Timers,
        DiskReadOwner::Lookups,
        DiskReadOwner::HolePunching,
        DiskReadOwner::IndexRebuild,
        DiskReadOwner::Transactions,
        DiskReadOwner::Replication,
        DiskReadOwner::Scrubbing,
        DiskReadOwner::Compaction,
    ];

    /// The owner of the read that has this code in its action.
    pub fn of_read(code: u64) -> Option<DiskReadOwner> {
        DiskReadOwner::ALL.get((code >> NUMBER_BITS) as usize).copied()
    }

    /// The owner's name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            DiskReadOwner::Consumers => "consumers",
            DiskReadOwner::Timers => "timers",
            DiskReadOwner::Lookups => "lookups",
            DiskReadOwner::HolePunching => "retention",
            DiskReadOwner::IndexRebuild => "indexes",
            DiskReadOwner::Transactions => "transactions",
            DiskReadOwner::Replication => "replication",
            DiskReadOwner::Scrubbing => "scrubbing",
            DiskReadOwner::Compaction => "compaction",
        }
    }
}

/// The owners whose reads hang, or have recently failed or timed out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FailingReaders([bool; DiskReadOwner::ALL.len()]);

impl FailingReaders {
    /// Whether reads of this owner fail.
    pub fn contains(&self, owner: DiskReadOwner) -> bool {
        self.0[owner as usize]
    }

    /// Adds an owner.
    pub fn insert(&mut self, owner: DiskReadOwner) {
        self.0[owner as usize] = true;
    }

    /// Whether no reads fail.
    pub fn is_empty(&self) -> bool {
        !self.0.contains(&true)
    }

    /// The names of the owners.
    pub fn names(&self) -> Vec<&'static str> {
        let owners = DiskReadOwner::ALL.into_iter().filter(|owner| self.contains(*owner));
        owners.map(DiskReadOwner::name).collect()
    }
}

/// Until when each owner counts as failing, in `Now::mono_us`.
#[derive(Debug, Default)]
pub(crate) struct ReadFailures([u64; DiskReadOwner::ALL.len()]);

impl ReadFailures {
    pub(crate) fn note(&mut self, owner: DiskReadOwner, now_us: u64) {
        self.0[owner as usize] = now_us + FAILURE_MEMORY_US;
    }

    pub(crate) fn failing_readers(&self, now_us: u64) -> FailingReaders {
        FailingReaders(self.0.map(|until_us| now_us < until_us))
    }
}
