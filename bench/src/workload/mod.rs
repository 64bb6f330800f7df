//! Workload files of the OpenMessaging benchmark.
//!
//! Invariants:
//! - each key is honoured or rejected, and none is ignored;
//! - numbers have the same meaning as in that benchmark: rates and backlog over all topics, sizes
//!   in bytes, times in minutes.
//!
//! There are two differences, because each message has a stamp of 40 bytes that shows lost,
//! duplicated and corrupt messages. Bodies are at least that long, and begin with the stamp.

mod check;
mod error;
mod file;
mod keys;

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde::de::IgnoredAny;

pub use error::InvalidWorkload;
pub use file::{KeyDistributor, WorkloadFile};

use crate::args::WorkloadLimits;
use error::reject;
use ringmq_load::payload::BodyFillers;

impl WorkloadFile {
    /// Reads a file and the payload that it names.
    pub fn read(
        path: &Path,
        limits: &WorkloadLimits,
    ) -> Result<(WorkloadFile, BodyFillers), InvalidWorkload> {
        let named =
            |error: &dyn fmt::Display| InvalidWorkload(format!("{}: {error}", path.display()));
        let text = ringmq_text::read(path).map_err(|error| named(&error))?;
        let workload = WorkloadFile::parse(&text).map_err(|error| named(&error))?;
        ringmq_text::check_value(&workload.name).map_err(|error| named(&error))?;
        check::check_size(&workload, limits).map_err(|error| named(&error))?;
        let fillers = workload.body_fillers(path).map_err(|error| named(&error))?;
        Ok((workload, fillers))
    }

    /// Parses and validates a file's text.
    pub fn parse(text: &str) -> Result<WorkloadFile, InvalidWorkload> {
        let wrong = |error: serde_saphyr::Error| InvalidWorkload(error.to_string());
        let keys: BTreeMap<String, IgnoredAny> = serde_saphyr::from_str(text).map_err(wrong)?;
        keys.keys().try_for_each(|key| keys::check_key(key))?;
        let workload: WorkloadFile = serde_saphyr::from_str(text).map_err(wrong)?;
        check::check_values(&workload)?;
        Ok(workload)
    }

    /// The content of bodies. `path` is the workload file, beside which a payload file may lie.
    pub fn body_fillers(&self, path: &Path) -> Result<BodyFillers, InvalidWorkload> {
        const SEED: u64 = 0x6f6d_6221;
        let Some(file) = &self.payload_file else {
            let ratio = self.random_bytes_ratio;
            let pool = self.randomized_payload_pool_size;
            return Ok(BodyFillers::random(SEED, self.message_size, ratio, pool));
        };
        // As in the benchmark: below the working directory. The examples have theirs beside the
        // file.
        let beside = path.parent().unwrap_or(Path::new("."));
        let candidates = [file.clone(), beside.join(file), beside.join("..").join(file)];
        let Some(bytes) = candidates.iter().find_map(|candidate| fs::read(candidate).ok()) else {
            let tried: Vec<String> =
                candidates.iter().map(|candidate| candidate.display().to_string()).collect();
            return reject(format!("payloadFile is at none of {}", tried.join(", ")));
        };
        if bytes.len() != self.message_size {
            return reject(format!(
                "payloadFile has {} bytes and messageSize is {}",
                bytes.len(),
                self.message_size
            ));
        }
        Ok(BodyFillers::fixed(bytes))
    }

    /// Warm-up and the test itself, times `scale`.
    pub fn warm_up_and_test_durations(&self, scale: f64) -> (Duration, Duration) {
        let minutes = |minutes: f64| Duration::from_secs_f64(minutes * 60.0 * scale);
        (minutes(self.warmup_duration_minutes), minutes(self.test_duration_minutes))
    }

