//! Reads topics from the copy of a data directory. The core's recovery reads each shard's files, and
//! all that it would write is dropped.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use ringmq_broker::file_names::index_name;
use ringmq_core::interface::{DiskError, LogFiles};
use ringmq_core::moves::{SavedLog, SavedTopic};
use ringmq_core::{SegmentFile, ShardConfig};
use ringmq_schema::names::check_application_topic;

use crate::directory::{LogDirectory, ShardDirectory};
use crate::error::OfflineError;
use crate::report::Reporter;
use crate::segment_reader::SegmentReader;

/// The copy of a broker's data directory.
pub struct BrokerCopy {
    /// The name of the broker.
    pub broker: String,
    logs: Rc<[SavedLog]>,
}

impl BrokerCopy {
    /// Replays the logs in the copy of a data directory.
    pub fn read(path: &Path, reporter: Reporter) -> Result<BrokerCopy, OfflineError> {
        let directory = LogDirectory::find(path, reporter)?;
        let shown = path.display();
        if directory.is_open_by_broker {
            let advice = "make a copy with `ringmq log copy`, and name that";
            return Err(OfflineError::new(format!("a broker has {shown} open"), advice));
        }
        let is_whole = |shards: u16| {
            directory.shards.len() == usize::from(shards)
                && directory.shards.iter().all(|it| !it.missing)
        };
        let Some(identity) = directory.identity.clone().filter(|it| is_whole(it.shards)) else {
            let advice = "name a data directory with all its shards";
            return Err(OfflineError::new(
                format!("{shown} is only a part of a broker's data"),
                advice,
            ));
        };
        let mut logs = Vec::new();
        for (shard, files) in (0..).zip(directory.shards) {
            let config =
                ShardConfig::new(shard, identity.shards, files.log_identity.map_or(0, |it| it.id));
            let log = SavedLog::open(
                &config,
                Box::new(ReadOnlyLogFiles { directory: files, open: None }),
            );
            logs.push(log.map_err(|error| {
                OfflineError::new(
                    format!("{shown}: {error}"),
                    "`ringmq log verify` checks the directory",
                )
            })?);
        }
        Ok(BrokerCopy { broker: identity.broker, logs: logs.into() })
    }

    /// The names of its topics, without those of retries, dead letters and servers.
    pub fn application_topics(&self) -> Vec<String> {
        let all = self.logs.first().into_iter().flat_map(SavedLog::topic_names);
        all.filter(|it| check_application_topic(it).is_ok()).map(str::to_owned).collect()
    }

    /// The settings, queues and messages that the copy has of a topic.
    pub fn topic(&self, topic: &str) -> Result<SavedTopic, OfflineError> {
        SavedTopic::find(&self.logs, &self.broker, topic).ok_or_else(|| {
            let message = format!("the copy of {} has no topic {topic}", self.broker);
            OfflineError::not_found(
                message,
                "choose an earlier backup, or an earlier time with --at",
            )
        })
    }
}

/// The files of one shard, which are never changed.
struct ReadOnlyLogFiles {
    directory: ShardDirectory,
    /// The segment that was read last, by its base.
    open: Option<(u64, SegmentReader)>,
}

impl ReadOnlyLogFiles {
    fn index_path(&self, base: u64) -> PathBuf {
        self.directory.path.join(index_name(base))
    }

    fn read_segment(&mut self, position: u64, out: &mut [u8]) -> io::Result<()> {
        let ShardDirectory { segments, staging_ring_units, .. } = &self.directory;
        let earlier = &segments[..segments.partition_point(|(it, _)| it.base <= position)];
        let (SegmentFile { base, .. }, path) = earlier.last().ok_or(io::ErrorKind::NotFound)?;
        let reader = match self.open.take().filter(|(open, _)| open == base) {
            Some((_, reader)) => reader,
            None => SegmentReader::open(path, *base, staging_ring_units)?,
        };
        self.open.insert((*base, reader)).1.read(position, out)
    }

    fn failure(&self, at: u64, error: &io::Error) -> DiskError {
        let operation = format!("reading {} at {at}", self.directory.path.display());
        DiskError { operation, reason: error.to_string() }
    }
}

impl LogFiles for ReadOnlyLogFiles {
    fn segments(&mut self) -> Result<Vec<SegmentFile>, DiskError> {
        Ok(self.directory.segments.iter().map(|(file, _)| *file).collect())
    }

    fn read(&mut self, position: u64, out: &mut [u8]) -> Result<(), DiskError> {
        self.read_segment(position, out).map_err(|error| self.failure(position, &error))
    }

    fn index_bytes(&mut self, base: u64) -> Result<Option<u64>, DiskError> {
        Ok(self.index_path(base).metadata().ok().map(|it| it.len()))
    }

    fn read_index(&mut self, base: u64, at: u64, out: &mut [u8]) -> Result<(), DiskError> {
        let read = File::open(self.index_path(base)).and_then(|file| file.read_exact_at(out, at));
        read.map_err(|error| self.failure(base, &error))
    }

    fn replica_page(&mut self) -> Result<Vec<u8>, DiskError> {
        Ok(Vec::new())
    }

    fn write_zeros(&mut self, _: u64, _: u64) -> Result<(), DiskError> {
        Ok(())
    }

    fn write_repair(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn write_index(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn remove_index(&mut self, _: u64) -> Result<(), DiskError> {
        Ok(())
    }

    fn remove_segment(&mut self, _: u64) -> Result<(), DiskError> {
        Ok(())
    }

    fn write_replica_page(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
}
