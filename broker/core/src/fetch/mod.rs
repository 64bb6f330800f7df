//! Serves fetches: long polls over many queues, from memory or from disk.
//!
//! Invariants:
//! - nothing above a queue's high watermark is ever sent: what a consumer saw is durable (promise:
//!   prefix);
//! - a run holds only records of the queues that were requested;
//! - each response begins with another queue, so that a busy queue starves no other;
//! - a queue's error is reported beside the records of the others, wherever these come from
//!   (promise: isolation);
//! - a fetch waits only for a read that is in flight, for a turn to call functions, for a rate limit, or
//!   because nothing is ready for it (promise: live). `stalled` checks this in every test, and while the shard serves.

mod cursors;
mod log_order;
pub(crate) mod pending;
pub(crate) mod plan;
mod queue_errors;
mod read_ahead;
pub(crate) mod read_slots;
pub(crate) mod request;
pub(crate) mod response;
mod resume;
pub(crate) mod serve;
mod skipped;
mod splits;
pub(crate) mod stalled;
mod steps;
mod throttle;
mod transfer;

use crate::filter::{MALFORMED_WORK, OUT_OF_FUEL_WORK};

/// Filter work budget of one fetch. Once it is spent, the response has the offsets that the filters
/// reached, so that no consumer holds up the others. Skipping one record by its tag costs 1;
/// `filter` has the other costs.
pub(crate) const FILTER_WORK_MAX: u32 = 50_000;

const _: () =
    assert!(MALFORMED_WORK < FILTER_WORK_MAX, "a fetch can examine several such messages");
const _: () = assert!(OUT_OF_FUEL_WORK >= FILTER_WORK_MAX, "an endless loop ends the fetch");
