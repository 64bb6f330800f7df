//! Decides which of a shard's reads go to the disk next.
//!
//! Invariants:
//! - consumers and replication come first. The other owners take turns, within half of the limit;
//! - one of their reads may be in flight beside any load, so that none of them starves;
//! - only a read that begins is woken.

use crate::signal::WakeSignal;
use ringmq_core::DiskReadOwner;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

const LANES: usize = DiskReadOwner::ALL.len();
/// The lane of the reads that a message waits for.
const FOREGROUND: usize = DiskReadOwner::Consumers as usize;

/// Limits the total weight of a shard's reads in flight.
#[derive(Debug)]
pub(super) struct ReadQueue(RefCell<ReadLanes>);

#[derive(Debug, Default)]
struct ReadLanes {
    /// The waiting reads of each owner, the oldest first.
    lanes: [VecDeque<Rc<WaitingRead>>; LANES],
    weight_max: usize,
    weight: usize,
    background_weight: usize,
    /// The lane of the last background read.
    last_background_lane: usize,
    was_last_in_background: bool,
}

#[derive(Debug)]
struct WaitingRead {
    weight: usize,
    since: Instant,
    may_begin: Cell<bool>,
    decided: WakeSignal,
}

impl ReadQueue {
    pub(super) fn new(weight_max: usize) -> ReadQueue {
        ReadQueue(RefCell::new(ReadLanes { weight_max, ..ReadLanes::default() }))
    }

    /// Runs `read` in its turn. `None`: it was rejected while it waited.
    pub(super) async fn run<T>(
        &self,
        owner: DiskReadOwner,
        weight: usize,
        read: impl Future<Output = T>,
    ) -> Option<T> {
        let lane = if owner == DiskReadOwner::Replication { FOREGROUND } else { owner as usize };
        let waiting = self.0.borrow_mut().push(lane, weight);
        waiting.decided.wait().await;
        if !waiting.may_begin.get() {
            return None;
        }
        let result = read.await;
        self.0.borrow_mut().finish(lane, weight);
        Some(result)
    }

    /// Rejects the reads that have waited for longer than `timeout`.
    pub(super) fn reject_overdue(&self, now: Instant, timeout: Duration) {
        let mut state = self.0.borrow_mut();
        let is_overdue =
            |read: &Rc<WaitingRead>| now.saturating_duration_since(read.since) > timeout;
        for lane in &mut state.lanes {
            let overdue = lane.partition_point(is_overdue);
            lane.drain(..overdue).for_each(|read| read.decided.set());
        }
        state.begin_reads();
    }
}

impl ReadLanes {
    fn push(&mut self, lane: usize, weight: usize) -> Rc<WaitingRead> {
        let read = Rc::new(WaitingRead {
            weight,
            since: Instant::now(),
            may_begin: Cell::new(false),
            decided: WakeSignal::default(),
        });
        self.lanes[lane].push_back(Rc::clone(&read));
        self.begin_reads();
        read
    }

    fn finish(&mut self, lane: usize, weight: usize) {
        self.weight -= weight;
        if lane != FOREGROUND {
            self.background_weight -= weight;
        }
        self.begin_reads();
    }

    fn begin_reads(&mut self) {
        while let Some(lane) = self.next_lane()
            && let Some(read) = self.lanes[lane].pop_front()
        {
            self.weight += read.weight;
            self.was_last_in_background = lane != FOREGROUND;
            if lane != FOREGROUND {
                self.background_weight += read.weight;
                self.last_background_lane = lane;
            }
            read.may_begin.set(true);
            read.decided.set();
        }
    }

    /// The lane whose first read may begin.
    fn next_lane(&self) -> Option<usize> {
        let mut turns = (1..=LANES).map(|step| (self.last_background_lane + step) % LANES);
        let background = turns.find(|lane| *lane != FOREGROUND && !self.lanes[*lane].is_empty());
        let is_starved = self.background_weight == 0 && !self.was_last_in_background;
        let may_overtake = is_starved || self.lanes[FOREGROUND].is_empty();
        let lane = background.filter(|_| may_overtake).unwrap_or(FOREGROUND);
        let weight = self.lanes[lane].front()?.weight;
        let is_within_budget = lane == FOREGROUND
            || self.background_weight == 0
            || self.background_weight + weight <= self.weight_max / 2;
        (is_within_budget && self.weight + weight <= self.weight_max).then_some(lane)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMERS: usize = DiskReadOwner::Timers as usize;
    const TRANSACTIONS: usize = DiskReadOwner::Transactions as usize;

    fn push(lanes: &mut ReadLanes, lane: usize, count: usize) -> Vec<Rc<WaitingRead>> {
        (0..count).map(|_| lanes.push(lane, 1)).collect()
    }

    fn begun(reads: &[Rc<WaitingRead>]) -> usize {
        reads.iter().filter(|read| read.may_begin.get()).count()
    }

    #[test]
    fn consumers_come_first_and_background_owners_take_turns() {
        let lanes = &mut ReadLanes { weight_max: 4, ..ReadLanes::default() };
        let halves = push(lanes, TRANSACTIONS, 100);
        let timers = push(lanes, TIMERS, 100);
        let fetches = push(lanes, FOREGROUND, 100);
        let all = || [begun(&halves), begun(&timers), begun(&fetches)];
        assert_eq!(all(), [2, 0, 2]);
        lanes.finish(TRANSACTIONS, 1);
        assert_eq!(all(), [2, 0, 3]);
        lanes.finish(TRANSACTIONS, 1);
        assert_eq!(all(), [2, 1, 3]);
    }

    #[test]
    fn a_single_slot_starves_nobody() {
        let lanes = &mut ReadLanes { weight_max: 1, ..ReadLanes::default() };
        let timers = push(lanes, TIMERS, 9);
        let fetches = push(lanes, FOREGROUND, 9);
        lanes.finish(TIMERS, 1);
        lanes.finish(FOREGROUND, 1);
        assert_eq!([begun(&timers), begun(&fetches)], [2, 1]);
    }

    #[test]
    fn only_overdue_reads_are_rejected() {
        let queue = ReadQueue::new(1);
        let reads = push(&mut queue.0.borrow_mut(), FOREGROUND, 3);
        let timeout = Duration::from_secs(30);
        queue.reject_overdue(reads[1].since + timeout, timeout);
        assert_eq!(queue.0.borrow().lanes[FOREGROUND].len(), 2);
        queue.reject_overdue(Instant::now() + 2 * timeout, timeout);
        queue.0.borrow_mut().finish(FOREGROUND, 1);
        assert_eq!(begun(&reads), 1);
    }
}
