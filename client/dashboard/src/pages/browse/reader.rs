//! Reads one queue for a page, towards its newer or its older messages.
//!
//! Invariants:
//! - `start`, `position` and `edge` lie in `range` or at its end, and follow each other in the
//!   direction of the scan;
//! - `ahead` has every message between `position` and `edge` that may match.

use super::keyed::Window;
use super::{Direction, Scan, bytes_of, time_of, unix_ms};
use ringmq::{Queue, Record, SeekTo};
use std::collections::VecDeque;
use std::ops::Range;

/// Reads begin with one message and grow by this factor, because a message may have 4 MiB.
const GROWTH: u64 = 8;
/// Most messages of one read, and the size that it aims for. Brokers limit a response by its stored
/// size, so only the count limits what compressed bodies become.
const READ_MESSAGES: u64 = 64;
const READ_BYTES: usize = 4 << 20;

/// What a reader does next.
#[derive(Clone, Copy)]
pub(super) enum Step<'a> {
    /// Finds the offsets of the range and of the cursor.
    Locate,
    /// Takes over what the key index knows.
    Index(&'a Window),
    /// Reads ahead.
    Fill,
}

/// A message that was read.
pub(super) struct Entry<T> {
    offset: u64,
    pub(super) stored_ms: u64,
    /// `None`: it does not match.
    pub(super) kept: Option<T>,
}

/// Messages and bytes that were read.
type Work = (usize, usize);

/// How far a page has read one queue, and the messages that it has read ahead.
pub(super) struct Reader<T> {
    pub(super) queue: Queue,
    /// Offsets of the search; `None` until they are located.
    range: Option<Range<u64>>,
    /// Where the page begins, how far it has come, and how far the queue was read.
    start: u64,
    position: u64,
    edge: u64,
    ahead: VecDeque<Entry<T>>,
    /// Offsets that the next read covers.
    span: u64,
    /// Offsets that need not be read, with the messages among them that have the key.
    indexed: Option<(Range<u64>, Vec<Entry<T>>)>,
    pub(super) corrupt: Option<Range<u64>>,
    /// The broker returned nothing at an offset that it had a moment ago, as after a failover.
    pub(super) is_stalled: bool,
    pub(super) failure: Option<ringmq::Error>,
}

impl<T> Entry<T> {
    fn of(scan: &Scan<'_, T>, record: &Record) -> Entry<T> {
        let kept = scan.selection.matches(record).then(|| (scan.keep)(record));
        Entry { offset: record.offset(), stored_ms: unix_ms(record.stored_at()), kept }
    }
}

impl<T> Reader<T> {
    pub(super) fn new(queue: Queue) -> Reader<T> {
        Reader {
            queue,
            range: None,
            start: 0,
            position: 0,
            edge: 0,
            ahead: VecDeque::new(),
            span: 1,
            indexed: None,
            corrupt: None,
            is_stalled: false,
            failure: None,
        }
    }

    /// The offsets of the search, and those of the page.
    pub(super) fn covered(&self) -> Option<(Range<u64>, Range<u64>)> {
        let page = self.start.min(self.position)..self.start.max(self.position);
        Some((self.range.clone()?, page))
    }

    /// Whether the queue has a next message that was not read yet.
    pub(super) fn needs_fill(&self, direction: Direction) -> bool {
        let has_more =
            self.range.as_ref().is_some_and(|range| leads_into(range, self.edge, direction));
        has_more && self.ahead.is_empty() && self.failure.is_none() && !self.is_stalled
    }

    /// Store time of the next message.
    pub(super) fn next_ms(&self) -> Option<u64> {
        self.ahead.front().map(|entry| entry.stored_ms)
    }

    /// Moves the page past the next message.
    pub(super) fn pop(&mut self, direction: Direction) -> Option<Entry<T>> {
        let entry = self.ahead.pop_front()?;
        self.position = match direction {
            _ if self.ahead.is_empty() => self.edge,
            Direction::Newer => entry.offset + 1,
            Direction::Older => entry.offset,
        };
        Some(entry)
    }

    /// Takes a step, unless an earlier one has failed.
    pub(super) async fn take(&mut self, scan: &Scan<'_, T>, step: Step<'_>) -> Work {
        let done = match step {
            _ if self.failure.is_some() => return (0, 0),
            Step::Locate => self.locate(scan).await.map(|()| (0, 0)),
            Step::Index(window) => self.index(scan, window).await.map(|()| (0, 0)),
            Step::Fill => self.fill(scan).await,
        };
        done.unwrap_or_else(|error| {
            self.failure = Some(error);
            (0, 0)
        })
    }

