//! Look-ups that may need the disk: offsets by time, messages by key, unique id or position, and
//! counts of the messages that match a filter.
//!
//! Each is a small state machine that continues when a page of an index or a record was read.
//!
//! Invariants:
//! - at most [`crate::ShardConfig::lookups`] are in flight, each with a limited number of reads,
//!   and each step does a limited amount of work (promises: bounded, isolation);
//! - a page that was read goes to the look-up that requested it as well as into the cache, so a
//!   look-up ends however small the cache is;
//! - what cannot be read is reported as unreadable, never as missing.

mod by_time;
mod compare;
mod count;
mod count_requests;
mod find;
mod probe;
mod request;

pub(crate) use by_time::{InternalTimeSearchPurpose, QueueTimeSearch};

use crate::context::ShardContext;
use crate::hash_map::IntMap;
use crate::index::{IndexHeader, IndexPageCache, PAGE_BYTES, PageBody};
use crate::interface::{Action, ConnectionId, DiskError, LogBlock, Outbox};
use crate::lookup::by_time::OffsetsByTimeLookup;
use crate::lookup::count::CountLookup;
use crate::lookup::find::MessageLookup;
use crate::peer::QueueId;
use crate::queue::locate::IndexPageRange;
use crate::reads::{DiskReadOwner, ReadId};
use crate::request::{ReplyTo, RequestResult, request_error};
use ringmq_schema::error::Status;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

/// The look-ups in flight, by id.
#[derive(Debug, Default)]
pub(crate) struct ActiveLookups {
    in_flight: IntMap<u64, LookupJob>,
    reads: IntMap<u64, LookupRead>,
    /// Look-ups that have yielded after one step, and wait for no read.
    yielded: BTreeSet<u64>,
    /// Counts that wait for their next step, and when that step is due.
    counting: VecDeque<u64>,
    count_due_us: u64,
    /// Queue offsets that searches by time have found.
    found_offsets: Vec<(InternalTimeSearchPurpose, Vec<(QueueId, u64)>)>,
    last_id: u64,
}

#[derive(Debug)]
pub(crate) enum LookupJob {
    OffsetsByTime(OffsetsByTimeLookup),
    FindMessages(Box<MessageLookup>),
    CountMessages(Box<CountLookup>),
}

impl LookupJob {
    fn reply_to(&self) -> ReplyTo {
        match self {
            LookupJob::OffsetsByTime(times) => times.reply_to,
            LookupJob::FindMessages(find) => find.reply_to,
            LookupJob::CountMessages(count) => count.reply_to,
        }
    }
}

/// A disk read in flight for a look-up.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LookupRead {
    lookup: u64,
    /// The part of the look-up that issued the read.
    part: usize,
    target: LookupReadTarget,
    /// The number of index changes when the read began.
    index_generation: u64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum LookupReadTarget {
    IndexPage(IndexPageRange),
    /// Several pages, for a count.
    IndexPagesForCount(IndexPageRange),
    /// The log from this position on.
    Log(u64),
}

/// An index page that was read for a look-up. `None`: it cannot be read, is corrupt, or the index
/// was replaced.
#[derive(Debug, Clone)]
pub(crate) struct LoadedIndexPage {
    page_range: IndexPageRange,
    payload: Option<PageBody>,
}

