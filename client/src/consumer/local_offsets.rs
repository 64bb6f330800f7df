//! The file in which a broadcasting consumer keeps its offsets.
//!
//! It is a text with one line for each queue, and fields separated by tabs. The last line has a
//! checksum of all lines before it:
//!
//! ```text
//! ringmq-offsets  1  GROUP
//! TOPIC  0  *  0  MILLISECONDS
//! TOPIC  TOPIC-ID  BROKER  QUEUE  OFFSET
//! crc32  89abcdef
//! ```
//!
//! The line with `*` says when the consumer started in the topic.
//!
//! Invariants:
//! - the file is replaced as a whole, so that a crash leaves either the old one or the new one: a
//!   new file is written, synced and renamed, and then the directory is synced;
//! - one consumer uses the file at a time. Until it is closed, it holds a lock on another file
//!   beside this one;
//! - an offset applies only to the topic that it was written for, not for a later one with the same
//!   name.

use super::feed::OffsetCommit;
use crate::error::{Error, ErrorKind, Result};
use crate::queues::{AT_FIRST, AT_LAST};
use crate::types::{Queue, unix_ms};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

const MAGIC: &str = "ringmq-offsets";
const VERSION: &str = "1";
const CHECKSUM_TAG: &str = "crc32";

/// In a line with this as the broker name, the offset is the time when the consumer started in the
/// topic, in ms since the epoch.
const START_TIME_MARKER: &str = "*";
/// Allowance for the difference between the clocks of a broker and of this host, in ms. Delivering
/// an extra message is better than skipping one.
const CLOCK_SKEW_MS: i64 = 600_000;

/// Start offset of a consumer in a queue that is new to it.
#[derive(Debug, Clone)]
pub(super) struct QueueStartOffset {
    pub(super) queue: Queue,
    pub(super) topic_id: u32,
    pub(super) offset: u64,
}

/// Topic id and next offset to consume.
type TopicIdAndOffset = (u32, u64);
type OffsetsByQueue = BTreeMap<Queue, TopicIdAndOffset>;

/// The file-backed offset store of a broadcasting consumer.
pub(super) struct LocalOffsetStore {
    path: PathBuf,
    group: String,
    offsets: Mutex<OffsetsByQueue>,
    /// Locked while the start offsets of new queues are determined.
    pub(super) start_lock: tokio::sync::Mutex<()>,
    /// Locked while the file is written. It has the locked file, or `None` after the consumer was
    /// closed.
    lock_file: Mutex<Option<File>>,
}

/// Default path for the offsets of a group's instance, in the user's state directory.
pub(super) fn default_path(group: &str, instance: &str) -> Result<PathBuf> {
    let absolute = |name: &str| {
        let path = PathBuf::from(std::env::var_os(name)?);
        path.is_absolute().then_some(path)
    };
    let directory = absolute("XDG_STATE_HOME")
        .or_else(|| Some(absolute("HOME")?.join(".local/state")))
        .or_else(|| absolute("LOCALAPPDATA"))
        .ok_or_else(|| {
            let text = "XDG_STATE_HOME and HOME are not set; set the path with offsets_file()";
            Error::new(ErrorKind::Invalid, "subscribe", text).on(group)
        })?;
    let name = format!("{}@{}.offsets", escape_file_name(group), escape_file_name(instance));
    Ok(directory.join("ringmq").join("broadcasting").join(name))
}

/// Encodes a name so that it can be part of a file name on any system.
fn escape_file_name(name: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let escape =
        |byte: u8| if plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    name.bytes().map(escape).collect()
}

impl LocalOffsetStore {
    /// Locks the file and reads it. A corrupt file is reported and renamed, and the consumer starts
    /// as a new one.
    pub(super) async fn open(path: PathBuf, group: &str) -> Result<Arc<LocalOffsetStore>> {
        let shown = path.display().to_string();
        let group = group.to_owned();
        let opened = tokio::task::spawn_blocking(move || open(path, group)).await;
        let opened = opened.map_err(|_| Error::closed("open offsets"))?;
        opened.map(Arc::new).map_err(|error| error.on(shown))
    }

