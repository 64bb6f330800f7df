//! Reads the log of a shard offline, for tools that examine a broker's files, whether it runs or
//! not.
//!
//! [`LogWalker`] reads segments and reports what it finds as [`WalkEvent`]s. [`LogVerifier`] counts the events,
//! follows the offsets of every queue, and finally reports what is corrupt and what is lost by it.
//!
//! Invariants:
//! - only [`ShardPromotion::truncate`] writes, and no bytes can cause a panic or an endless loop: every step moves
//!   forward by a block, or by a unit whose header has a correct checksum;
//! - corruption is classified as in recovery. W is the highest `flushed` in any unit header of this
//!   log. The first corruption at or above W is a torn tail, and corruption below W lies inside the
//!   log;
//! - unlike recovery, the walk continues after corruption, at the next unit of this log that is at
//!   its own position.

mod promotion;
mod trash;
mod verify;
mod walk;

pub use crate::state::trash::TrashEntry;
pub use promotion::{PromotionError, RecentMoves, ShardPromotion};
pub use trash::TrashScan;
pub use verify::{
    CorruptionClass, CorruptionImpact, LogVerifier, SegmentStats, VerificationReport,
};
pub use walk::{
    LogCorruption, LogIdentity, LogWalker, ReadAtFn, UnitOrRawBlock, VerifyLevel, WalkEvent,
};

use crate::peer::RegistryOp;
use crate::state::records::read_change;
use ringmq_schema::record::{RecordKind, RecordRef};

/// The id and the name of the topic that a record creates or changes.
pub fn topic_id_and_name_in(record: &RecordRef<'_>) -> Option<(u32, String)> {
    let payload =
        (record.header.prefix.kind == RecordKind::Topic as u8).then_some(record.payload)?;
    match read_change(payload)?.change {
        RegistryOp::Topic { id, settings } => Some((id, settings.name)),
        _ => None,
    }
}

/// The ids and targets of the moves that have handed a queue over, according to a record of its
/// topic.
pub fn handed_over_moves_in(record: &RecordRef<'_>) -> Vec<(u64, String)> {
    let payload = (record.header.prefix.kind == RecordKind::Topic as u8).then_some(record.payload);
    let Some(RegistryOp::Topic { settings, .. }) =
        payload.and_then(read_change).map(|it| it.change)
    else {
        return Vec::new();
    };
    let moves = settings.moves.iter().flat_map(|moves| &moves.list);
    let switched = moves.filter(|it| it.is_outgoing() && !it.is_cancellable());
    switched.map(|it| (it.id, it.peer_broker.to_string())).collect()
}
