//! Stored messages that were not delivered: one line on stderr for each range, and their number at
//! the end.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringmq::{Missed, MissedCause};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::count;

/// Adjacent ranges are printed as one if they come within this time.
const MERGE_WINDOW: Duration = Duration::from_secs(1);

/// Reports and counts the ranges of messages that a consumer missed. Clones share their state.
#[derive(Clone, Default)]
pub(in super::super) struct MissedMessageLog(Arc<Mutex<MissedMessageTotals>>);

#[derive(Default)]
struct MissedMessageTotals {
    /// The last range, which is not printed yet because the next one may adjoin it.
    unprinted_range: Option<Missed>,
    expired: u64,
    lost: u64,
    corrupt: u64,
    corrupt_ranges: u64,
}

impl MissedMessageLog {
    pub(in super::super) fn add(&self, missed: &Missed) {
        let mut state = self.0.lock().expect("nothing panics with it locked");
        match &mut state.unprinted_range {
            Some(last)
                if (&last.queue, last.cause, last.offsets.end)
                    == (&missed.queue, missed.cause, missed.offsets.start) =>
            {
                last.offsets.end = missed.offsets.end;
            }
            _ => {
                state.print_pending();
                state.unprinted_range = Some(missed.clone());
                self.schedule_print();
            }
        }
    }

    /// Prints the last range after `MERGE_WINDOW`, if no other follows.
    fn schedule_print(&self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let missed_log = self.clone();
        runtime.spawn(async move {
            tokio::time::sleep(MERGE_WINDOW).await;
            missed_log.print_pending();
        });
    }

    /// Prints the last range, if it is not printed yet.
    pub(in super::super) fn print_pending(&self) {
        self.0.lock().expect("nothing panics with it locked").print_pending();
    }

    /// Prints the total. Corruption is a failure; expired messages are not, because they follow
    /// from the topic's retention.
    pub(in super::super) fn finish(&self) -> Result<(), CommandError> {
        let mut state = self.0.lock().expect("nothing panics with it locked");
        state.print_pending();
        let MissedMessageTotals { expired, lost, corrupt, corrupt_ranges, .. } = *state;
        if expired > 0 {
            eprintln!("missed {}", count(expired, "expired message"));
        }
        if lost > 0 {
            eprintln!(
                "a broker with older data lost {} that had been read",
                count(lost, "message")
            );
        }
        if corrupt > 0 {
            return Err(CommandError::new(
                format!(
                    "missed {} in {}",
                    count(corrupt, "corrupt message"),
                    count(corrupt_ranges, "range")
                ),
                "`ringmq log verify` on the broker's host shows the corrupt ranges",
            ));
        }
        Ok(())
    }
}

impl MissedMessageTotals {
    fn print_pending(&mut self) {
        let Some(last) = self.unprinted_range.take() else { return };
        eprintln!("{last}");
        let count = last.offsets.end - last.offsets.start;
        match last.cause {
            MissedCause::Damaged => {
                self.corrupt += count;
                self.corrupt_ranges += 1;
            }
            MissedCause::Lost => self.lost += count,
            _ => self.expired += count,
        }
    }
}