    /// Returns the next offset in a queue, if one was written for the topic with this id.
    pub(super) fn find(&self, queue: &Queue, topic_id: u32) -> Option<u64> {
        let offsets = self.offsets.lock().expect("nothing panics with it locked");
        offsets.get(queue).filter(|(id, _)| *id == topic_id).map(|(_, offset)| *offset)
    }

    /// Returns the timestamp at which to search for the start offset of a new queue, for a consumer
    /// that starts at the last message.
    pub(super) fn new_queue_search_time_ms(&self, queue: &Queue) -> i64 {
        let offsets = self.offsets.lock().expect("nothing panics with it locked");
        let mut of_topic = offsets.keys().filter(|other| other.topic == queue.topic).peekable();
        if of_topic.peek().is_none() {
            return AT_LAST;
        }
        match offsets.get(&Queue::new(Arc::clone(&queue.topic), START_TIME_MARKER, 0)) {
            // The broker could not be reached when the consumer began, or got the topic later.
            Some((_, began_ms)) if of_topic.all(|other| other.broker != queue.broker) => {
                i64::try_from(*began_ms).unwrap_or(0).saturating_sub(CLOCK_SKEW_MS).max(0)
            }
            // The queue was added later. Or the file does not record the time.
            _ => AT_FIRST,
        }
    }

    /// Stores the start offsets of new queues. They are durable when it returns.
    pub(super) async fn save_start_offsets(
        self: &Arc<Self>,
        starts: Vec<QueueStartOffset>,
    ) -> Result<()> {
        if starts.is_empty() {
            return Ok(());
        }
        let now_ms = u64::try_from(unix_ms(SystemTime::now())).unwrap_or(0);
        {
            let mut offsets = self.offsets.lock().expect("nothing panics with it locked");
            for QueueStartOffset { queue, topic_id, offset } in starts {
                let begun = Queue::new(Arc::clone(&queue.topic), START_TIME_MARKER, 0);
                offsets.entry(begun).or_insert((0, now_ms));
                // An offset of an earlier topic with the same name is replaced.
                if offsets.get(&queue).is_none_or(|(id, _)| *id != topic_id) {
                    offsets.insert(queue, (topic_id, offset));
                }
            }
        }
        self.store().await
    }

    /// Stores positions. They are durable when it returns.
    pub(super) async fn save(self: &Arc<Self>, positions: &[OffsetCommit]) -> Result<()> {
        {
            let mut offsets = self.offsets.lock().expect("nothing panics with it locked");
            for OffsetCommit { assignment, position: at, .. } in positions {
                offsets.insert(
                    (*assignment.queue).clone(),
                    (assignment.topic_incarnation(), at.offset),
                );
            }
        }
        self.store().await
    }

    async fn store(self: &Arc<Self>) -> Result<()> {
        let this = Arc::clone(self);
        let written = tokio::task::spawn_blocking(move || this.write()).await;
        let written = written.map_err(|_| Error::closed("commit"))?;
        written.map_err(|cause| {
            let text = format!("offsets cannot be written to {}", self.path.display());
            Error::new(ErrorKind::Server, "commit", text).on(self.group.as_str()).caused_by(cause)
        })
    }

    /// Stops writing, and unlocks the file for other consumers.
    pub(super) fn close(&self) {
        *self.lock_file.lock().expect("nothing panics with it locked") = None;
    }

