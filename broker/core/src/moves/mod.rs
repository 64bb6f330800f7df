//! Moves a queue to another broker (`docs/internals/moves.md`).
//!
//! The home shard records the `steps`. The queue's shard on the source serves the `export`, and the one
//! on the target the `import`. The source's [`QueueMover`] carries the requests between them.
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
mod mover;
pub(crate) mod profile;
mod requests;
mod steps;

pub use crate::topic_moves::QueueMove;
pub use mover::QueueMover;
pub use requests::{MoveError, MoverTransport};
