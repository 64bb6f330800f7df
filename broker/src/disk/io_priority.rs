//! Gives the log's durable writes priority over reads for consumers that catch up.
//!
//! On a disk that has long reads to do, a short write waits for them, and then its flush waits for
//! the next ones: 100 KiB that take 0.6 ms alone took 8 ms beside one reader (measured). So a
//! thread that reads pauses while durable writes are in progress, but not longer than it has been
//! reading: at worst it keeps half of the disk. A thread that finds everything in the page cache
//! does not pause. Direct reads ahead of a consumer cannot pause like this, so shards use them only
//! while their disk has hardly any durable writes.

use crate::sys::blocks_read_by_thread;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Interval between checks for writes in flight.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// A disk is busy with durable writes if it has this many in [`RATE_WINDOW_US`]. Commits and flush
/// marks alone are fewer.
const BUSY_WRITES_MIN: u32 = 5;
const RATE_WINDOW_US: u64 = 250_000;
/// It stays busy for this long, so that a stall or a pause of a producer does not start long reads.
const BUSY_HOLD_US: u64 = 1_000_000;

/// Counts the durable writes in flight, by shard.
#[derive(Debug)]
pub(crate) struct DurableWritesInFlight {
    shards: Vec<PaddedCounter>,
}

/// A counter padded to two cache lines, which the processor fetches together, because executors
/// count each write here.
#[derive(Debug, Default)]
#[repr(align(128))]
struct PaddedCounter {
    in_flight: AtomicU32,
    /// Wraps around.
    begun: AtomicU32,
}

impl DurableWritesInFlight {
    pub(crate) fn new(shards: usize) -> DurableWritesInFlight {
        DurableWritesInFlight { shards: (0..shards).map(|_| PaddedCounter::default()).collect() }
    }

    /// Counts a durable write as in flight until the result is dropped.
    pub(crate) fn begin(&self, shard: u16) -> impl Drop {
        let PaddedCounter { in_flight, begun } = &self.shards[usize::from(shard)];
        in_flight.fetch_add(1, Ordering::Relaxed);
        begun.fetch_add(1, Ordering::Relaxed);
        DropGuard::new((), move |()| _ = in_flight.fetch_sub(1, Ordering::Relaxed))
    }
}

/// Finds out whether the shards of one disk keep it busy with durable writes.
#[derive(Debug)]
pub(crate) struct DurableWriteRate {
    shards_on_disk: Vec<usize>,
    /// When the current window began, and the count of writes then.
    window_start: (u64, u32),
    busy_until_us: u64,
}

impl DurableWriteRate {
    pub(crate) fn new(shards_on_disk: Vec<usize>) -> DurableWriteRate {
        DurableWriteRate { shards_on_disk, window_start: (0, 0), busy_until_us: 0 }
    }

    /// Takes a sample. Must be called several times a second.
    pub(crate) fn is_busy(&mut self, writes: &DurableWritesInFlight, now_us: u64) -> bool {
        let counts = self.shards_on_disk.iter().map(|shard| &writes.shards[*shard].begun);
        let count = counts.map(|it| it.load(Ordering::Relaxed)).fold(0, u32::wrapping_add);
        let (start_us, start_count) = self.window_start;
        if count.wrapping_sub(start_count) >= BUSY_WRITES_MIN {
            self.busy_until_us = now_us + BUSY_HOLD_US;
        }
        if now_us >= start_us + RATE_WINDOW_US {
            self.window_start = (now_us, count);
        }
        now_us < self.busy_until_us
    }
}

/// Pauses a thread that reads from a disk in favour of durable writes.
#[derive(Debug)]
pub(crate) struct ReadThrottle {
    writes: Arc<DurableWritesInFlight>,
    /// The shards on its disk.
    shards_on_disk: Vec<usize>,
    blocks_read: u64,
    /// Time spent reading since bytes last came from the disk.
    read_time: Duration,
    /// How long the thread may still pause.
    pause_budget: Duration,
    /// Limit of `pause_budget`: a stalled disk delays consumers no longer than this.
    pause_max: Duration,
}

