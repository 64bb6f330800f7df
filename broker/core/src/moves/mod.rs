//! Moves a queue to another broker (`docs/internals/moves.md`).
//!
//! The home shard records the `steps`. The queue's shard on the source serves the `export`, and the one
//! on the target the `import`. The source's [`QueueMover`] carries the requests between them.
//!
//! A restore closes a queue (`restore_steps`), and sends it the same imports (`restorer`). It reads
//! the log of a broker that has the queue in its trash (`refill`, `trashed`), or the backups that a
//! `restore_plan` chooses (`saved_topic`).
//!
//! Invariants:
//! - promise: one-place. Only the source decides, and only while the queue is frozen and the target
//!   has all of it durably;
//! - the source hands the queue over, and later drops its messages, only while the target meets the
//!   terms of the move;
//! - every request names the state that it expects, so a late or repeated one changes nothing.

pub(crate) mod export;
mod growth;
pub(crate) mod import;
pub(crate) mod list;
mod log_scan;
mod mover;
pub(crate) mod profile;
mod refill;
mod requests;
mod restore_plan;
mod restore_steps;
mod restorer;
mod saved_log;
mod saved_topic;
mod steps;
pub(crate) mod trashed;

pub use crate::topic_moves::QueueMove;
pub use mover::QueueMover;
pub use requests::{MoveError, MoverTransport};
pub use restore_plan::{RestoreBrokers, RestorePlan};
pub use restorer::RestoreTarget;
pub use saved_log::SavedLog;
pub use saved_topic::{LiveQueue, SavedQueue, SavedTopic};