impl ActiveLookups {
    /// When look-ups continue without a read, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        if !self.yielded.is_empty() || !self.found_offsets.is_empty() {
            return Some(0);
        }
        (!self.counting.is_empty()).then_some(self.count_due_us)
    }

    /// Look-ups that neither wait for a read nor are scheduled.
    pub(crate) fn stalled(&self) -> impl Iterator<Item = u64> {
        let reading: BTreeSet<u64> = self.reads.values().map(|reading| reading.lookup).collect();
        let has_next_step = move |lookup: &u64| {
            reading.contains(lookup)
                || self.yielded.contains(lookup)
                || self.counting.contains(lookup)
        };
        self.in_flight.keys().copied().filter(move |lookup| !has_next_step(lookup))
    }

    /// Takes the queue offsets that searches by time have found.
    pub(crate) fn take_found_offsets(
        &mut self,
    ) -> Vec<(InternalTimeSearchPurpose, Vec<(QueueId, u64)>)> {
        std::mem::take(&mut self.found_offsets)
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Registers a read, and returns its id.
    fn register_read(
        &mut self,
        cx: &ShardContext,
        lookup: u64,
        part: usize,
        target: LookupReadTarget,
    ) -> ReadId {
        let read = ReadId { owner: DiskReadOwner::Lookups, number: self.next_id() };
        let index_generation = cx.indexes.generation();
        self.reads.insert(read.number, LookupRead { lookup, part, target, index_generation });
        read
    }
}

impl ActiveLookups {
    /// Whether one more look-up may begin.
    fn check_capacity(&self, cx: &ShardContext) -> RequestResult {
        let max = cx.config.lookups;
        if self.in_flight.len() < max {
            return Ok(());
        }
        let text = format!("{max} lookups are already in flight, the most allowed (max_lookups)");
        Err(request_error(Status::Busy, text).with_retry_after_ms(100))
    }

    fn start_lookup(&mut self, cx: &mut ShardContext, job: LookupJob, out: &mut Outbox) {
        cx.metrics.lookups += 1;
        let lookup_id = self.next_id();
        self.run(cx, lookup_id, job, out);
    }

    /// Runs a look-up until it ends or has to wait.
    fn run(&mut self, cx: &mut ShardContext, lookup_id: u64, mut job: LookupJob, out: &mut Outbox) {
        let ended = match &mut job {
            LookupJob::OffsetsByTime(times) => self.run_time_search(cx, lookup_id, times, out),
            LookupJob::FindMessages(find) => self.run_find(cx, lookup_id, find, out),
            LookupJob::CountMessages(count) => self.run_count(cx, lookup_id, count, out),
        };
        if ended {
            self.yielded.remove(&lookup_id);
        } else {
            self.in_flight.insert(lookup_id, job);
        }
    }

    /// Continues look-ups that have yielded after one step.
    pub(crate) fn step(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        for lookup_id in std::mem::take(&mut self.yielded) {
            if let Some(job) = self.in_flight.remove(&lookup_id) {
                self.run(cx, lookup_id, job, out);
            }
        }
        self.step_counts(cx, out);
    }

    /// Reads a page of an index for part of a look-up.
    fn read_page(
        &mut self,
        cx: &mut ShardContext,
        lookup: u64,
        part: usize,
        name: IndexPageRange,
        out: &mut Outbox,
    ) {
        let read = self.register_read(cx, lookup, part, LookupReadTarget::IndexPage(name));
        cx.metrics.index_reads += 1;
        let at = u64::from(name.first_page) * PAGE_BYTES as u64;
        let bytes = PAGE_BYTES as u32;
        cx.read_index_at(read, name.segment_base, at, bytes, out);
    }

    /// Reads from the log for part of a look-up.
    fn read_log(
        &mut self,
        cx: &mut ShardContext,
        lookup: u64,
        part: usize,
        position: u64,
        bytes: u32,
        out: &mut Outbox,
    ) {
        let read = self.register_read(cx, lookup, part, LookupReadTarget::Log(position));
        cx.metrics.read_bytes += u64::from(bytes);
        out.actions.push(Action::Read { read: read.encode(), position, bytes });
    }