impl ReadThrottle {
    pub(crate) fn new(
        writes: Arc<DurableWritesInFlight>,
        shards: Vec<usize>,
        pause_max: Duration,
    ) -> ReadThrottle {
        let read_time = Duration::ZERO;
        let pause_budget = Duration::ZERO;
        ReadThrottle {
            writes,
            shards_on_disk: shards,
            blocks_read: 0,
            read_time,
            pause_budget,
            pause_max,
        }
    }

    /// Lets durable writes go first. Must be called before each read.
    pub(crate) fn yield_to_writes(&mut self) {
        // A system call tells whether the bytes came from the disk. It is not needed while nothing
        // is written.
        if !self.read_time.is_zero() && self.has_writes_in_flight() {
            self.update_budget(blocks_read_by_thread());
        }
        while !self.pause_budget.is_zero() && self.has_writes_in_flight() {
            let started = Instant::now();
            std::thread::sleep(POLL_INTERVAL);
            self.pause_budget = self.pause_budget.saturating_sub(started.elapsed());
        }
    }

    /// Records time spent reading, from the disk or from the page cache.
    pub(crate) fn record_read(&mut self, time: Duration) {
        self.read_time += time;
    }

    fn has_writes_in_flight(&self) -> bool {
        self.shards_on_disk
            .iter()
            .any(|shard| self.writes.shards[*shard].in_flight.load(Ordering::Relaxed) > 0)
    }

    fn update_budget(&mut self, blocks_read: u64) {
        if blocks_read != self.blocks_read {
            self.blocks_read = blocks_read;
            self.pause_budget =
                (self.pause_budget + std::mem::take(&mut self.read_time)).min(self.pause_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn new_throttle() -> (Arc<DurableWritesInFlight>, ReadThrottle) {
        let writes = Arc::new(DurableWritesInFlight::new(3));
        let reader = ReadThrottle::new(Arc::clone(&writes), vec![0, 2], 20 * MS);
        (writes, reader)
    }

    #[test]
    fn a_reader_yields_to_writes_for_as_long_as_it_has_read() {
        let (writes, mut reader) = new_throttle();
        reader.record_read(3 * MS);
        reader.update_budget(8);
        reader.yield_to_writes();
        assert_eq!(reader.pause_budget, 3 * MS, "nothing is written");
        let elsewhere = writes.begin(1);
        reader.yield_to_writes();
        assert_eq!(reader.pause_budget, 3 * MS, "another disk's");
        drop(elsewhere);
        let here = writes.begin(2);
        reader.yield_to_writes();
        assert_eq!(reader.pause_budget, Duration::ZERO);
        // The reader continues although the write does not end.
        reader.yield_to_writes();
        drop(here);
        reader.record_read(1000 * MS);
        reader.update_budget(16);
        assert_eq!(reader.pause_budget, 20 * MS);
    }

    #[test]
    fn a_disk_is_busy_while_its_own_shards_write_often() {
        let writes = DurableWritesInFlight::new(3);
        let mut rate = DurableWriteRate::new(vec![0, 2]);
        let mut now_us = 0;
        let mut samples = |shard, writes_each_sample| {
            Vec::from_iter((0..20).map(|_| {
                (0..writes_each_sample).for_each(|_| drop(writes.begin(shard)));
                now_us += 100_000;
                rate.is_busy(&writes, now_us)
            }))
        };
        assert_eq!(samples(0, 1), [false; 20], "a commit now and then");
        assert_eq!(samples(1, 100), [false; 20], "another disk");
        assert_eq!(samples(2, BUSY_WRITES_MIN), [true; 20]);
        let pause = samples(2, 0);
        assert_eq!((pause[5], pause[19]), (true, false));
    }

    #[test]
    fn reads_from_the_page_cache_do_not_pause() {
        let (writes, mut reader) = new_throttle();
        let _write = writes.begin(0);
        reader.record_read(MS);
        reader.update_budget(0);
        assert_eq!(reader.pause_budget, Duration::ZERO);
        reader.record_read(MS);
        reader.update_budget(8);
        assert_eq!(
            reader.pause_budget,
            2 * MS,
            "a window is read ahead while the last one is sent"
        );
    }
}
