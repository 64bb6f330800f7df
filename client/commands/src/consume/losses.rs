//! Stored messages that were not delivered: one line on stderr for each range, and their number at
//! the end.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringmq::{Missed, MissedCause};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::count;

/// Ranges that adjoin are printed as one if they come within this time.
const MOMENT: Duration = Duration::from_secs(1);

/// Collects them. Clones share the collection.
#[derive(Clone, Default)]
pub(in super::super) struct Losses(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The last range, which is not printed yet because the next one may adjoin it.
    last: Option<Missed>,
    expired: u64,
    lost: u64,
    damaged: u64,
    damaged_ranges: u64,
}

impl Losses {
    pub(in super::super) fn add(&self, missed: &Missed) {
        let mut state = self.0.lock().expect("nothing panics with it locked");
        match &mut state.last {
            Some(last)
                if (&last.queue, last.cause, last.offsets.end)
                    == (&missed.queue, missed.cause, missed.offsets.start) =>
            {
                last.offsets.end = missed.offsets.end;
            }
            _ => {
                state.print();
                state.last = Some(missed.clone());
                self.print_soon();
            }
        }
    }

    /// Prints the last range after a moment, if no other follows.
    fn print_soon(&self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let losses = self.clone();
        runtime.spawn(async move {
            tokio::time::sleep(MOMENT).await;
            losses.print();
        });
    }

    /// Prints the last range, if it is not printed yet.
    pub(in super::super) fn print(&self) {
        self.0.lock().expect("nothing panics with it locked").print();
    }

    /// Prints the total. Damage is a failure; expired messages are not, because the topic's
    /// settings ask for that.
    pub(in super::super) fn end(&self) -> Result<(), Failure> {
        let mut state = self.0.lock().expect("nothing panics with it locked");
        state.print();
        let State { expired, lost, damaged, damaged_ranges, .. } = *state;
        if expired > 0 {
            eprintln!("missed {}", count(expired, "expired message"));
        }
        if lost > 0 {
            eprintln!(
                "a broker with older data lost {} that had been read",
                count(lost, "message")
            );
        }
        if damaged > 0 {
            return Err(Failure::new(
                format!(
                    "missed {} in {}",
                    count(damaged, "corrupt message"),
                    count(damaged_ranges, "range")
                ),
                "`ringmq log verify` on the broker's host shows the corrupt ranges",
            ));
        }
        Ok(())
    }
}

impl State {
    fn print(&mut self) {
        let Some(last) = self.last.take() else { return };
        eprintln!("{last}");
        let count = last.offsets.end - last.offsets.start;
        match last.cause {
            MissedCause::Damaged => {
                self.damaged += count;
                self.damaged_ranges += 1;
            }
            MissedCause::Lost => self.lost += count,
            _ => self.expired += count,
        }
    }
}
