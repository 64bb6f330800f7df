//! Errors of opening a log.

use crate::interface::DiskError;

/// Why a shard cannot be opened. Its files were not changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Settings that are not valid.
    #[error("{0}")]
    Config(String),
    /// A file could not be read or written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A segment that does not belong to this log.
    #[error("segment {base:020}.log is not of this shard: {what}. Nothing was changed")]
    ForeignSegment {
        /// First position of the segment, which is its name.
        base: u64,
        /// What differs.
        what: String,
    },
    /// A record with correct checksums, of a kind or layout that this version does not know.
    #[error(
        "the record at position {position} was written by a newer version of RingMQ. Nothing was \
         changed; keep the data directory as it is, and start the newer version"
    )]
    WrittenByNewerVersion {
        /// Position of the record, or of its write unit.
        position: u64,
    },
    /// A record with correct checksums but impossible contents.
    #[error(
        "the record at position {position} is intact, but {what}. Nothing was changed; keep \
         the data directory, which may be the last copy of its messages, and please report this"
    )]
    ImpossibleRecord {
        /// Position of the record.
        position: u64,
        /// What is wrong.
        what: String,
    },
    /// The staging ring cannot be used.
    #[error(
        "the file staging.ring {what}. Nothing was changed; restore it, or remove it to give up \
         the ASYNC messages of the last 500 ms before the broker ended"
    )]
    UnusableStagingRing {
        /// What is wrong.
        what: &'static str,
    },
    /// A slave that has not replicated the whole log cannot become master.
    #[error(
        "this replica had begun to {what}, and has only a part of the log. Nothing was changed; start it as a slave \
         until it has the rest, or promote another replica"
    )]
    IncompleteReplica {
        /// The interrupted operation.
        what: &'static str,
    },
    /// A master without a controller is behind one of its slaves.
    #[error(
        "the replica at {replica} has messages after position {end}, where this log ends. \
         Make it the master with `ringmq cluster promote`, and then start this broker again: \
         with an empty directory, if this one is a backup made with `ringmq log copy`. To serve \
         without those messages, start it with --skip-unrepaired=true"
    )]
    BehindReplica {
        /// Address of that replica.
        replica: String,
        /// End of this log.
        end: u64,
    },
    /// The log begins after position 0, and no unit references a complete snapshot.
    #[error(
        "the log begins at position {start}, and the snapshot of the earlier state is corrupt or \
         missing. Nothing was changed; keep the data directory, which may be the last copy of its \
         messages, and restore the newest segments from another replica or a backup"
    )]
    NoSnapshot {
        /// First position of the log.
        start: u64,
    },
}
