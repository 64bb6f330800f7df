//! Runs users' filter functions in a share of the shard's time.
//!
//! Invariants:
//! - functions run only in a *turn*, which is a part of a tick. So no acknowledgement waits for the
//!   calls that its own message causes (promise: isolation);
//! - a request that reaches a message without having a turn waits in the `wait_queue`, and leaves
//!   the message as it is. So does one whose functions were replaced since it arrived;
//! - after each turn there is a pause that keeps functions within their share of the time.

pub(crate) mod runner;
pub(crate) mod time_share;
pub(crate) mod wait_queue;
