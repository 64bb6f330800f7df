//! Reads one queue for a page, towards its newer or its older messages.
//!
//! Invariants:
//! - `start`, `position` and `read_ahead_end` lie in `search_range` or at its end, and follow each other in the
//!   direction of the scan;
//! - `read_ahead` has every message between `position` and `read_ahead_end` that may match.

use super::key_index::KeyIndexWindow;
use super::{ScanDirection, TopicScan, from_unix_ms, memory_bytes};
use ringmq::{OffsetJumps, Queue, Record, SeekTo};
use ringmq_units::epoch_ms;
use std::collections::VecDeque;
use std::ops::Range;

/// Reads begin with one message and grow by this factor, because a message may have 4 MiB.
const READ_GROWTH_FACTOR: u64 = 8;
/// Maximum messages per read, and its target size. Brokers limit a response by its stored size, so
/// only the count limits the decompressed size.
const READ_MESSAGES: u64 = 64;
const READ_BYTES: usize = 4 << 20;

/// What a reader does next.
#[derive(Clone, Copy)]
pub(super) enum ReaderStep<'a> {
    /// Finds the offsets of the range and of the cursor.
    LocateOffsets,
    /// Loads the result of the key index query.
    LoadIndexWindow(&'a KeyIndexWindow),
    /// Reads ahead.
    ReadAhead,
}

/// A message that was read ahead.
pub(super) struct ScannedMessage<T> {
    offset: u64,
    pub(super) stored_ms: u64,
    /// What the page needs of the message; `None` if it does not match the filter.
    pub(super) extracted: Option<T>,
}

/// The number of messages and of bytes that were read.
type MessagesAndBytesRead = (usize, usize);

/// How far a page has read one queue, and the messages that it has read ahead.
pub(super) struct QueueScanner<T> {
    pub(super) queue: Queue,
    /// Offsets of the search; `None` until they are located.
    search_range: Option<Range<u64>>,
    pub(super) jumps: OffsetJumps,
    /// Offsets of the page's start, of its current position, and of the read-ahead's end.
    page_start_offset: u64,
    position: u64,
    read_ahead_end: u64,
    read_ahead: VecDeque<ScannedMessage<T>>,
    /// Number of offsets that the next read covers.
    span: u64,
    /// Offsets that need not be read, with the messages among them that have the key.
    key_index_hits: Option<(Range<u64>, Vec<ScannedMessage<T>>)>,
    pub(super) corrupt: Option<Range<u64>>,
    /// The broker returned nothing at an offset that it had a moment ago, as after a failover.
    pub(super) is_stalled: bool,
    pub(super) failure: Option<ringmq::Error>,
}

impl<T> ScannedMessage<T> {
    fn from_record(scan: &TopicScan<'_, T>, record: &Record) -> ScannedMessage<T> {
        let extracted = scan.filter.matches(record).then(|| (scan.extract)(record));
        ScannedMessage {
            offset: record.offset(),
            stored_ms: epoch_ms(record.stored_at()),
            extracted,
        }
    }
}

impl<T> QueueScanner<T> {
    pub(super) fn new(queue: Queue) -> QueueScanner<T> {
        QueueScanner {
            queue,
            search_range: None,
            jumps: OffsetJumps::default(),
            page_start_offset: 0,
            position: 0,
            read_ahead_end: 0,
            read_ahead: VecDeque::new(),
            span: 1,
            key_index_hits: None,
            corrupt: None,
            is_stalled: false,
            failure: None,
        }
    }

    /// The offset ranges of the search and of this page.
    pub(super) fn search_and_page_ranges(&self) -> Option<(Range<u64>, Range<u64>)> {
        let page =
            self.page_start_offset.min(self.position)..self.page_start_offset.max(self.position);
        Some((self.search_range.clone()?, page))
    }

    /// Whether the queue has a next message that was not read yet.
    pub(super) fn needs_read_ahead(&self, direction: ScanDirection) -> bool {
        let has_more = self
            .search_range
            .as_ref()
            .is_some_and(|range| contains_next(range, self.read_ahead_end, direction));
        has_more && self.read_ahead.is_empty() && self.failure.is_none() && !self.is_stalled
    }

