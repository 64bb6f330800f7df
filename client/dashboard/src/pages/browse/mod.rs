//! Reads a page of a topic's messages from all of its queues, merged by store time.
//!
//! Invariants:
//! - a page lies between two [`Cursor`]s, which have an offset for each queue. So pages neither
//!   overlap nor leave gaps, whatever the clocks of the brokers say;
//! - a queue that cannot be read keeps its offset, and is named in [`Batch::gaps`];
//! - a page reads the next message of each of its queues, and beyond that at most a
//!   [`Budget`]. Every page moves its cursor, unless nothing is left.

mod cursor;
mod keyed;
mod queues;
mod reader;
mod selection;

pub(super) use cursor::Cursor;
pub(super) use queues::Queues;
pub(super) use selection::Selection;

use crate::limits::SearchLimits;
use futures_util::future::join_all;
use reader::{Reader, Step};
use ringmq::{Admin, ErrorKind, Queue, Record, SeekTo};
use std::collections::{BTreeMap, BinaryHeap};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Requests in flight to one broker.
const AT_ONCE: usize = 32;
/// Most gaps of each kind that a page names.
const GAPS_MAX: usize = 10;

/// Where a page goes from its cursor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Newer,
    Older,
}

/// What to read.
pub(super) struct Scan<'a, T> {
    pub(super) admin: &'a Admin,
    /// Sorted.
    pub(super) queues: &'a [Queue],
    /// With it, the search begins at its oldest message; without it, at its newest.
    pub(super) from: Option<SeekTo>,
    pub(super) until: Option<SeekTo>,
    pub(super) cursor: &'a Cursor,
    pub(super) direction: Direction,
    pub(super) selection: &'a Selection,
    pub(super) most: usize,
    pub(super) limits: SearchLimits,
    /// What is kept of a message. A record holds its whole fetch in memory.
    pub(super) keep: fn(&Record) -> T,
}

/// One side of a page.
pub(super) struct Side {
    pub(super) cursor: Cursor,
    /// Messages of the range beyond this side, whether they match or not.
    pub(super) beyond: u64,
}

/// A page of messages.
pub(super) struct Batch<T> {
    /// The oldest first.
    pub(super) messages: Vec<T>,
    pub(super) older: Side,
    pub(super) newer: Side,
    /// The budget ended before the page was full.
    pub(super) is_cut_short: bool,
    /// Store time of the last message that was examined.
    pub(super) reached: Option<SystemTime>,
    /// What could not be read, in sentences.
    pub(super) gaps: Vec<String>,
}

/// The work that one request may cause.
struct Budget {
    messages: usize,
    bytes: u64,
    ends: Instant,
}

impl Budget {
    fn new(limits: SearchLimits) -> Budget {
        let ends = Instant::now() + limits.browse_time;
        Budget { messages: limits.browse_messages, bytes: limits.browse_bytes, ends }
    }

    fn spend(&mut self, messages: usize, bytes: usize) {
        self.messages = self.messages.saturating_sub(messages.max(1));
        self.bytes = self.bytes.saturating_sub(bytes as u64);
    }

    fn is_spent(&self) -> bool {
        self.messages == 0 || self.bytes == 0 || Instant::now() >= self.ends
    }
}

fn unix_ms(at: SystemTime) -> u64 {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn time_of(ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms)
}

/// The memory that a message takes. A compressed body is larger than what is stored.
fn bytes_of(record: &Record) -> usize {
    record.stored_bytes().max(record.body().len())
}

/// What [`Scan::merge`] found.
struct Merged<T> {
    messages: Vec<T>,
    /// Store times of the first and of the last message that was examined.
    first_ms: Option<u64>,
    last_ms: Option<u64>,
    is_cut_short: bool,
}

