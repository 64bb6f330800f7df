//! Failed sends that have not been reported to the application. `close` and `shutdown` report them.
//!
//! Invariants:
//! - a failure is counted before its `Delivery` can return it, and until it has been returned once;
//! - a client counts the failures of its producers too, so they outlive a dropped producer;
//! - the memory does not grow with the number of failures.

use crate::error::{Error, ErrorKind, Result};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Shortest time between two warnings of a producer about one-way messages.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The unreported failures of a producer or a client.
#[derive(Default)]
pub(crate) struct SendFailures {
    parent: Option<Arc<SendFailures>>,
    unreported: Mutex<Option<UnreportedFailures>>,
    delivery_error_count: AtomicU32,
}

struct UnreportedFailures {
    messages: u64,
    /// The first error, or the first of kind `Unknown`: other kinds say what became of a message.
    error: Error,
}

impl SendFailures {
    pub(crate) fn child(self: &Arc<Self>) -> Arc<SendFailures> {
        Arc::new(SendFailures { parent: Some(Arc::clone(self)), ..SendFailures::default() })
    }

    fn lock(&self) -> MutexGuard<'_, Option<UnreportedFailures>> {
        self.unreported.lock().expect("nothing panics with it locked")
    }

    /// Changes whenever the application gets the error of an enqueued message.
    pub(crate) fn delivery_error_count(&self) -> u32 {
        self.delivery_error_count.load(Ordering::Relaxed)
    }

    pub(crate) fn count_error_returned(&self) {
        self.delivery_error_count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add(&self, messages: u64, error: &Error) {
        let mut guard = self.lock();
        let known =
            guard.get_or_insert_with(|| UnreportedFailures { messages: 0, error: error.clone() });
        known.messages += messages;
        if error.kind() == ErrorKind::Unknown && known.error.kind() != ErrorKind::Unknown {
            known.error = error.clone();
        }
        if let Some(parent) = &self.parent {
            parent.add(messages, error);
        }
    }

    /// Subtracts failures that have been reported to the application.
    pub(crate) fn subtract_reported(&self, messages: u64) {
        let mut guard = self.lock();
        let Some(known) = &mut *guard else { return };
        let messages = messages.min(known.messages);
        known.messages -= messages;
        guard.take_if(|known| known.messages == 0);
        if let Some(parent) = &self.parent {
            parent.subtract_reported(messages);
        }
    }

    /// Returns all unreported failures as one error, and clears them.
    pub(crate) fn take_unreported_as_error(&self, operation: &'static str) -> Result<()> {
        let Some(UnreportedFailures { messages, mut error }) = self.lock().take() else {
            return Ok(());
        };
        if let Some(parent) = &self.parent {
            parent.subtract_reported(messages);
        }
        error.set_message(match messages {
            1 => format!("1 message failed: {}", error.message()),
            _ => format!("{messages} messages failed, for example: {}", error.message()),
        });
        Err(error.during(operation))
    }
}

/// Counts a producer's failed one-way messages, and limits the rate of warnings about them.
#[derive(Default)]
pub(crate) struct OneWayFailures {
    total: u64,
    warned_at: Option<Instant>,
}

impl OneWayFailures {
    /// Returns the total if a warning is due.
    pub(crate) fn add_and_total_if_warning_due(
        &mut self,
        messages: u64,
        now: Instant,
    ) -> Option<u64> {
        self.total += messages;
        if messages == 0 || self.warned_at.is_some_and(|at| now < at + WARNING_INTERVAL) {
            return None;
        }
        self.warned_at = Some(now);
        Some(self.total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_way_failures_are_all_counted_and_logged_once_per_interval() {
        let mut failures = OneWayFailures::default();
        let start = Instant::now();
        assert_eq!(failures.add_and_total_if_warning_due(0, start), None);
        assert_eq!(failures.add_and_total_if_warning_due(2, start), Some(2));
        assert_eq!(failures.add_and_total_if_warning_due(3, start + WARNING_INTERVAL / 2), None);
        assert_eq!(failures.add_and_total_if_warning_due(1, start + WARNING_INTERVAL), Some(6));
    }
}
