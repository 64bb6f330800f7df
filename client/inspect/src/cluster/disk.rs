//! When a disk will be full, if it fills as it did in the last hour.

use ringmq::ShardStatus;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The window of history that the forecast uses, and the minimum that it needs.
const WINDOW: Duration = Duration::from_secs(3600);
const WINDOW_MIN: Duration = Duration::from_secs(600);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);

/// The shard whose disk has the least space above its minimum free space.
pub fn shard_with_fullest_disk<'a>(
    shards: impl IntoIterator<Item = &'a ShardStatus>,
) -> Option<&'a ShardStatus> {
    let left =
        |it: &&ShardStatus| i128::from(it.disk_free_bytes) - i128::from(it.disk_reserve_bytes);
    // A shard that has not measured its disk yet comes last.
    shards.into_iter().min_by_key(|it| (it.disk_bytes == 0, left(it)))
}

/// Free space of a broker's fullest disk over time.
#[derive(Debug, Default)]
pub(super) struct FreeSpaceHistory(VecDeque<(Instant, u64)>);

impl FreeSpaceHistory {
    /// Records the free space, and returns the time until the broker rejects writes. `None`: free
    /// space is not shrinking, or the history is too short.
    pub(super) fn record_and_forecast_full(
        &mut self,
        status: &ShardStatus,
        now: Instant,
    ) -> Option<Duration> {
        self.time_until_full(status.disk_free_bytes, status.disk_reserve_bytes, now)
    }

    fn time_until_full(&mut self, free: u64, reserve: u64, now: Instant) -> Option<Duration> {
        if self.0.back().is_none_or(|(at, _)| now.duration_since(*at) >= SAMPLE_INTERVAL) {
            self.0.push_back((now, free));
        }
        while self.0.front().is_some_and(|(at, _)| now.duration_since(*at) > WINDOW) {
            self.0.pop_front();
        }
        let (since, before) = *self.0.front()?;
        let elapsed = now.duration_since(since);
        let filled =
            before.checked_sub(free).filter(|filled| *filled > 0 && elapsed >= WINDOW_MIN)?;
        let left = free.saturating_sub(reserve) as f64;
        Duration::try_from_secs_f64(left / filled as f64 * elapsed.as_secs_f64()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_until_full_follows_the_fill_rate() {
        let begin = Instant::now();
        let mut disk = FreeSpaceHistory::default();
        let minute = |count: u64| begin + Duration::from_secs(60 * count);
        assert_eq!(disk.time_until_full(1000, 100, minute(0)), None);
        assert_eq!(disk.time_until_full(950, 100, minute(5)), None, "too little is known");
        // 100 bytes were used in 10 minutes, and 800 are left.
        assert_eq!(disk.time_until_full(900, 100, minute(10)), Some(Duration::from_secs(80 * 60)));
        assert_eq!(disk.time_until_full(1000, 100, minute(20)), None, "retention made room");
    }
}