    /// Handles the result of an index or log read.
    pub(crate) fn complete_read(
        &mut self,
        cx: &mut ShardContext,
        read: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        let Some(reading) = self.reads.remove(&read) else { return };
        let LookupRead { lookup, part, target, index_generation: changes } = reading;
        if let Some(LookupJob::CountMessages(_)) = self.in_flight.get(&lookup) {
            if let Some(LookupJob::CountMessages(mut count)) = self.in_flight.remove(&lookup) {
                self.complete_count_read(cx, &mut count, reading, result);
                self.in_flight.insert(lookup, LookupJob::CountMessages(count));
            }
            return;
        }
        // The look-up may be gone, but the page is still useful to others.
        let is_stale = changes != cx.indexes.generation();
        let loaded = match (target, &result) {
            (LookupReadTarget::IndexPage(name), _) if is_stale => {
                Some(LoadedIndexPage { page_range: name, payload: None })
            }
            (LookupReadTarget::IndexPage(name), Ok(block)) => {
                let payload =
                    cx.index_pages.insert(name.segment_base, name.first_page, block.bytes());
                Some(LoadedIndexPage { page_range: name, payload })
            }
            (LookupReadTarget::IndexPage(name), Err(_)) => {
                Some(LoadedIndexPage { page_range: name, payload: None })
            }
            (LookupReadTarget::Log(_) | LookupReadTarget::IndexPagesForCount(_), _) => None,
        };
        if let Some(LoadedIndexPage { page_range: name, payload: None }) = &loaded
            && !is_stale
        {
            cx.note_bad_index_read(DiskReadOwner::Lookups, name.segment_base, result.is_err());
        }
        let Some(mut job) = self.in_flight.remove(&lookup) else { return };
        match (&mut job, target, loaded) {
            (LookupJob::OffsetsByTime(times), _, Some(page)) => {
                self.resume_time_search(cx, lookup, times, part, page, out)
            }
            (LookupJob::FindMessages(find), _, Some(page)) => {
                self.resume_probe(cx, lookup, find, part, page, out)
            }
            (LookupJob::FindMessages(find), LookupReadTarget::Log(start), _) => {
                find.complete_log_read(part, start, result.ok())
            }
            (LookupJob::OffsetsByTime(_) | LookupJob::CountMessages(_), ..)
            | (LookupJob::FindMessages(_), ..) => {}
        }
        self.run(cx, lookup, job, out);
    }

    /// Cancels the look-ups of a connection that closed.
    pub(crate) fn close_connection(&mut self, connection: ConnectionId) {
        let is_gone = |job: &LookupJob| job.reply_to().connection == connection;
        self.in_flight.retain(|_, job| !is_gone(job));
        let ActiveLookups { yielded: ready, counting, in_flight, .. } = self;
        ready.retain(|lookup_id| in_flight.contains_key(lookup_id));
        counting.retain(|lookup_id| in_flight.contains_key(lookup_id));
    }

    /// Rejects all look-ups, because the shard stops.
    pub(crate) fn reject_all(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let mut left: Vec<_> = self.in_flight.drain().collect();
        left.sort_unstable_by_key(|(lookup_id, _)| *lookup_id);
        self.yielded.clear();
        self.counting.clear();
        for (_, job) in left {
            let text = format!("shard {} is stopping", cx.config.shard);
            let error = request_error(Status::NotReady, text).with_retry_after_ms(100);
            cx.reject(job.reply_to(), &error, out);
        }
    }
}

/// One page of an index.
pub(crate) fn single_page(base: u64, page: u32) -> IndexPageRange {
    IndexPageRange { segment_base: base, first_page: page, count: 1 }
}

/// A page that was just read, or is in the cache. `None`: it must be read.
pub(crate) fn cached_page(
    pages: &mut IndexPageCache,
    loaded: Option<&LoadedIndexPage>,
    name: IndexPageRange,
) -> Option<PageBody> {
    match loaded {
        Some(LoadedIndexPage { page_range: here, payload: Some(payload) }) if *here == name => {
            Some(payload.clone())
        }
        _ => pages.get(name.segment_base, name.first_page),
    }
}

/// The header of an index, if it belongs to this shard and covers the whole segment.
fn parse_index_header(
    payload: &[u8],
    base: u64,
    end: u64,
    log_id: u64,
    shard: u16,
) -> Option<IndexHeader> {
    let header = IndexHeader::from_page_body(payload, base).ok()?;
    header.check_log_and_shard(log_id, shard).ok()?;
    (header.end == end).then_some(header)
}