    /// Store time of the next message.
    pub(super) fn next_stored_ms(&self) -> Option<u64> {
        self.read_ahead.front().map(|entry| entry.stored_ms)
    }

    /// Moves the page past the next message.
    pub(super) fn pop(&mut self, direction: ScanDirection) -> Option<ScannedMessage<T>> {
        let entry = self.read_ahead.pop_front()?;
        self.position = match direction {
            _ if self.read_ahead.is_empty() => self.read_ahead_end,
            ScanDirection::Newer => entry.offset + 1,
            ScanDirection::Older => entry.offset,
        };
        Some(entry)
    }

    /// Runs a step, unless an earlier one has failed.
    pub(super) async fn run_step(
        &mut self,
        scan: &TopicScan<'_, T>,
        step: ReaderStep<'_>,
    ) -> MessagesAndBytesRead {
        let result = match step {
            _ if self.failure.is_some() => return (0, 0),
            ReaderStep::LocateOffsets => self.locate_offsets(scan).await.map(|()| (0, 0)),
            ReaderStep::LoadIndexWindow(window) => {
                self.load_index_window(scan, window).await.map(|()| (0, 0))
            }
            ReaderStep::ReadAhead => self.fill_read_ahead(scan).await,
        };
        result.unwrap_or_else(|error| {
            self.failure = Some(error);
            (0, 0)
        })
    }

    async fn locate_offsets(&mut self, scan: &TopicScan<'_, T>) -> ringmq::Result<()> {
        let admin = scan.admin;
        let queue = &self.queue;
        let first = match scan.from {
            Some(SeekTo::Offset(offset)) => {
                admin.find_offset(queue, SeekTo::First).await?.max(offset)
            }
            from => admin.find_offset(queue, from.unwrap_or(SeekTo::First)).await?,
        };
        let end = match scan.until {
            Some(SeekTo::Offset(offset)) => {
                admin.find_offset(queue, SeekTo::Last).await?.min(offset)
            }
            until => admin.find_offset(queue, until.unwrap_or(SeekTo::Last)).await?,
        };
        let end = end.max(first);
        let start = match scan.cursor.offset(queue) {
            Some(offset) => offset,
            None if scan.from.is_some() => first,
            None if scan.cursor.is_first_page() => end,
            // The queue is new, or was offline: it joins where the search began.
            None => admin.find_offset(queue, SeekTo::Time(scan.cursor.search_started_at())).await?,
        };
        let start = start.clamp(first, end);
        (self.page_start_offset, self.position, self.read_ahead_end) = (start, start, start);
        self.jumps = admin.offset_jumps(queue, end).await?;
        self.search_range = Some(first..end);
        Ok(())
    }

    async fn load_index_window(
        &mut self,
        scan: &TopicScan<'_, T>,
        window: &KeyIndexWindow,
    ) -> ringmq::Result<()> {
        let Some(range) = self.search_range.clone().filter(|range| !range.is_empty()) else {
            return Ok(());
        };
        let mut offsets = range.clone();
        for (ms, bound) in
            [(window.from_ms, &mut offsets.start), (window.until_ms, &mut offsets.end)]
        {
            if let Some(ms) = ms {
                let offset =
                    scan.admin.find_offset(&self.queue, SeekTo::Time(from_unix_ms(ms))).await?;
                *bound = offset.clamp(range.start, range.end);
            }
        }
        let own = window.records.iter().filter(|record| *record.queue() == self.queue);
        let own = own.filter(|record| offsets.contains(&record.offset()));
        let mut entries: Vec<ScannedMessage<T>> =
            own.map(|record| ScannedMessage::from_record(scan, record)).collect();
        entries.sort_by_key(|entry| entry.offset);
        self.key_index_hits = Some((offsets, entries));
        Ok(())
    }