    /// Bytes of the backlog that is built before consumers start, over all topics and
    /// subscriptions.
    pub fn backlog_bytes(&self, scale: f64) -> u64 {
        (self.consumer_backlog_size_gb * f64::from(1 << 30) * scale) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "
name: 1 topic / 16 partitions / 1Kb
topics: 1
partitionsPerTopic: 16
messageSize: 1024
useRandomizedPayloads: true
randomBytesRatio: 0.5
randomizedPayloadPoolSize: 100
subscriptionsPerTopic: 2
consumerPerSubscription: 3
producersPerTopic: 4
producerRate: 50000
consumerBacklogSizeGB: 0
testDurationMinutes: 15
";

    fn error_after_replacing(from: &str, to: &str) -> String {
        assert!(FILE.contains(from), "{from}");
        WorkloadFile::parse(&FILE.replace(from, to)).expect_err(to).to_string()
    }

    #[test]
    fn a_file_is_read_as_it_is() {
        let workload = WorkloadFile::parse(FILE).unwrap();
        assert_eq!((workload.topics, workload.partitions_per_topic), (1, 16));
        assert_eq!((workload.message_size, workload.producer_rate), (1_024, 50_000));
        assert_eq!(workload.key_distributor, KeyDistributor::NoKey);
        let (warm_up, test) = workload.warm_up_and_test_durations(0.01);
        assert_eq!((warm_up, test), (Duration::from_millis(600), Duration::from_secs(9)));
        let keyed = FILE.to_owned() + "keyDistributor: \"KEY_ROUND_ROBIN\"\n# a comment\n";
        assert_eq!(
            WorkloadFile::parse(&keyed).unwrap().key_distributor,
            KeyDistributor::KeyRoundRobin
        );
    }

    #[test]
    fn unknown_keys_are_rejected_with_a_suggestion() {
        let text = error_after_replacing("messageSize", "messagesize");
        assert_eq!(text, "unknown key messagesize: did you mean messageSize?");
        let text = error_after_replacing("producersPerTopic", "producerPerTopic");
        assert!(text.ends_with("did you mean producersPerTopic?"), "{text}");
        let text = error_after_replacing("topics: 1", "topics: 1\nflavour: sweet");
        assert!(text.contains("unknown key flavour; a workload has name, topics"), "{text}");
    }

    #[test]
    fn invalid_values_are_rejected() {
        assert!(error_after_replacing("messageSize: 1024", "messageSize: 10").contains("stamp"));
        assert!(error_after_replacing("topics: 1", "topics: 0").contains("topics"));
        assert!(error_after_replacing("Minutes: 15", "Minutes: 0").contains("testDurationMinutes"));
        assert!(
            error_after_replacing("producerRate: 50000", "producerRate: fast").contains("fast")
        );
        assert!(
            error_after_replacing("randomBytesRatio: 0.5", "randomBytesRatio: 50")
                .contains("from 0 to 1")
        );
        assert!(
            error_after_replacing("useRandomizedPayloads: true\n", "")
                .contains("payloadFile is missing")
        );
        assert!(error_after_replacing("PoolSize: 100", "PoolSize: 0").contains("at least 1"));
        assert!(error_after_replacing("producerRate: 50000\n", "").contains("producerRate"));
        assert!(
            error_after_replacing("topics: 1", "topics: 1\nkeyDistributor: SOME").contains("SOME")
        );
        assert!(error_after_replacing("topics: 1", "topics: 1\ntopics: 2").contains("topics"));
        let both = error_after_replacing(
            "useRandomizedPayloads: true",
            "useRandomizedPayloads: true\npayloadFile: a",
        );
        assert!(both.contains("exclude each other"), "{both}");
    }

    #[test]
    fn payload_files_are_found_beside_the_workload_and_must_fit() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir_all(directory.path().join("payload")).unwrap();
        let text = FILE
            .replace("useRandomizedPayloads: true\n", "payloadFile: payload/p.data\n")
            .replace("randomBytesRatio: 0.5\n", "")
            .replace("randomizedPayloadPoolSize: 100\n", "");
        let path = directory.path().join("w.yaml");
        fs::write(&path, text).unwrap();
        let limits = WorkloadLimits::default();
        let error = WorkloadFile::read(&path, &limits).unwrap_err().to_string();
        assert!(error.contains("payloadFile is at none of payload/p.data"), "{error}");
        fs::write(directory.path().join("payload/p.data"), [7; 1_000]).unwrap();
        let error = WorkloadFile::read(&path, &limits).unwrap_err().to_string();
        assert!(error.contains("has 1000 bytes and messageSize is 1024"), "{error}");
        fs::write(directory.path().join("payload/p.data"), [7; 1_024]).unwrap();
        assert!(WorkloadFile::read(&path, &limits).is_ok());
    }
}
