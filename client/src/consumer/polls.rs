//! What the rest of a pull consumer knows about the application's polls.
//!
//! Invariant: with auto-commit, the records of a poll count as consumed only when the application
//! polls, commits or closes, or when the task that polled them shuts the client down.

use super::feed::{Feed, HeldId};
use super::held::Ticket;
use std::sync::{Mutex, MutexGuard};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

/// See the module.
#[derive(Default)]
pub(super) struct Polls(Mutex<LastPoll>);

#[derive(Default)]
struct LastPoll {
    /// Its records that are not consumed yet.
    tickets: Vec<Ticket>,
    poller: Option<Poller>,
    /// `None` during a poll, and in a push consumer.
    ended_at: Option<Instant>,
}

#[derive(PartialEq, Eq)]
enum Poller {
    Task(tokio::task::Id),
    Thread(ThreadId),
}

impl Poller {
    fn current() -> Poller {
        let thread = || Poller::Thread(std::thread::current().id());
        tokio::task::try_id().map_or_else(thread, Poller::Task)
    }
}

impl Polls {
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

    /// Notes records that the application is about to process.
    pub(super) fn deliver(&self, tickets: Vec<Ticket>) {
        let mut last = self.lock();
        last.tickets.extend(tickets);
        last.poller = Some(Poller::current());
    }

    /// Counts the records of the last poll as consumed.
    pub(super) fn finish(&self, feed: &Feed) {
        feed.finish_all(self.lock().tickets.drain(..));
    }

    /// The same, if the caller polled them.
    pub(super) fn finish_own(&self, feed: &Feed) {
        let mut last = self.lock();
        if last.poller == Some(Poller::current()) {
            feed.finish_all(last.tickets.drain(..));
        }
    }

    /// Leaves the records of one queue, or of all, unconsumed.
    pub(super) fn abandon(&self, feed: &Feed, only: Option<HeldId>) {
        let is_meant = |ticket: &mut Ticket| only.is_none_or(|id| id == ticket.id);
        self.lock().tickets.extract_if(.., is_meant).for_each(|ticket| feed.abandon(ticket));
    }
}
