//! Look-ups that may need the disk: offsets by time, messages by key, unique id or position, and
//! counts of the messages that a filter wants.
//!
//! Each is a small state machine that continues when a page of an index or a record was read.
//!
//! Invariants:
//! - at most [`crate::ShardConfig::lookups`] are under way, each with a limited number of reads,
//!   and each step does a limited amount of work (promises: bounded, isolation);
//! - a page that was read goes to the look-up that asked for it as well as into the cache, so a
//!   look-up ends however small the cache is;
//! - what cannot be read is reported as unreadable, never as missing.

mod compare;
mod count;
mod counts;
mod find;
mod probe;
mod request;
mod times;

pub(crate) use times::{SearchPurpose, Time};

use crate::context::Context;
use crate::index::{Header, PAGE_BYTES, PageCache, Room};
use crate::lookup::count::Count;
use crate::lookup::find::Find;
use crate::lookup::times::Times;
use crate::peer::QueueId;
use crate::queue::locate::PageName;
use crate::reads::{Owner, ReadId};
use crate::request::{Handled, Refuse, ReplyTo, refuse};
use crate::seam::{Action, Block, ConnectionId, DiskError, Memory, Outbox};
use crate::table::Map;
use ringmq_schema::error::Status;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

/// Look-ups under way, by number.
#[derive(Debug)]
pub(crate) struct Lookups<B> {
    under_way: Map<u64, Job<B>>,
    reads: Map<u64, Reading>,
    /// Those that have done the work of one step, and wait for no read.
    ready: BTreeSet<u64>,
    /// Counts that wait for their turn, and when the next one has it.
    counting: VecDeque<u64>,
    count_due_us: u64,
    /// Ends of queues that were found by time.
    ends: Vec<(SearchPurpose, Vec<(QueueId, u64)>)>,
    next: u64,
}

impl<B> Default for Lookups<B> {
    fn default() -> Self {
        let (under_way, reads) = (Map::default(), Map::default());
        let (ready, counting, ends) = (BTreeSet::new(), VecDeque::new(), Vec::new());
        Lookups { under_way, reads, ready, counting, count_due_us: 0, ends, next: 0 }
    }
}

#[derive(Debug)]
pub(crate) enum Job<B> {
    Times(Times),
    Find(Box<Find<B>>),
    Count(Box<Count<B>>),
}

impl<B> Job<B> {
    fn asker(&self) -> ReplyTo {
        match self {
            Job::Times(times) => times.asker,
            Job::Find(find) => find.asker,
            Job::Count(count) => count.asker,
        }
    }
}

/// What a read is for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reading {
    lookup: u64,
    /// The part of the look-up that asked for it.
    part: usize,
    of: Of,
    /// The number of index changes when it began.
    changes: u64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Of {
    Page(PageName),
    /// Several pages, for a count.
    Pages(PageName),
    /// The log from this position on.
    Log(u64),
}

/// A page that was read for a look-up. `None`: it cannot be read, is damaged, or the index was
/// replaced.
#[derive(Debug, Clone)]
pub(crate) struct Arrived {
    name: PageName,
    room: Option<Room>,
}

impl<B> Lookups<B> {
    /// When look-ups continue without a read, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        if !self.ready.is_empty() || !self.ends.is_empty() {
            return Some(0);
        }
        (!self.counting.is_empty()).then_some(self.count_due_us)
    }

    /// Look-ups that neither wait for a read nor have a turn to come.
    pub(crate) fn stalled(&self) -> impl Iterator<Item = u64> {
        let reading: BTreeSet<u64> = self.reads.values().map(|reading| reading.lookup).collect();
        let has_next_step = move |lookup: &u64| {
            reading.contains(lookup)
                || self.ready.contains(lookup)
                || self.counting.contains(lookup)
        };
        self.under_way.keys().copied().filter(move |lookup| !has_next_step(lookup))
    }

    /// Returns the ends of queues that were found.
    pub(crate) fn take_ends(&mut self) -> Vec<(SearchPurpose, Vec<(QueueId, u64)>)> {
        std::mem::take(&mut self.ends)
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Notes what a read is for, and numbers it.
    fn note_read(&mut self, reading: Reading) -> ReadId {
        let read = ReadId { owner: Owner::Lookups, number: self.number() };
        self.reads.insert(read.number, reading);
        read
    }
}

impl<B: Block> Lookups<B> {
    /// Whether one more look-up may begin.
    fn check_room_for_one<M: Memory<Block = B>>(&self, cx: &Context<M>) -> Handled {
        let most = cx.config.lookups;
        if self.under_way.len() < most {
            return Ok(());
        }
        let text = format!("{most} lookups are already in flight, the most allowed (max_lookups)");
        Err(Refuse { retry_after_ms: 100, ..refuse(Status::Busy, text) })
    }

