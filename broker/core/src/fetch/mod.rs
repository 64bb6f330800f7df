//! Long polls over many queues, answered from memory or from disk.
//!
//! Invariants:
//! - nothing above a queue's high watermark is ever sent: what a consumer saw is durable (promise:
//!   prefix);
//! - a run holds only records of the queues that were asked for;
//! - each answer begins with another queue, so that a busy queue starves no other;
//! - what is wrong with a queue is reported beside the records of the others, wherever these come
//!   from (promise: isolation);
//! - a fetch waits only for a read that is in flight, for a turn to call functions, for a rate limit, or
//!   because nothing is ready for it (promise: live). `stalled` checks this in every test, and while the shard serves.

pub(crate) mod answer;
mod faults;
mod log_order;
pub(crate) mod plan;
pub(crate) mod request;
mod resume;
pub(crate) mod serve;
pub(crate) mod stalled;
mod throttle;
mod transfer;
pub(crate) mod turns;
pub(crate) mod waiting;

use crate::filter::{LOOP_WORK, STRANGE_WORK};

/// Most filter work for one fetch. Then it is answered with the offsets that its filters reached,
/// so that no consumer holds up the others. To leave out one record by its tag costs 1; `filter`
/// has the other costs.
pub(crate) const WORK_MAX: u32 = 50_000;

const _: () = assert!(STRANGE_WORK < WORK_MAX, "a fetch can examine several such messages");
const _: () = assert!(LOOP_WORK >= WORK_MAX, "an endless loop ends the fetch");