    fn write(&self) -> io::Result<()> {
        // Locked, so that writes follow one another, and the last one has the newest offsets.
        let writing = self.lock_file.lock().expect("nothing panics with it locked");
        if writing.is_none() {
            return Err(io::Error::other("the consumer was closed"));
        }
        let text = {
            let offsets = self.offsets.lock().expect("nothing panics with it locked");
            to_text(&self.group, &offsets)
        };
        ringmq_text::atomic_file::replace(&self.path, text.as_bytes()).map(drop)
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

fn open(path: PathBuf, group: String) -> Result<LocalOffsetStore> {
    let failed = |text: &str, cause: io::Error| {
        Error::new(ErrorKind::Invalid, "open offsets", text).caused_by(cause)
    };
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)
            .map_err(|error| failed("the folder for the offsets cannot be created", error))?;
    }
    let lock = File::create(with_suffix(&path, ".lock"))
        .map_err(|error| failed("the lock file of the offsets cannot be created", error))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let text = "another consumer uses these offsets; give each its own instance() or offsets_file()";
            return Err(Error::new(ErrorKind::Exists, "open offsets", text));
        }
        Err(TryLockError::Error(error)) => {
            return Err(failed("the offsets cannot be locked", error));
        }
    }
    let offsets = match std::fs::read(&path) {
        Ok(bytes) => parse(&bytes, &group).unwrap_or_else(|why| {
            let aside = with_suffix(&path, ".damaged");
            tracing::error!(
                path = %path.display(), why, aside = %aside.display(),
                "the offsets of a broadcasting consumer cannot be used: it begins as a new one"
            );
            // The renamed file is only kept for inspection.
            let _ = std::fs::rename(&path, &aside);
            OffsetsByQueue::new()
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => OffsetsByQueue::new(),
        Err(error) => return Err(failed("the offsets cannot be read", error)),
    };
    Ok(LocalOffsetStore {
        path,
        group,
        offsets: Mutex::new(offsets),
        start_lock: tokio::sync::Mutex::default(),
        lock_file: Mutex::new(Some(lock)),
    })
}

fn to_text(group: &str, offsets: &OffsetsByQueue) -> String {
    let mut text = format!("{MAGIC}\t{VERSION}\t{group}\n");
    for (queue, (topic_id, offset)) in offsets {
        let Queue { topic, broker, id, .. } = queue;
        text.push_str(&format!("{topic}\t{topic_id}\t{broker}\t{id}\t{offset}\n"));
    }
    let checksum = crc32fast::hash(text.as_bytes());
    text.push_str(&format!("{CHECKSUM_TAG}\t{checksum:08x}\n"));
    text
}

fn parse(bytes: &[u8], group: &str) -> Result<OffsetsByQueue, &'static str> {
    let text = std::str::from_utf8(bytes).map_err(|_| "it is not text")?;
    let closed = text.strip_suffix('\n').and_then(|text| text.rsplit_once('\n'));
    let (body, last) = closed.ok_or("it is cut short")?;
    let body = &text[..body.len() + 1];
    let expected = format!("{CHECKSUM_TAG}\t{:08x}", crc32fast::hash(body.as_bytes()));
    if last != expected {
        return Err("its checksum is wrong");
    }
    let mut lines = body.lines();
    let head: Vec<&str> = lines.next().unwrap_or_default().split('\t').collect();
    match head.as_slice() {
        [MAGIC, VERSION, file_group] if *file_group == group => {}
        [MAGIC, VERSION, _] => return Err("it belongs to another group"),
        _ => return Err("it has another format"),
    }
    let mut offsets = OffsetsByQueue::new();
    for line in lines {
        let fields: Vec<&str> = line.split('\t').collect();
        let [topic, topic_id, broker, id, offset] = fields[..] else {
            return Err("a line does not have five fields");
        };
        let numbers = (topic_id.parse(), id.parse(), offset.parse());
        let (Ok(topic_id), Ok(id), Ok(offset)) = numbers else {
            return Err("a number cannot be read");
        };
        offsets.insert(Queue::new(topic, broker, id), (topic_id, offset));
    }
    Ok(offsets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_it_was_written_and_a_changed_byte_is_noticed() {
        let mut offsets = OffsetsByQueue::new();
        offsets.insert(Queue::new("orders", "broker-a", 0), (3, 17));
        offsets.insert(Queue::new("orders", "broker-b", 7), (9, u64::MAX));
        let text = to_text("billing", &offsets);
        assert_eq!(parse(text.as_bytes(), "billing"), Ok(offsets));
        assert_eq!(parse(text.as_bytes(), "audit"), Err("it belongs to another group"));
        for length in 0..text.len() {
            assert!(parse(&text.as_bytes()[..length], "billing").is_err(), "{length}");
        }
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            assert!(parse(&bytes, "billing").is_err(), "{at}");
        }
        assert_eq!(
            parse(to_text("g", &OffsetsByQueue::new()).as_bytes(), "g"),
            Ok(OffsetsByQueue::new())
        );
    }

    #[test]
    fn names_become_file_names() {
        assert_eq!(escape_file_name("%RETRY%a|b"), "%25RETRY%25a%7Cb");
        assert_eq!(escape_file_name("../x y"), "..%2Fx%20y");
    }
}
