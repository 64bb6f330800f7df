//! Tracks the longest-running listener call. Heartbeats report it, so that operators can find stuck
//! listeners.
//!
//! A listener call costs only a few stores. A heartbeat compares the calls with those of the
//! heartbeats before, so a message counts from the first heartbeat that finds it.

use super::queue_buffer::DeliveryTicket;
use std::mem::DropGuard;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Tracks each worker's current listener call, to find the one that has run longest.
pub(super) struct RunningListenerCalls {
    workers: Box<[WorkerCurrentCall]>,
    /// Each worker's call counter at the last check, and when that call was first seen.
    call_first_seen_by_worker: Mutex<Vec<(u64, Instant)>>,
}

/// One worker's current call. It has its own cache line, because each worker writes for each
/// message.
#[derive(Default)]
#[repr(align(64))]
struct WorkerCurrentCall {
    /// Grows when a call begins and when it ends: odd during a call.
    call_start_and_end_count: AtomicU64,
    assignment_id: AtomicU64,
    offset: AtomicU64,
}

impl WorkerCurrentCall {
    /// Only the worker itself writes its counter, so no atomic increment is needed.
    fn mark_call_start_or_end(&self) {
        self.call_start_and_end_count
            .store(self.call_start_and_end_count.load(Ordering::Relaxed) + 1, Ordering::Release);
    }
}

impl RunningListenerCalls {
    pub(super) fn new(workers: usize) -> RunningListenerCalls {
        let seen = Mutex::new(vec![(0, Instant::now()); workers]);
        RunningListenerCalls {
            workers: (0..workers).map(|_| WorkerCurrentCall::default()).collect(),
            call_first_seen_by_worker: seen,
        }
    }

    /// Marks a worker's listener call as running until the result is dropped.
    pub(super) fn begin(&self, worker: usize, ticket: &DeliveryTicket) -> impl Drop + use<'_> {
        let worker = &self.workers[worker];
        worker.assignment_id.store(ticket.assignment_id, Ordering::Relaxed);
        worker.offset.store(ticket.offset, Ordering::Relaxed);
        worker.mark_call_start_or_end();
        DropGuard::new((), move |()| worker.mark_call_start_or_end())
    }

    /// Returns the longest call among those whose queue `find_queue` finds, with the message's offset.
    pub(super) fn longest_running_call<T>(
        &self,
        find_queue: impl Fn(u64) -> Option<T>,
    ) -> Option<(T, u64, Duration)> {
        let now = Instant::now();
        let mut seen =
            self.call_first_seen_by_worker.lock().expect("nothing panics with it locked");
        let mut longest: Option<(T, u64, Duration)> = None;
        for (worker, (call, since)) in self.workers.iter().zip(&mut *seen) {
            let calls = worker.call_start_and_end_count.load(Ordering::Acquire);
            if calls % 2 == 0 || calls != *call {
                (*call, *since) = (calls, now);
                continue;
            }
            let assignment_id = worker.assignment_id.load(Ordering::Relaxed);
            let offset = worker.offset.load(Ordering::Relaxed);
            let elapsed = now - *since;
            if longest.as_ref().is_none_or(|(.., longest)| *longest < elapsed)
                && let Some(queue) = find_queue(assignment_id)
            {
                longest = Some((queue, offset, elapsed));
            }
        }
        longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_call_is_reported_from_the_second_check_on() {
        let running = RunningListenerCalls::new(3);
        let ticket = |id, offset| DeliveryTicket {
            assignment_id: id,
            offset,
            bytes: 0,
            lane: 0,
            is_orderly: false,
        };
        let longest = || {
            running.longest_running_call(|id| (id != 9).then_some(id)).map(|(id, at, _)| (id, at))
        };
        let first = running.begin(1, &ticket(4, 100));
        assert_eq!(longest(), None);
        let _second = running.begin(0, &ticket(5, 200));
        let _elsewhere = running.begin(2, &ticket(9, 300));
        std::thread::sleep(Duration::from_millis(1));
        assert_eq!(longest(), Some((4, 100)));
        assert_eq!(longest(), Some((4, 100)));
        drop(first);
        // Another call of the same message begins anew.
        let _again = running.begin(1, &ticket(4, 100));
        assert_eq!(longest(), Some((5, 200)));
    }
}
