//! One seeded history of backups and restores, with a bad store, a stale replica and a wrong clock.
//!
//! The oracle knows what the user sent, what the commands printed, and which kind of fault was on.
//! It reads no object.

use super::backup_faults::{DAY_SECONDS, now_ms};
use super::object_store::{BackupFixture, URL, read_restored};
use ringmq_test_kit::CommandOutput;
use ringmq_tests::corruption::move_directory;
use ringmq_tests::fake_s3::StoreFaults;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

const STEPS: u64 = 8;

/// What the user knows of a restore point.
struct KnownPoint {
    /// The messages of the directory that was backed up.
    bodies: Vec<String>,
    /// When its command began.
    begun_at: Instant,
}

struct BackupHistory {
    fixture: BackupFixture,
    /// The steps in which the backup's clock is wrong, and by how many seconds.
    wrong_clock: (Range<u64>, i64),
    /// Whether the store has outages, and cuts downloads.
    has_transient_faults: bool,
    /// When each message was acknowledged at the latest.
    acknowledged_ms: BTreeMap<String, u64>,
    /// By the time that `log inspect` shows.
    known_points: BTreeMap<String, KnownPoint>,
    /// What it showed last, oldest round first.
    listed: Vec<String>,
    /// The store has corrupted an object that the oldest point did not have.
    has_corrupted: bool,
    /// The rules that this step has broken.
    findings: Vec<String>,
}

/// Returns the rules that the seed breaks.
pub(super) fn run(seed: u64) -> Vec<String> {
    eprintln!("[test] seed {seed}");
    let mut fixture = BackupFixture::new(seed);
    let random = &mut fixture.random;
    let wrong_from = random.between(1, STEPS - 2);
    let error = *random.pick(&[2 * DAY_SECONDS, 2 * DAY_SECONDS, -2 * DAY_SECONDS, 0]);
    let wrong_clock = (wrong_from..wrong_from + random.between(1, 4), error);
    let (page_keys, has_v2) = *random.pick(&[(1000, true), (2, true), (6, false)]);
    eprintln!("[test] wrong clock {wrong_clock:?}, pages of {page_keys} keys, V2 {has_v2}");
    let mut bucket = fixture.store.bucket();
    (bucket.listing.page_keys, bucket.listing.has_v2) = (page_keys, has_v2);
    drop(bucket);
    let mut history = BackupHistory {
        fixture,
        wrong_clock,
        has_transient_faults: seed.is_multiple_of(2),
        acknowledged_ms: BTreeMap::new(),
        known_points: BTreeMap::new(),
        listed: Vec::new(),
        has_corrupted: false,
        findings: Vec::new(),
    };
    let mut findings = Vec::new();
    for step in 0..STEPS {
        // A copy of a broker with two disks has only one.
        if seed % 4 != 3 && history.fixture.random.once_in(5) {
            history.lose_the_end_of_the_log(step);
        }
        history.run_step(step);
        let describe = |finding| format!("seed {seed}, step {step}: {finding}");
        findings.extend(history.findings.drain(..).map(describe));
    }
    findings
}

impl BackupHistory {
    fn send(&mut self, count: u64) {
        self.fixture.send(count);
        let body = self.fixture.kept_topic_bodies.last().unwrap().clone();
        self.acknowledged_ms.insert(body, now_ms());
    }

    /// The log loses what was backed up, and continues differently, as after a failover.
    fn lose_the_end_of_the_log(&mut self, step: u64) {
        let [data, older] = ["data", "older"].map(|name| self.fixture.host.directory.join(name));
        self.fixture.host.json("copy data older");
        self.send(200);
        self.back_up(step, "data", self.fixture.kept_topic_bodies.clone(), StoreFaults::default());
        self.fixture.kept_topic_bodies.pop();
        self.fixture.cluster.first_broker().kill();
        move_directory(&older, &data);
        self.fixture.cluster.first_broker().start();
    }

    fn run_step(&mut self, step: u64) {
        let count = self.fixture.random.below(500);
        self.send(count);
        let bodies = self.fixture.kept_topic_bodies.clone();
        // A copy is a replica that has stopped, while the master continues.
        let is_stale = self.fixture.random.once_in(4);
        if is_stale {
            self.fixture.host.json("copy data stale");
            self.send(0);
        }
        let is_killed = self.fixture.random.once_in(4);
        if is_killed {
            self.fixture.cluster.first_broker().kill();
        }
        if self.fixture.random.once_in(3) {
            self.corrupt_the_newest_round_once();
        }
        // With a short timeout, a busy machine would look like a store that never responds.
        let mut faults = StoreFaults { stalls: false, ..self.draw_transient_faults("PUT") };
        if step + 1 < STEPS {
            faults.failing_percent = *self.fixture.random.pick(&[0, 0, 2, 10]);
        }
        self.back_up(step, if is_stale { "stale" } else { "data" }, bodies, faults);
        // Deletions endanger the oldest restore point, and failed uploads the newest.
        self.restore_one(step.is_multiple_of(2));
        if is_stale {
            std::fs::remove_dir_all(self.fixture.host.directory.join("stale")).unwrap();
        }
        if is_killed {
            self.fixture.cluster.first_broker().start();
        }
    }

