//! Deletes the restore points that `--keep` does not need, and their objects.
//!
//! Invariants:
//! - a point is deleted before its objects;
//! - a point is deleted only after each object of a later one has been read back intact. Those that
//!   the oldest point has too are not read again: if they are bad, so is all that would be deleted;
//! - neither an outage nor one wrong clock makes a point expire;
//! - nothing is deleted that the newest listed point or a later one uses, so rounds may run meanwhile.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use super::manifest::{BackupReadError, RestorePointName, download, object_round};
use super::metrics::BackupMetrics;
use super::store::BackupStore;
use crate::report::{epoch_ms, milliseconds};

pub(super) struct BackupPruner {
    pub(super) retention: Duration,
    store: Arc<BackupStore>,
    metrics: Arc<BackupMetrics>,
    /// Rounds do not wait for the downloads, which can be as long as an hour's uploads.
    is_continuous: bool,
    running: Option<JoinHandle<BTreeSet<String>>>,
    bad_objects: BTreeSet<String>,
}

impl BackupPruner {
    pub(super) fn new(
        store: &Arc<BackupStore>,
        metrics: &Arc<BackupMetrics>,
        keep: Option<Duration>,
        is_continuous: bool,
    ) -> BackupPruner {
        BackupPruner {
            retention: keep.unwrap_or(Duration::MAX),
            store: Arc::clone(store),
            metrics: Arc::clone(metrics),
            is_continuous,
            running: None,
            bad_objects: BTreeSet::new(),
        }
    }

    /// Starts to prune a store with these points and objects, unless that is going on. A failure
    /// is only reported: a store that rejects deletions still gets new points.
    pub(super) fn start(&mut self, points: Vec<RestorePointName>, objects: Vec<String>) {
        let mut bad = self.bad_objects().clone();
        let times: Vec<u64> = points.iter().map(|point| point.time_ms).collect();
        let kept = oldest_needed(&times, epoch_ms(SystemTime::now()), milliseconds(self.retention));
        let Some(kept) = kept.filter(|_| self.running.is_none()) else { return };
        let (store, metrics) = (Arc::clone(&self.store), Arc::clone(&self.metrics));
        self.running = Some(std::thread::spawn(move || {
            let reason = match prune(&store, &points, points[kept].round, objects, &mut bad) {
                Ok(()) => return BTreeSet::new(),
                Err(BackupReadError::MissingOrCorruptObject { name, state }) => {
                    format!("{}/{name} is {state}, and later ones use it", store.url)
                }
                Err(BackupReadError::Other(failure)) => {
                    format!("{}; {}", failure.message, failure.advice)
                }
            };
            metrics.count_failure();
            store.reporter.warn(&format!("old restore points stay: {reason}"));
            bad
        }));
    }

    /// The objects that were found missing or corrupt, which no new point may use.
    pub(super) fn bad_objects(&mut self) -> &BTreeSet<String> {
        if let Some(thread) = self.running.take_if(|it| it.is_finished() || !self.is_continuous) {
            self.bad_objects = thread.join().unwrap_or_else(|it| std::panic::resume_unwind(it));
        }
        &self.bad_objects
    }
}

/// The index of the newest point that is at least `retention_ms` old. `times_ms` is in the order of
/// the rounds.
///
/// A point is no younger than a later one, whatever its clock said. Its age counts up to the newest
/// point, and without the longest pause between two points: that may be a clock jump or an outage.
fn oldest_needed(times_ms: &[u64], now_ms: u64, retention_ms: u64) -> Option<usize> {
    let newest_ms = now_ms.min(*times_ms.last()?);
    let (mut earliest_ms, mut longest_pause_ms) = (newest_ms, 0);
    times_ms.iter().rposition(|&time_ms| {
        longest_pause_ms = earliest_ms.saturating_sub(time_ms).max(longest_pause_ms);
        earliest_ms = earliest_ms.min(time_ms);
        newest_ms - earliest_ms - longest_pause_ms >= retention_ms
    })
}

/// Deletes the points before `round`, if that round's are whole. Adds to `bad` what is not.
fn prune(
    store: &BackupStore,
    points: &[RestorePointName],
    round: u64,
    mut objects: Vec<String>,
    bad: &mut BTreeSet<String>,
) -> Result<(), BackupReadError> {
    let mut used = HashSet::new();
    // A request that timed out may have stored a second point of this round.
    for name in points.iter().filter(|it| it.round == round) {
        let (point, manifest) = name.read_with_manifest(store)?;
        used.extend(manifest.objects_with_pages(&point));
    }
    let expired: Vec<_> = points.iter().filter(|it| it.round < round).collect();
    if let Some(oldest) = expired.first() {
        // While a known object holds up the deletion, the others need not be downloaded each time.
        let known: Vec<String> = bad.iter().filter(|it| used.contains(*it)).cloned().collect();
        read_back(store, &known, bad)?;
        let is_unread =
            |name: &&String| oldest.round == 1 || object_round(name) > Some(oldest.round);
        read_back(store, &Vec::from_iter(used.iter().filter(is_unread).cloned()), bad)?;
    }
    store.delete(expired.iter().map(|it| it.name.clone()).collect())?;
    objects.retain(|name| object_round(name).is_some_and(|it| it <= round) && !used.contains(name));
    Ok(store.delete(objects)?)
}

/// Downloads all these objects, so that the next round replaces each bad one.
fn read_back(
    store: &BackupStore,
    names: &[String],
    bad: &mut BTreeSet<String>,
) -> Result<(), BackupReadError> {
    let mut result = Ok(());
    for (name, content) in names.iter().zip(download(store, names.iter())) {
        match content {
            Ok(_) => {}
            Err(error @ BackupReadError::Other(_)) => return Err(error),
            Err(error) => {
                bad.insert(name.clone());
                result = Err(error);
            }
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use ringmq_test_support::random::SeededRng;

    use super::*;

    #[test]
    fn one_wrong_clock_expires_nothing_early_and_does_not_stop_expiry() {
        const INTERVAL_MAX: u64 = 100;
        for seed in 0..500 {
            let random = &mut SeededRng::new(seed);
            let retention = random.between(1, 2_000);
            let wrong_from = random.below(100);
            let wrong = wrong_from..wrong_from + random.between_skewed_low(1, 100);
            let error = random.between_skewed_low(1, 1 << 30) as i64 * random.pick(&[-1, 1]);
            let (mut true_times, mut times) = (Vec::new(), Vec::new());
            let mut now = 1 << 40;
            for round in 0..300 {
                now += random.between(INTERVAL_MAX / 2, INTERVAL_MAX);
                let clock =
                    u64::saturating_add_signed(now, error * i64::from(wrong.contains(&round)));
                if let Some(kept) = oldest_needed(&times, clock, retention) {
                    assert!(true_times[kept] + retention <= now, "seed {seed}, round {round}");
                    times.drain(..kept);
                    true_times.drain(..kept);
                }
                times.push(clock);
                true_times.push(now);
            }
            assert!(now - true_times[0] <= retention + 3 * INTERVAL_MAX, "seed {seed}");
        }
    }
}
