//! When a disk will be full, if it fills as it did in the last hour.

use ringmq::ShardStatus;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The past that counts, and the shortest past from which something follows.
const PAST: Duration = Duration::from_secs(3600);
const PAST_MIN: Duration = Duration::from_secs(600);
/// Pause between two remembered values.
const STEP: Duration = Duration::from_secs(60);

/// The shard whose disk has the least space above its watermark.
pub fn fullest<'a>(shards: impl IntoIterator<Item = &'a ShardStatus>) -> Option<&'a ShardStatus> {
    let left =
        |it: &&ShardStatus| i128::from(it.disk_free_bytes) - i128::from(it.disk_reserve_bytes);
    // A shard that has not measured its disk yet comes last.
    shards.into_iter().min_by_key(|it| (it.disk_bytes == 0, left(it)))
}

/// Free space of a broker's fullest disk over time.
#[derive(Debug, Default)]
pub(super) struct Disk(VecDeque<(Instant, u64)>);

impl Disk {
    /// Notes the free space, and returns how long it lasts until the broker refuses messages. `None`: it
    /// does not shrink, or too little is known.
    pub(super) fn note(&mut self, status: &ShardStatus, now: Instant) -> Option<Duration> {
        self.lasts(status.disk_free_bytes, status.disk_reserve_bytes, now)
    }

    fn lasts(&mut self, free: u64, reserve: u64, now: Instant) -> Option<Duration> {
        if self.0.back().is_none_or(|(at, _)| now.duration_since(*at) >= STEP) {
            self.0.push_back((now, free));
        }
        while self.0.front().is_some_and(|(at, _)| now.duration_since(*at) > PAST) {
            self.0.pop_front();
        }
        let (since, before) = *self.0.front()?;
        let past = now.duration_since(since);
        let filled = before.checked_sub(free).filter(|filled| *filled > 0 && past >= PAST_MIN)?;
        let left = free.saturating_sub(reserve) as f64;
        Duration::try_from_secs_f64(left / filled as f64 * past.as_secs_f64()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_fills_is_full_in_time() {
        let (begin, mut disk) = (Instant::now(), Disk::default());
        let minute = |count: u64| begin + Duration::from_secs(60 * count);
        assert_eq!(disk.lasts(1000, 100, minute(0)), None);
        assert_eq!(disk.lasts(950, 100, minute(5)), None, "too little is known");
        // 100 in 10 minutes, and 800 are left.
        assert_eq!(disk.lasts(900, 100, minute(10)), Some(Duration::from_secs(80 * 60)));
        assert_eq!(disk.lasts(1000, 100, minute(20)), None, "retention made room");
    }
}
