//! Limits that were measured earlier: the newest `limits.json`, beside a result or in the cache of
//! this host.
//!
//! Invariants:
//! - a result is never compared with limits of another kernel, processor or number of cores;
//! - every report that uses them says when they were measured.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::results::HardwareLimits;
use crate::environment::{HostEnvironment, format_utc, since_epoch_ms};
use crate::json::{SCHEMA_VERSION, write_json};

/// Name of the file, beside results and in the cache.
pub const FILE: &str = "limits.json";

/// The content of a `limits.json` file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LimitsFile {
    /// Version of the file format.
    pub schema: u32,
    /// The host and time of the measurement.
    pub environment: HostEnvironment,
    /// The measured limits.
    #[serde(flatten)]
    pub limits: HardwareLimits,
}

/// Limits that a report is compared with, and where they are from.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BaselineLimits {
    /// `interleaved` if measured during the run, otherwise the path of the file.
    pub source: String,
    /// When the limits were measured.
    pub measured_at_ms: u64,
    /// The measured limits.
    #[serde(flatten)]
    pub limits: HardwareLimits,
}

/// The directory in which this host caches its limits; `None` without a home directory.
pub fn cache_directory() -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let cache = set("XDG_CACHE_HOME").or_else(|| Some(set("HOME")?.join(".cache")))?;
    Some(cache.join("ringmq-bench"))
}

/// Writes the file into each of `directories`.
pub fn save(document: &LimitsFile, directories: &[&Path]) -> anyhow::Result<()> {
    directories.iter().try_for_each(|directory| write_json(directory, FILE, document))
}

impl LimitsFile {
    /// Wraps limits that were just measured.
    pub fn new(environment: HostEnvironment, limits: HardwareLimits) -> LimitsFile {
        LimitsFile { schema: SCHEMA_VERSION, environment, limits }
    }
}

impl BaselineLimits {
    /// Wraps limits whose measurement was interleaved with a run.
    pub fn interleaved(limits: HardwareLimits) -> BaselineLimits {
        BaselineLimits { source: INTERLEAVED.to_owned(), measured_at_ms: since_epoch_ms(), limits }
    }

    /// Describes the source and age of the limits.
    pub fn describe_source(&self) -> String {
        if self.source == INTERLEAVED {
            return "measured interleaved with the run".to_owned();
        }
        let minutes = since_epoch_ms().saturating_sub(self.measured_at_ms) / 60_000;
        let age = match minutes {
            0..120 => format!("{minutes} min"),
            120..2_880 => format!("{} h", minutes / 60),
            _ => format!("{} days", minutes / 1_440),
        };
        format!("measured {age} ago, {} ({})", format_utc(self.measured_at_ms), self.source)
    }
}

const INTERLEAVED: &str = "interleaved";

/// The newest limits in `directories` of a host like this one. Files that cannot be read are
/// skipped.
pub fn find_newest(here: &HostEnvironment, directories: &[&Path]) -> Option<BaselineLimits> {
    let found = directories.iter().filter_map(|directory| {
        let path = directory.join(FILE);
        let document: LimitsFile = serde_json::from_slice(&std::fs::read(&path).ok()?).ok()?;
        let there = &document.environment;
        let same = |host: &HostEnvironment| (host.cpu.clone(), host.cores, host.kernel.clone());
        (document.schema == SCHEMA_VERSION && same(there) == same(here)).then(|| BaselineLimits {
            source: path.display().to_string(),
            measured_at_ms: there.started_at_ms,
            limits: document.limits,
        })
    });
    found.max_by_key(|used| used.measured_at_ms)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::record::LatencyHistogram;

    /// Sample limits: 120 µs, 50 µs, 8 µs, 2 GB/s, 4 GB/s, 1 GB/s.
    pub(crate) fn sample_limits() -> HardwareLimits {
        let at = |ns| {
            let mut latencies = LatencyHistogram::default();
            latencies.add(ns, 1);
            latencies.summary()
        };
        HardwareLimits {
            durable_write_4kib: at(120_000),
            sequential_write_1mib_qd4_bytes_per_second: 2e9,
            loopback_round_trip_256b_two_cpus: at(50_000),
            loopback_round_trip_256b_one_cpu: at(8_000),
            loopback_one_stream_bytes_per_second: 4e9,
            sendfile_cold_bytes_per_second: Some(1e9),
        }
    }

    #[test]
    fn the_newest_of_this_host_is_found() {
        let old = tempfile::tempdir().unwrap();
        let new = tempfile::tempdir().unwrap();
        let here = HostEnvironment::read(Path::new("."));
        let mut at = LimitsFile::new(here.clone(), sample_limits());
        assert!(find_newest(&here, &[old.path()]).is_none());
        for (directory, when) in [(&old, 5), (&new, 9)] {
            at.environment.started_at_ms = when;
            save(&at, &[directory.path()]).unwrap();
        }
        let used = find_newest(&here, &[new.path(), old.path()]).unwrap();
        assert_eq!((used.measured_at_ms, used.limits.clone()), (9, sample_limits()));
        assert!(used.source.contains(&new.path().display().to_string()));
        at.environment.kernel = "another".to_owned();
        save(&at, &[new.path()]).unwrap();
        assert_eq!(find_newest(&here, &[new.path(), old.path()]).unwrap().measured_at_ms, 5);
    }
}
