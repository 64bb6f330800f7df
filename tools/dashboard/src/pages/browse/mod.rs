//! Reads a page of a topic's messages from all of its queues, merged by store time.
//!
//! Invariants:
//! - a page lies between two [`PageCursor`]s, which have an offset for each queue. So pages neither
//!   overlap nor leave gaps, whatever the clocks of the brokers say;
//! - a queue that cannot be read keeps its offset, and is named in [`ScannedPage::gaps`];
//! - a page reads the next message of each of its queues, and beyond that at most a
//!   [`ScanBudget`]. Every page moves its cursor, unless nothing is left.

mod cursor;
mod key_index;
mod queues;
mod reader;
mod search_filter;

pub(super) use cursor::PageCursor;
pub(super) use queues::TopicQueues;
pub(super) use search_filter::SearchFilter;

use crate::limits::SearchLimits;
use futures_util::future::join_all;
use reader::{QueueScanner, ReaderStep};
use ringmq::{Admin, ErrorKind, Queue, Record, SeekTo};
use std::collections::{BTreeMap, BinaryHeap};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Maximum requests in flight to one broker.
const IN_FLIGHT_MAX: usize = 32;
/// Maximum number of gaps of each kind that a page names.
const GAPS_MAX: usize = 10;

/// The direction in which a page is read from its cursor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanDirection {
    Newer,
    Older,
}

/// The parameters for reading one page of a topic's messages.
pub(super) struct TopicScan<'a, T> {
    pub(super) admin: &'a Admin,
    /// The queues to read, sorted.
    pub(super) queues: &'a [Queue],
    /// Start of the range. If set, the search begins at the oldest message, otherwise at the
    /// newest.
    pub(super) from: Option<SeekTo>,
    pub(super) until: Option<SeekTo>,
    pub(super) cursor: &'a PageCursor,
    pub(super) direction: ScanDirection,
    pub(super) filter: &'a SearchFilter,
    pub(super) page_size: usize,
    pub(super) limits: SearchLimits,
    /// Extracts what the page needs of a message. A record holds its whole fetch in memory.
    pub(super) extract: fn(&Record) -> T,
}

/// The older or the newer boundary of a page of messages.
pub(super) struct PageBoundary {
    pub(super) cursor: PageCursor,
    /// Messages of the range beyond this boundary, whether they match or not.
    pub(super) messages_beyond: u64,
}

/// A page of messages.
pub(super) struct ScannedPage<T> {
    /// The matching messages, oldest first.
    pub(super) messages: Vec<T>,
    pub(super) older: PageBoundary,
    pub(super) newer: PageBoundary,
    /// The budget ran out before the page was full.
    pub(super) is_budget_exhausted: bool,
    /// Store time of the last message that was examined.
    pub(super) last_examined_store_time: Option<SystemTime>,
    /// Warnings about what could not be read.
    pub(super) gaps: Vec<String>,
}

/// The work that one request may cause.
struct ScanBudget {
    messages: usize,
    bytes_left: u64,
    deadline: Instant,
}

impl ScanBudget {
    fn new(limits: SearchLimits) -> ScanBudget {
        let deadline = Instant::now() + limits.browse_time;
        ScanBudget { messages: limits.browse_messages, bytes_left: limits.browse_bytes, deadline }
    }

    fn spend(&mut self, messages: usize, bytes: usize) {
        self.messages = self.messages.saturating_sub(messages.max(1));
        self.bytes_left = self.bytes_left.saturating_sub(bytes as u64);
    }

    fn is_spent(&self) -> bool {
        self.messages == 0 || self.bytes_left == 0 || Instant::now() >= self.deadline
    }
}

fn from_unix_ms(ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms)
}

/// The memory that a message takes. A decompressed body is larger than what is stored.
fn memory_bytes(record: &Record) -> usize {
    record.stored_bytes().max(record.body().len())
}

/// What [`TopicScan::merge`] found.
struct MergedMessages<T> {
    messages: Vec<T>,
    /// Store times of the first and of the last message that was examined.
    first_examined_store_ms: Option<u64>,
    last_examined_store_ms: Option<u64>,
    is_budget_exhausted: bool,
}