    async fn locate(&mut self, scan: &Scan<'_, T>) -> ringmq::Result<()> {
        let (admin, queue) = (scan.admin, &self.queue);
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
            None if scan.cursor.is_new() => end,
            // The queue is new, or was offline: it joins where the search began.
            None => admin.find_offset(queue, SeekTo::Time(scan.cursor.begun())).await?,
        };
        let start = start.clamp(first, end);
        (self.start, self.position, self.edge) = (start, start, start);
        self.range = Some(first..end);
        Ok(())
    }

    async fn index(&mut self, scan: &Scan<'_, T>, window: &Window) -> ringmq::Result<()> {
        let Some(range) = self.range.clone().filter(|range| !range.is_empty()) else {
            return Ok(());
        };
        let mut offsets = range.clone();
        for (ms, bound) in
            [(window.from_ms, &mut offsets.start), (window.until_ms, &mut offsets.end)]
        {
            if let Some(ms) = ms {
                let offset = scan.admin.find_offset(&self.queue, SeekTo::Time(time_of(ms))).await?;
                *bound = offset.clamp(range.start, range.end);
            }
        }
        let own = window.records.iter().filter(|record| *record.queue() == self.queue);
        let own = own.filter(|record| offsets.contains(&record.offset()));
        let mut entries: Vec<Entry<T>> = own.map(|record| Entry::of(scan, record)).collect();
        entries.sort_by_key(|entry| entry.offset);
        self.indexed = Some((offsets, entries));
        Ok(())
    }

    async fn fill(&mut self, scan: &Scan<'_, T>) -> ringmq::Result<Work> {
        let (direction, edge) = (scan.direction, self.edge);
        let Some(range) = self.range.clone().filter(|_| self.needs_fill(direction)) else {
            return Ok((0, 0));
        };
        let indexed = self.indexed.take_if(|(offsets, _)| leads_into(offsets, edge, direction));
        let (offsets, mut entries, work) = match indexed {
            Some((offsets, entries)) => (offsets, entries, (0, 0)),
            None => self.read(scan, range).await?,
        };
        entries.retain(|entry| (entry.offset >= edge) == (direction == Direction::Newer));
        self.edge = match direction {
            Direction::Newer => offsets.end,
            Direction::Older => {
                entries.reverse();
                offsets.start
            }
        };
        self.ahead = entries.into();
        if self.ahead.is_empty() {
            self.position = self.edge;
        }
        Ok(work)
    }

    /// Reads offsets next to the edge, and returns them with all their messages.
    async fn read(
        &mut self,
        scan: &Scan<'_, T>,
        range: Range<u64>,
    ) -> ringmq::Result<(Range<u64>, Vec<Entry<T>>, Work)> {
        let wanted = match scan.direction {
            Direction::Newer => self.edge..self.edge.saturating_add(self.span).min(range.end),
            Direction::Older => self.edge.saturating_sub(self.span).max(range.start)..self.edge,
        };
        let (mut next, mut entries, mut bytes) = (wanted.start, Vec::new(), 0);
        while next < wanted.end && bytes < 2 * READ_BYTES {
            let most = (wanted.end - next) as usize;
            let pulled = match scan.admin.pull(&self.queue, next, most).await {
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
                return Ok((self.edge..self.edge, Vec::new(), (entries.len(), bytes)));
            }
            next = pulled.next_offset;
            bytes += pulled.records.iter().map(bytes_of).sum::<usize>();
            let records = pulled.records.iter().filter(|record| wanted.contains(&record.offset()));
            entries.extend(records.map(|record| Entry::of(scan, record)));
        }
        let work = (entries.len(), bytes);
        let fitting = READ_BYTES / (bytes / entries.len().max(1)).max(1);
        self.span = (self.span * GROWTH).min(fitting as u64).clamp(1, READ_MESSAGES);
        Ok(match scan.direction {
            Direction::Newer => (wanted.start..next.min(range.end), entries, work),
            // Brokers read forwards, so a read that was too large lacks the messages at the edge.
            Direction::Older if next < wanted.end => {
                self.span = 1;
                (self.edge..self.edge, Vec::new(), work)
            }
            Direction::Older => (wanted, entries, work),
        })
    }
}

/// Whether the next offset from `edge` in this direction is one of these.
fn leads_into(offsets: &Range<u64>, edge: u64, direction: Direction) -> bool {
    match direction {
        Direction::Newer => offsets.contains(&edge),
        Direction::Older => offsets.start < edge && edge <= offsets.end,
    }
}