impl<T> Scan<'_, T> {
    /// Reads a page. Fails only if the user may not read the topic.
    pub(super) async fn read(&self) -> ringmq::Result<Batch<T>> {
        let mut readers: Vec<Reader<T>> = self.queues.iter().cloned().map(Reader::new).collect();
        self.each(&mut readers, Step::Locate).await;
        // The index is asked after the ends of the queues, so it knows every message before them.
        // It would wait for a broker that has just failed to respond.
        if readers.iter().all(|reader| reader.failure.is_none())
            && let Some(window) = keyed::window(self).await
        {
            self.each(&mut readers, Step::Index(&window)).await;
        }
        self.each(&mut readers, Step::Fill).await;
        let Merged { mut messages, first_ms, last_ms, is_cut_short } =
            self.merge(&mut readers).await;
        let mut failures = readers.iter().filter_map(|reader| reader.failure.as_ref());
        if let Some(error) = failures.find(|error| error.kind() == ErrorKind::Denied) {
            return Err(error.clone());
        }
        let (older_ms, newer_ms) = match self.direction {
            Direction::Newer => (first_ms, last_ms),
            Direction::Older => {
                messages.reverse();
                (last_ms, first_ms)
            }
        };
        let side = |ms| Side { cursor: self.cursor.near(ms), beyond: 0 };
        let (mut older, mut newer) = (side(older_ms), side(newer_ms));
        for reader in &readers {
            let Some((range, page)) = reader.covered() else { continue };
            older.cursor.set(&reader.queue, page.start);
            older.beyond += page.start - range.start;
            newer.cursor.set(&reader.queue, page.end);
            newer.beyond += range.end - page.end;
        }
        let (reached, gaps) = (last_ms.map(time_of), gaps(&readers));
        Ok(Batch { messages, older, newer, is_cut_short, reached, gaps })
    }

    /// Takes a step in all queues. A broker that does not respond holds up no other.
    async fn each(&self, readers: &mut [Reader<T>], step: Step<'_>) {
        let brokers = readers.chunk_by_mut(|a, b| a.queue.broker == b.queue.broker);
        let brokers: Vec<_> = brokers.map(|readers| self.on_broker(readers, step)).collect();
        join_all(brokers).await;
    }

    async fn on_broker(&self, readers: &mut [Reader<T>], step: Step<'_>) {
        let mut silence: Option<ringmq::Error> = None;
        for some in readers.chunks_mut(AT_ONCE) {
            if silence.is_some() {
                some.iter_mut().for_each(|reader| reader.failure.clone_from(&silence));
                continue;
            }
            let steps: Vec<_> = some.iter_mut().map(|reader| reader.take(self, step)).collect();
            join_all(steps).await;
            let mut failures = some.iter().filter_map(|reader| reader.failure.as_ref());
            silence = failures.find(|error| is_silence(error)).cloned();
        }
    }

    /// Takes the next message of all queues until the page is full.
    async fn merge(&self, readers: &mut [Reader<T>]) -> Merged<T> {
        let mut merged =
            Merged { messages: Vec::new(), first_ms: None, last_ms: None, is_cut_short: false };
        let mut budget = Budget::new(self.limits);
        let mut heads = BinaryHeap::new();
        let mut headless: Vec<usize> = (0..readers.len()).collect();
        let sign = if self.direction == Direction::Older { 1 } else { -1 };
        while merged.messages.len() < self.most {
            // Which message is next is known only when each queue has shown its own.
            while let Some(at) = headless.pop() {
                let reader = &mut readers[at];
                while reader.needs_fill(self.direction) {
                    if budget.is_spent() {
                        merged.is_cut_short = true;
                        return merged;
                    }
                    let (messages, bytes) = reader.take(self, Step::Fill).await;
                    budget.spend(messages, bytes);
                }
                if let Some(ms) = reader.next_ms() {
                    heads.push((sign * i128::from(ms), sign * at as i128, at));
                }
            }
            let Some((.., at)) = heads.pop() else { break };
            headless.push(at);
            if let Some(entry) = readers[at].pop(self.direction) {
                merged.first_ms.get_or_insert(entry.stored_ms);
                merged.last_ms = Some(entry.stored_ms);
                merged.messages.extend(entry.kept);
            }
        }
        merged
    }
}

/// The outcome of a request is unknown if it was sent and got no response.
fn is_silence(error: &ringmq::Error) -> bool {
    matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::Timeout | ErrorKind::Unknown)
}

fn gaps<T>(readers: &[Reader<T>]) -> Vec<String> {
    let mut failed: BTreeMap<&str, String> = BTreeMap::new();
    for reader in readers {
        let broker = &*reader.queue.broker;
        let gap = match &reader.failure {
            Some(error) if is_silence(error) => queues::offline(broker),
            Some(error) => format!("Messages of {broker} are missing here: {error}."),
            None if reader.is_stalled => {
                format!("Queues of {broker} changed while they were read. Reload the page.")
            }
            None => continue,
        };
        failed.entry(broker).or_insert(gap);
    }
    let corrupt = readers.iter().filter_map(|reader| {
        let (offsets, Queue { broker, id, .. }) = (reader.corrupt.as_ref()?, &reader.queue);
        let (first, last) = (offsets.start, offsets.end - 1);
        Some(format!(
            "Queue {broker}/{id} has corrupt messages between offsets {first} and {last}."
        ))
    });
    failed.into_values().take(GAPS_MAX).chain(corrupt.take(GAPS_MAX)).collect()
}