    fn begin<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        job: Job<M::Block>,
        out: &mut Outbox<M::Block>,
    ) {
        cx.figures.lookups += 1;
        let number = self.number();
        self.run(cx, number, job, out);
    }

    /// Runs a look-up until it ends or has to wait.
    fn run<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        mut job: Job<M::Block>,
        out: &mut Outbox<M::Block>,
    ) {
        let ended = match &mut job {
            Job::Times(times) => self.run_times(cx, number, times, out),
            Job::Find(find) => self.run_find(cx, number, find, out),
            Job::Count(count) => self.run_count(cx, number, count, out),
        };
        if ended {
            self.ready.remove(&number);
        } else {
            self.under_way.insert(number, job);
        }
    }

    /// Continues look-ups that have done the work of one step.
    pub(crate) fn step<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        for number in std::mem::take(&mut self.ready) {
            if let Some(job) = self.under_way.remove(&number) {
                self.run(cx, number, job, out);
            }
        }
        self.step_counts(cx, out);
    }

    /// Reads a page of an index for part of a look-up.
    fn read_page<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        lookup: u64,
        part: usize,
        name: PageName,
        out: &mut Outbox<M::Block>,
    ) {
        let changes = cx.indexes.changes();
        let read = self.note_read(Reading { lookup, part, of: Of::Page(name), changes });
        cx.figures.index_reads += 1;
        let at = u64::from(name.page) * PAGE_BYTES as u64;
        let bytes = PAGE_BYTES as u32;
        cx.read_index_at(read, name.base, (at, bytes), out);
    }

    /// Reads from the log for part of a look-up.
    fn read_log<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        lookup: u64,
        part: usize,
        position: u64,
        bytes: u32,
        out: &mut Outbox<M::Block>,
    ) {
        let changes = cx.indexes.changes();
        let read = self.note_read(Reading { lookup, part, changes, of: Of::Log(position) });
        cx.figures.read_bytes += u64::from(bytes);
        out.actions.push(Action::Read { read: read.code(), position, bytes });
    }

    /// Takes a page of an index or a part of the log that was read, or cannot be.
    pub(crate) fn read_ended<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        read: u64,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(reading) = self.reads.remove(&read) else { return };
        let Reading { lookup, part, of, changes } = reading;
        if let Some(Job::Count(_)) = self.under_way.get(&lookup) {
            if let Some(Job::Count(mut count)) = self.under_way.remove(&lookup) {
                self.count_read(cx, &mut count, reading, result);
                self.under_way.insert(lookup, Job::Count(count));
            }
            return;
        }
        // The look-up may be gone, but the page is still useful to others.
        let is_old = changes != cx.indexes.changes();
        let arrived = match (of, &result) {
            (Of::Page(name), _) if is_old => Some(Arrived { name, room: None }),
            (Of::Page(name), Ok(block)) => {
                let room = cx.index_pages.insert(name.base, name.page, block.bytes());
                Some(Arrived { name, room })
            }
            (Of::Page(name), Err(_)) => Some(Arrived { name, room: None }),
            (Of::Log(_) | Of::Pages(_), _) => None,
        };
        if let Some(Arrived { name, room: None }) = &arrived
            && !is_old
        {
            cx.mend(name.base);
        }
        let Some(mut job) = self.under_way.remove(&lookup) else { return };
        match (&mut job, of, arrived) {
            (Job::Times(times), _, Some(page)) => {
                self.time_page(cx, lookup, times, part, page, out)
            }
            (Job::Find(find), _, Some(page)) => self.find_page(cx, lookup, find, part, page, out),
            (Job::Find(find), Of::Log(start), _) => find.take_block(part, start, result.ok()),
            (Job::Times(_) | Job::Count(_), ..) | (Job::Find(_), ..) => {}
        }
        self.run(cx, lookup, job, out);
    }

    /// Ends the look-ups of a connection that closed.
    pub(crate) fn close(&mut self, connection: ConnectionId) {
        let is_gone = |job: &Job<B>| job.asker().connection == connection;
        self.under_way.retain(|_, job| !is_gone(job));
        let Lookups { ready, counting, under_way, .. } = self;
        ready.retain(|number| under_way.contains_key(number));
        counting.retain(|number| under_way.contains_key(number));
    }

    /// Refuses all look-ups, because the shard stops.
    pub(crate) fn end_all<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let mut left: Vec<_> = self.under_way.drain().collect();
        left.sort_unstable_by_key(|(number, _)| *number);
        self.ready.clear();
        self.counting.clear();
        for (_, job) in left {
            let text = format!("shard {} is stopping", cx.config.shard);
            let refused = Refuse { retry_after_ms: 100, ..refuse(Status::NotReady, text) };
            cx.refuse(job.asker(), &refused, out);
        }
    }
}

/// One page of an index.
pub(crate) fn one(base: u64, page: u32) -> PageName {
    PageName { base, page, count: 1 }
}

/// A page that was just read, or is in the cache. `None`: it must be read.
pub(crate) fn page(
    pages: &mut PageCache,
    arrived: Option<&Arrived>,
    name: PageName,
) -> Option<Room> {
    match arrived {
        Some(Arrived { name: here, room: Some(room) }) if *here == name => Some(room.clone()),
        _ => pages.get(name.base, name.page),
    }
}

/// The header of an index, if it belongs to this shard and covers the whole segment.
fn header_of(room: &[u8], base: u64, end: u64, log_id: u64, shard: u16) -> Option<Header> {
    let header = Header::from_room(room, base).ok()?;
    header.check_owner(log_id, shard).ok()?;
    (header.end == end).then_some(header)
}