    async fn fill_read_ahead(
        &mut self,
        scan: &TopicScan<'_, T>,
    ) -> ringmq::Result<MessagesAndBytesRead> {
        let direction = scan.direction;
        let edge = self.read_ahead_end;
        let Some(range) = self.search_range.clone().filter(|_| self.needs_read_ahead(direction))
        else {
            return Ok((0, 0));
        };
        let indexed =
            self.key_index_hits.take_if(|(offsets, _)| contains_next(offsets, edge, direction));
        let (offsets, mut entries, cost) = match indexed {
            Some((offsets, entries)) => (offsets, entries, (0, 0)),
            None => self.read(scan, range).await?,
        };
        entries.retain(|entry| (entry.offset >= edge) == (direction == ScanDirection::Newer));
        self.read_ahead_end = match direction {
            ScanDirection::Newer => offsets.end,
            ScanDirection::Older => {
                entries.reverse();
                offsets.start
            }
        };
        self.read_ahead = entries.into();
        if self.read_ahead.is_empty() {
            self.position = self.read_ahead_end;
        }
        Ok(cost)
    }

    /// Reads the next offset range beyond `read_ahead_end`, and returns it with all its messages.
    async fn read(
        &mut self,
        scan: &TopicScan<'_, T>,
        range: Range<u64>,
    ) -> ringmq::Result<(Range<u64>, Vec<ScannedMessage<T>>, MessagesAndBytesRead)> {
        let requested = match scan.direction {
            ScanDirection::Newer => {
                let first = self.jumps.skip(self.read_ahead_end);
                self.read_ahead_end..first.saturating_add(self.span).min(range.end)
            }
            ScanDirection::Older => {
                self.jumps.start_of_last(self.span, range.start..self.read_ahead_end)
                    ..self.read_ahead_end
            }
        };
        let mut next = requested.start;
        let mut entries = Vec::new();
        let mut bytes = 0;
        while next < requested.end && bytes < 2 * READ_BYTES {
            let max_messages = self.jumps.count(next..requested.end).max(1) as usize;
            let pulled = match scan.admin.pull(&self.queue, next, max_messages).await {
                Ok(pulled) => pulled,
                Err(error) => {
                    let Some(offsets) = error.corrupt_offsets() else { return Err(error) };
                    next = offsets.end.max(next + 1);
                    let known = self.corrupt.take().unwrap_or(offsets.start..next);
                    self.corrupt = Some(known.start.min(offsets.start)..known.end.max(next));
                    continue;
                }
            };
            if pulled.next_offset <= next {
                self.is_stalled = true;
                return Ok((
                    self.read_ahead_end..self.read_ahead_end,
                    Vec::new(),
                    (entries.len(), bytes),
                ));
            }
            next = pulled.next_offset;
            bytes += pulled.records.iter().map(memory_bytes).sum::<usize>();
            let records =
                pulled.records.iter().filter(|record| requested.contains(&record.offset()));
            entries.extend(records.map(|record| ScannedMessage::from_record(scan, record)));
        }
        let cost = (entries.len(), bytes);
        let fitting = READ_BYTES / (bytes / entries.len().max(1)).max(1);
        self.span = (self.span * READ_GROWTH_FACTOR).min(fitting as u64).clamp(1, READ_MESSAGES);
        Ok(match scan.direction {
            ScanDirection::Newer => (requested.start..next.min(range.end), entries, cost),
            // Brokers read forwards, so a read that was too large is missing the messages at the
            // edge.
            ScanDirection::Older if next < requested.end => {
                self.span = 1;
                (self.read_ahead_end..self.read_ahead_end, Vec::new(), cost)
            }
            ScanDirection::Older => (requested, entries, cost),
        })
    }
}

/// Whether the next offset from `edge` in this direction is in `offsets`.
fn contains_next(offsets: &Range<u64>, edge: u64, direction: ScanDirection) -> bool {
    match direction {
        ScanDirection::Newer => offsets.contains(&edge),
        ScanDirection::Older => offsets.start < edge && edge <= offsets.end,
    }
}
