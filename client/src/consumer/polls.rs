//! What the rest of a pull consumer knows about the application's polls.
//!
//! Invariant: with auto-commit, the records of a poll count as consumed only when the application
//! polls, commits or closes. A shutdown cannot know whether they were processed.

use super::feed::FetchBuffer;
use super::queue_assignment::AssignmentId;
use super::queue_buffer::DeliveryTicket;
use crate::error::{Error, Result};
use std::sync::{Mutex, MutexGuard};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

/// The application's last poll, shared with the consumer's tasks.
#[derive(Default)]
pub(super) struct PollTracker(Mutex<LastPoll>);

#[derive(Default)]
struct LastPoll {
    /// The poll's records that are not consumed yet.
    unconsumed_tickets: Vec<DeliveryTicket>,
    poller: Option<PollerId>,
    /// The polling task has shut the client down, so the poll can no longer be committed.
    is_interrupted_by_shutdown: bool,
    /// `None` during a poll, and in a push consumer.
    ended_at: Option<Instant>,
}

#[derive(PartialEq, Eq)]
enum PollerId {
    Task(tokio::task::Id),
    Thread(ThreadId),
}

impl PollerId {
    fn current() -> PollerId {
        let thread = || PollerId::Thread(std::thread::current().id());
        tokio::task::try_id().map_or_else(thread, PollerId::Task)
    }
}

impl PollTracker {
    fn lock(&self) -> MutexGuard<'_, LastPoll> {
        self.0.lock().expect("nothing panics with it locked")
    }

    pub(super) fn begin(&self) {
        self.lock().ended_at = None;
    }

    pub(super) fn end(&self) {
        self.lock().ended_at = Some(Instant::now());
    }

    pub(super) fn is_overdue(&self, interval_max: Duration) -> bool {
        self.lock().ended_at.is_some_and(|at| at.elapsed() > interval_max)
    }

    /// Tracks records that the application is about to process.
    pub(super) fn track_delivered(&self, tickets: Vec<DeliveryTicket>) {
        let mut last = self.lock();
        last.unconsumed_tickets.extend(tickets);
        last.poller = Some(PollerId::current());
    }

    /// Counts the records of the last poll as consumed.
    pub(super) fn mark_last_poll_consumed(&self, feed: &FetchBuffer) {
        feed.finish_deliveries(self.lock().unconsumed_tickets.drain(..));
    }

    /// Leaves the last poll unconsumed if the current task made it, because that task would wait
    /// for itself.
    pub(super) fn abandon_poll_of_current_task(&self, feed: &FetchBuffer) {
        let mut last = self.lock();
        if !last.unconsumed_tickets.is_empty() && last.poller == Some(PollerId::current()) {
            last.is_interrupted_by_shutdown = true;
            last.unconsumed_tickets.drain(..).for_each(|ticket| feed.abandon_delivery(ticket));
        }
    }

    pub(super) fn check_uninterrupted(&self, group: &str) -> Result<()> {
        if !self.lock().is_interrupted_by_shutdown {
            return Ok(());
        }
        let text = "the records of the last poll will be redelivered: if they are processed, \
                    commit or close the consumer before the shutdown; otherwise drop it";
        Err(Error::invalid("commit", text).on(group))
    }

    /// Leaves the records of one queue, or of all, unconsumed.
    pub(super) fn abandon(&self, feed: &FetchBuffer, only: Option<AssignmentId>) {
        let is_selected =
            |ticket: &mut DeliveryTicket| only.is_none_or(|id| id == ticket.assignment_id);
        self.lock()
            .unconsumed_tickets
            .extract_if(.., is_selected)
            .for_each(|ticket| feed.abandon_delivery(ticket));
    }
}
