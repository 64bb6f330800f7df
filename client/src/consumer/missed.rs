//! Stored messages that a consumer does not get.

use crate::types::Queue;
use std::fmt;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// Messages of a queue that a consumer does not get, because the broker no longer has them or
/// cannot read them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Missed {
    /// The queue.
    pub queue: Queue,
    /// Offsets of the messages. With a filter, these may include messages that the filter leaves
    /// out.
    pub offsets: Range<u64>,
    /// Why the consumer does not get them.
    pub cause: MissedCause,
}

/// Why a consumer does not get messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum MissedCause {
    /// They expired, or were purged, before this consumer read them.
    Expired,
    /// They are corrupt on the broker's disk.
    Damaged,
    /// The broker was started with older data, such as a restored backup, and lost everything from
    /// the first of these offsets on. This consumer had already read them. It gets all new
    /// messages.
    Lost,
    /// This consumer had [read them before the flush](crate::PushConsumerBuilder::read_unflushed),
    /// and the broker lost them with its power. New messages get the same offsets, and are delivered.
    Truncated,
}

impl fmt::Display for Missed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Missed { queue, offsets: Range { start, end }, cause } = self;
        let reason = match cause {
            MissedCause::Expired => "expired or were purged before they were read",
            MissedCause::Damaged => "are corrupt on the broker's disk",
            MissedCause::Lost => "are lost: the broker was started with older data",
            MissedCause::Truncated => "were read before the flush, and the broker has lost them",
        };
        write!(f, "{queue}: offsets {start} to {} {reason}", end.saturating_sub(1))
    }
}

type MissedCallback = dyn Fn(&Missed) + Send + Sync;

/// The listener for missed messages. Without one, they are logged.
#[derive(Clone, Default)]
pub(super) struct MissedListener(Option<Arc<MissedCallback>>);

impl MissedListener {
    pub(super) fn new(listener: impl Fn(&Missed) + Send + Sync + 'static) -> MissedListener {
        MissedListener(Some(Arc::new(listener)))
    }

    pub(super) fn notify(&self, missed: impl IntoIterator<Item = Missed>) {
        for missed in missed {
            match &self.0 {
                // Fetching continues, also if the listener panics.
                Some(listener) => {
                    if catch_unwind(AssertUnwindSafe(|| listener(&missed))).is_err() {
                        tracing::error!(%missed, "the listener for missed messages panicked");
                    }
                }
                None => log(&missed),
            }
        }
    }
}

fn log(missed: &Missed) {
    let Missed { queue, offsets: Range { start: from, end: to }, cause } = missed;
    match cause {
        MissedCause::Expired => {
            tracing::warn!(%queue, from, to, "these messages expired before they were read");
        }
        MissedCause::Lost => tracing::error!(
            %queue, from, to,
            "the broker was started with older data and has lost these messages, and all after them"
        ),
        MissedCause::Truncated => tracing::error!(
            %queue, from, to,
            "these messages were read before the flush, and the broker has lost them"
        ),
        MissedCause::Damaged => tracing::error!(
            %queue, from, to,
            "these messages are corrupt on the broker's disk, and are skipped"
        ),
    }
}