    /// Faults that every command must outlast.
    fn draw_transient_faults(&mut self, request: &'static str) -> StoreFaults {
        if !self.has_transient_faults {
            return StoreFaults::default();
        }
        let random = &mut self.fixture.random;
        let faults = StoreFaults::draw_transient(random, request);
        let stalls = random.once_in(4) && faults.cut_after_bytes.is_some();
        let cut_after_bytes = if stalls { Some(700_000) } else { faults.cut_after_bytes };
        StoreFaults { cut_after_bytes, stalls, ..faults }
    }

    fn corrupt_the_newest_round_once(&mut self) {
        let objects = &mut self.fixture.store.bucket().objects;
        let round = |name: &String| Some(name.strip_prefix("a/points/")?[..10].to_owned());
        let rounds: Vec<String> = objects.keys().filter_map(round).collect();
        if !self.has_corrupted && rounds.first() != rounds.last() {
            let prefix = format!("a/data/{}", rounds.last().unwrap());
            // The longest object is a chunk, and no page of the manifest.
            let uploaded = objects.iter_mut().filter(|(name, _)| name.starts_with(&prefix));
            if let Some((_, content)) = uploaded.max_by_key(|(_, content)| content.len()) {
                content[0] ^= 1;
                self.has_corrupted = true;
            }
        }
    }

    fn run_command(&self, line: &str, clock_error: i64, faults: &StoreFaults) -> CommandOutput {
        let mut command = self.fixture.host.command_with_clock_error(line, clock_error);
        if faults.stalls {
            command.env("AWS_TIMEOUT", "500ms");
        }
        self.fixture.store.bucket().faults = faults.clone();
        let output = CommandOutput::capture(&mut command);
        self.fixture.store.bucket().faults = StoreFaults::default();
        output
    }

    fn back_up(&mut self, step: u64, from: &str, bodies: Vec<String>, faults: StoreFaults) {
        let keep = Duration::from_secs(*self.fixture.random.pick(&[0, 1, 3600, 3600, 3600]));
        let line = format!("copy {from} {URL} --keep {}s -o json", keep.as_secs());
        let clock_error = self.wrong_clock.1 * i64::from(self.wrong_clock.0.contains(&step));
        let begun_at = Instant::now();
        let output = self.run_command(&line, clock_error, &faults);
        let before = std::mem::replace(&mut self.listed, self.fixture.host.restore_points(URL));

        for time in before.iter().filter(|time| !self.listed.contains(time)) {
            if self.known_points[time].begun_at.elapsed() < keep || Some(time) == before.last() {
                self.findings.push(format!("--keep {keep:?} has deleted the young point {time}"));
            }
        }
        for time in &self.listed {
            let point = KnownPoint { bodies: bodies.clone(), begun_at };
            self.known_points.entry(time.clone()).or_insert(point);
        }
        if output.code != Some(0) {
            if faults.failing_percent == 0 || !output.stderr.contains(URL) {
                self.findings.push(format!("a backup gave up under {faults:?}: {output:?}"));
            }
            return;
        }
        if self.listed.last().is_none_or(|newest| before.contains(newest)) {
            self.findings.push(format!("the new point is not listed: {:?}", self.listed));
        }
        // A point without a word on its data claims its own time.
        let printed = output.json();
        let point = &printed["restore_point"];
        let claimed_ms = point.get("data_time_ms").unwrap_or(&point["time_ms"]).as_u64();
        let is_missing = |body: &&String| {
            Some(self.acknowledged_ms[*body]) < claimed_ms && !bodies.contains(body)
        };
        if let Some(body) = self.fixture.kept_topic_bodies.iter().find(is_missing) {
            self.findings.push(format!("a point lacks {body} from before its time: {point}"));
        }
    }

    /// Restores the oldest or the newest point that is whole.
    fn restore_one(&mut self, is_oldest: bool) {
        let mut times = self.listed.clone();
        if !is_oldest {
            times.reverse();
        }
        for time in &times {
            let faults = self.draw_transient_faults("GET /b/");
            let output = self.run_command(&format!("copy {URL} new --at {time}"), 0, &faults);
            if output.code == Some(0) {
                let restored = read_restored(&self.fixture.host.directory.join("new"));
                if restored != self.known_points[time].bodies {
                    self.findings.push(format!("the point {time} has {restored:?}"));
                }
                return;
            }
            if !self.has_corrupted || !output.stderr.contains("is corrupt") {
                return self
                    .findings
                    .push(format!("a restore gave up under {faults:?}: {output:?}"));
            }
        }
        if !times.is_empty() {
            self.findings.push("the last whole restore point is deleted".to_owned());
        }
    }
}