impl<T> TopicScan<'_, T> {
    /// Reads a page. Fails only if the user may not read the topic.
    pub(super) async fn read_page(&self) -> ringmq::Result<ScannedPage<T>> {
        let mut readers: Vec<QueueScanner<T>> =
            self.queues.iter().cloned().map(QueueScanner::new).collect();
        self.step_all_queues(&mut readers, ReaderStep::LocateOffsets).await;
        // Query the key index after the queues' end offsets, so that it covers every message before
        // them. Skip it after a failure: it would wait for the unresponsive broker.
        if readers.iter().all(|reader| reader.failure.is_none())
            && let Some(window) = key_index::find_window(self).await
        {
            self.step_all_queues(&mut readers, ReaderStep::LoadIndexWindow(&window)).await;
        }
        self.step_all_queues(&mut readers, ReaderStep::ReadAhead).await;
        let MergedMessages {
            mut messages,
            first_examined_store_ms: first_ms,
            last_examined_store_ms: last_ms,
            is_budget_exhausted: is_cut_short,
        } = self.merge(&mut readers).await;
        let mut failures = readers.iter().filter_map(|reader| reader.failure.as_ref());
        if let Some(error) = failures.find(|error| error.kind() == ErrorKind::Denied) {
            return Err(error.clone());
        }
        let (older_ms, newer_ms) = match self.direction {
            ScanDirection::Newer => (first_ms, last_ms),
            ScanDirection::Older => {
                messages.reverse();
                (last_ms, first_ms)
            }
        };
        let side = |ms| PageBoundary { cursor: self.cursor.for_next_page(ms), messages_beyond: 0 };
        let mut older = side(older_ms);
        let mut newer = side(newer_ms);
        for reader in &readers {
            let Some((range, page)) = reader.search_and_page_ranges() else { continue };
            older.cursor.set_offset(&reader.queue, page.start);
            older.messages_beyond += reader.jumps.count(range.start..page.start);
            newer.cursor.set_offset(&reader.queue, page.end);
            newer.messages_beyond += reader.jumps.count(page.end..range.end);
        }
        Ok(ScannedPage {
            messages,
            older,
            newer,
            is_budget_exhausted: is_cut_short,
            last_examined_store_time: last_ms.map(from_unix_ms),
            gaps: gap_warnings(&readers),
        })
    }

    /// Runs a step for all queues. An unresponsive broker does not delay the others.
    async fn step_all_queues(&self, readers: &mut [QueueScanner<T>], step: ReaderStep<'_>) {
        let brokers = readers.chunk_by_mut(|a, b| a.queue.broker == b.queue.broker);
        let brokers: Vec<_> =
            brokers.map(|readers| self.step_broker_queues(readers, step)).collect();
        join_all(brokers).await;
    }

    async fn step_broker_queues(&self, readers: &mut [QueueScanner<T>], step: ReaderStep<'_>) {
        let mut no_response: Option<ringmq::Error> = None;
        for chunk in readers.chunks_mut(IN_FLIGHT_MAX) {
            if no_response.is_some() {
                chunk.iter_mut().for_each(|reader| reader.failure.clone_from(&no_response));
                continue;
            }
            let steps: Vec<_> =
                chunk.iter_mut().map(|reader| reader.run_step(self, step)).collect();
            join_all(steps).await;
            let mut failures = chunk.iter().filter_map(|reader| reader.failure.as_ref());
            no_response = failures.find(|error| is_unresponsive(error)).cloned();
        }
    }

    /// Merges the queues' messages by store time until the page is full.
    async fn merge(&self, readers: &mut [QueueScanner<T>]) -> MergedMessages<T> {
        let mut merged = MergedMessages {
            messages: Vec::new(),
            first_examined_store_ms: None,
            last_examined_store_ms: None,
            is_budget_exhausted: false,
        };
        let mut budget = ScanBudget::new(self.limits);
        let mut heads = BinaryHeap::new();
        let mut headless: Vec<usize> = (0..readers.len()).collect();
        let sign = if self.direction == ScanDirection::Older { 1 } else { -1 };
        while merged.messages.len() < self.page_size {
            // The next message is known only when the head of every queue has been read.
            while let Some(at) = headless.pop() {
                let reader = &mut readers[at];
                while reader.needs_read_ahead(self.direction) {
                    if budget.is_spent() {
                        merged.is_budget_exhausted = true;
                        return merged;
                    }
                    let (messages, bytes) = reader.run_step(self, ReaderStep::ReadAhead).await;
                    budget.spend(messages, bytes);
                }
                if let Some(ms) = reader.next_stored_ms() {
                    heads.push((sign * i128::from(ms), sign * at as i128, at));
                }
            }
            let Some((.., at)) = heads.pop() else { break };
            headless.push(at);
            if let Some(entry) = readers[at].pop(self.direction) {
                merged.first_examined_store_ms.get_or_insert(entry.stored_ms);
                merged.last_examined_store_ms = Some(entry.stored_ms);
                merged.messages.extend(entry.extracted);
            }
        }
        merged
    }
}

/// Whether the broker did not respond. `Unknown` means that the request was sent and got no
/// response.
fn is_unresponsive(error: &ringmq::Error) -> bool {
    matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::Timeout | ErrorKind::Unknown)
}

fn gap_warnings<T>(readers: &[QueueScanner<T>]) -> Vec<String> {
    let mut failed: BTreeMap<&str, String> = BTreeMap::new();
    for reader in readers {
        let broker = &*reader.queue.broker;
        let gap = match &reader.failure {
            Some(error) if is_unresponsive(error) => queues::offline_warning(broker),
            Some(error) => format!("Messages of {broker} are missing here: {error}."),
            None if reader.is_stalled => {
                format!("Queues of {broker} changed while they were read. Reload the page.")
            }
            None => continue,
        };
        failed.entry(broker).or_insert(gap);
    }
    let corrupt = readers.iter().filter_map(|reader| {
        let offsets = reader.corrupt.as_ref()?;
        let Queue { broker, id, .. } = &reader.queue;
        let first = offsets.start;
        let last = offsets.end - 1;
        Some(format!(
            "Queue {broker}/{id} has corrupt messages between offsets {first} and {last}."
        ))
    });
    failed.into_values().take(GAPS_MAX).chain(corrupt.take(GAPS_MAX)).collect()
}
