//! Finds offsets by time, for many queues at once.
//!
//! Times in a queue never fall ([`crate::index::Entry::latest_ms`]). So a binary search over the
//! stretches of a queue, by the newest time that the directory has of each, finds one stretch, and
//! a search of its entries finds the offset.
//!
//! Invariants:
//! - the answer lies in `min..=visible`, whatever retention removes meanwhile;
//! - an index is compared with what the queue knows. If they differ, or the index cannot be read,
//!   that queue is answered `ReadFailed`.

use crate::context::Context;
use crate::context::waiting::Debt;
use crate::index::{FoundTime, Header, Room, Stretch as Row, TimeSearch, row};
use crate::lookup::{Arrived, Job, Lookups, header_of, one, page};
use crate::peer::QueueId;
use crate::queue::locate::PageName;
use crate::queue::{Queue, Stretch};
use crate::request::{Handled, ReplyTo};
use crate::seam::{Block, Memory, Outbox};
use crate::state::State;
use ringmq_schema::consume::{FoundOffset, SearchOffsetsAnswer, SearchOffsetsAnswerArgs};
use ringmq_schema::error::Status;

/// Most queues of one request that wait for a page at the same time.
const AT_ONCE: usize = 32;
/// Queues that one step begins: each takes some microseconds if all its pages are in memory.
const QUEUES_A_STEP: usize = 64;

/// A request to find offsets.
#[derive(Debug)]
pub(crate) struct Times {
    /// Gets the answer, unless the search has another purpose.
    pub(crate) asker: ReplyTo,
    purpose: Option<SearchPurpose>,
    queues: Vec<Time>,
    begun: usize,
    waiting: usize,
}

/// What the shard itself needs the earlier ends of queues for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SearchPurpose {
    /// A group begins there.
    Group(Debt),
    /// The deletion with this number covers the messages before them.
    Deletion(u64),
}

/// One queue of a request.
#[derive(Debug)]
pub(crate) struct Time {
    id: QueueId,
    at_ms: i64,
    /// Everything before this offset was stored before the time.
    low: u64,
    /// The lowest stretch found so far whose last record was stored at the time or later.
    hit: Option<Stretch>,
    header: Option<Header>,
    search: Option<TimeSearch>,
    found: Option<(u64, Status)>,
}

impl Time {
    /// A search to be done.
    pub(crate) fn new(id: QueueId, at_ms: i64) -> Time {
        Time { id, at_ms, low: 0, hit: None, header: None, search: None, found: None }
    }

    /// A search whose result is known.
    pub(crate) fn known(id: QueueId, offset: u64, status: Status) -> Time {
        Time { found: Some((offset, status)), ..Time::new(id, 0) }
    }

    fn end(&mut self, offset: u64, status: Status) {
        self.found = Some((offset, status));
        (self.header, self.search) = (None, None);
    }

    /// The stretch to examine next, if one is left.
    fn next(&mut self, queue: &Queue) -> Option<Stretch> {
        self.low = self.low.max(queue.min);
        if self.hit.is_some_and(|hit| hit.end() <= queue.min) {
            // It expired meanwhile, and a later one may be the lowest.
            (self.hit, self.search) = (None, None);
        }
        let first = queue.stretches.partition_point(|stretch| stretch.end() <= self.low);
        let end = self.hit.map_or(u64::MAX, |hit| hit.first_offset);
        let last = queue.stretches.partition_point(|stretch| stretch.first_offset < end);
        (first < last).then(|| queue.stretches[first + (last - first) / 2])
    }
}

/// Whether the entries in memory are enough to answer.
fn in_memory(queue: &Queue, at_ms: i64) -> bool {
    let first = queue.chunks.front().and_then(|chunk| chunk.entries().first());
    queue.stretches.is_empty() || first.is_some_and(|entry| entry.latest_ms < at_ms)
}

impl<B: Block> Lookups<B> {
    /// Answers a search by time, at once if memory is enough.
    pub(crate) fn search_times<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        mut queues: Vec<Time>,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        for time in queues.iter_mut().filter(|time| time.found.is_none()) {
            match cx.state.queues.get(time.id) {
                None => time.end(0, Status::Ok),
                Some(queue) if in_memory(queue, time.at_ms) => {
                    let offset = queue.offset_at(time.at_ms).max(queue.min);
                    time.end(offset, Status::Ok);
                }
                Some(_) => {}
            }
        }
        if queues.iter().all(|time| time.found.is_some()) {
            answer_times(cx, asker, &queues, out);
            return Ok(());
        }
        self.check_room_for_one(cx)?;
        self.begin(
            cx,
            Job::Times(Times { asker, purpose: None, queues, begun: 0, waiting: 0 }),
            out,
        );
        Ok(())
    }

    /// Searches for the ends that queues had at an earlier time.
    pub(crate) fn search_ends<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        purpose: SearchPurpose,
        queues: Vec<Time>,
        out: &mut Outbox<M::Block>,
    ) {
        let purpose = Some(purpose);
        let times = Times { asker: ReplyTo::NOBODY, purpose, queues, begun: 0, waiting: 0 };
        self.begin(cx, Job::Times(times), out);
    }

    /// Continues a search. Returns whether it ended.
    pub(super) fn run_times<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        times: &mut Times,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        let mut steps = 0;
        while times.waiting < AT_ONCE && times.begun < times.queues.len() {
            if steps == QUEUES_A_STEP {
                self.ready.insert(number);
                return false;
            }
            let part = times.begun;
            times.begun += 1;
            if times.queues[part].found.is_some() {
                continue;
            }
            steps += 1;
            if let Some(name) = step_time(cx, &mut times.queues[part], None) {
                times.waiting += 1;
                self.read_page(cx, number, part, name, out);
            }
        }
        if times.waiting > 0 || times.begun < times.queues.len() {
            return false;
        }
        match times.purpose {
            Some(purpose) => self.found_ends(purpose, &times.queues),
            None => answer_times(cx, times.asker, &times.queues, out),
        }
        true
    }

    /// Takes a page that was read, or cannot be.
    pub(super) fn time_page<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        times: &mut Times,
        part: usize,
        arrived: Arrived,
        out: &mut Outbox<M::Block>,
    ) {
        times.waiting -= 1;
        let time = &mut times.queues[part];
        if arrived.room.is_none() && cx.log.segment_of(arrived.name.base).is_some() {
            time.end(0, Status::ReadFailed);
            return;
        }
        // If the segment expired meanwhile, this is no fault: the queue has no stretch there any
        // more.
        if let Some(name) = step_time(cx, time, Some(&arrived)) {
            times.waiting += 1;
            self.read_page(cx, number, part, name, out);
        }
    }

    /// Notes the ends of queues. If a queue cannot be read, all of its messages count as newer.
    fn found_ends(&mut self, purpose: SearchPurpose, queues: &[Time]) {
        let end = |time: &Time| match time.found {
            Some((offset, Status::Ok)) => (time.id, offset),
            _ => (time.id, 0),
        };
        self.ends.push((purpose, queues.iter().map(end).collect()));
    }
}

/// Continues until a page is needed, or the search ends.
fn step_time<M: Memory>(
    cx: &mut Context<M>,
    time: &mut Time,
    arrived: Option<&Arrived>,
) -> Option<PageName> {
    let Context { log, index_pages, config, state: State { queues, .. }, .. } = cx;
    loop {
        let Some(queue) = queues.get(time.id) else {
            time.end(0, Status::UnknownTopic);
            return None;
        };
        let middle = time.next(queue);
        let Some(stretch) = middle.or(time.hit) else {
            let offset = queue.offset_at(time.at_ms).max(queue.min);
            time.end(offset, Status::Ok);
            return None;
        };
        let Some(segment) = log.segment_numbered(stretch.segment) else {
            time.end(0, Status::ReadFailed);
            return None;
        };
        let base = segment.base;
        let header = match time.header.take().filter(|header| header.base == base) {
            Some(header) => header,
            None => {
                let name = one(base, 0);
                let Some(room) = page(index_pages, arrived, name) else { return Some(name) };
                let (log_id, shard) = (config.log_id, config.shard);
                let Some(header) = header_of(&room, base, segment.end(), log_id, shard) else {
                    time.end(0, Status::ReadFailed);
                    return None;
                };
                header
            }
        };
        let mut room = |number| page(index_pages, arrived, one(base, number));
        let stepped = match middle {
            Some(middle) => time.compare(&header, middle, &mut room),
            None => time.search(&header, stretch, queue, &mut room),
        };
        time.header = Some(header);
        match stepped {
            Ok(()) if time.found.is_some() => return None,
            Ok(()) => {}
            Err(Halt::Need(number)) => return Some(one(base, number)),
            Err(Halt::Damaged) => {
                time.end(0, Status::ReadFailed);
                return None;
            }
        }
    }
}

fn answer_times<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    queues: &[Time],
    out: &mut Outbox<M::Block>,
) {
    let found: Vec<FoundOffset> = queues
        .iter()
        .map(|time| {
            let (offset, status) = time.found.unwrap_or((0, Status::Internal));
            FoundOffset::new(time.id.topic, time.id.queue, offset, status.code(), 0, 0)
        })
        .collect();
    cx.answer(asker, out, |fbb| {
        let queues = Some(fbb.create_vector(&found));
        SearchOffsetsAnswer::create(fbb, &SearchOffsetsAnswerArgs { queues })
    });
}

enum Halt {
    Need(u32),
    Damaged,
}

impl Time {
    /// Compares the time with the newest record of a stretch.
    fn compare(
        &mut self,
        header: &Header,
        stretch: Stretch,
        room: &mut impl FnMut(u32) -> Option<Room>,
    ) -> Result<(), Halt> {
        let spot = header.directory_page(stretch.number).ok_or(Halt::Damaged)?;
        let page = room(spot.page).ok_or(Halt::Need(spot.page))?;
        let known: Row = row(&page, spot.row).ok_or(Halt::Damaged)?;
        let (offset, count, entry) = (stretch.first_offset, stretch.count, stretch.first_entry);
        if (known.id, known.first_offset, known.count, known.first_entry)
            != (self.id, offset, count, entry)
        {
            return Err(Halt::Damaged);
        }
        if known.last_ms < self.at_ms {
            self.low = stretch.end();
        } else {
            self.hit = Some(stretch);
        }
        Ok(())
    }

    /// Finds the first entry of this stretch that was stored at the time or later.
    fn search(
        &mut self,
        header: &Header,
        stretch: Stretch,
        queue: &Queue,
        room: &mut impl FnMut(u32) -> Option<Room>,
    ) -> Result<(), Halt> {
        let (entry, count, at_ms) = (stretch.first_entry, stretch.count, self.at_ms);
        let search =
            self.search.get_or_insert_with(|| TimeSearch::new(header, entry, count, at_ms));
        match search.step(room) {
            FoundTime::Need(page) => Err(Halt::Need(page)),
            FoundTime::Done(number) if number < count => {
                let offset = stretch.first_offset + u64::from(number);
                self.end(offset.max(queue.min).min(queue.visible), Status::Ok);
                Ok(())
            }
            // By the directory, at least the last entry was stored at the time or later.
            FoundTime::Done(_) | FoundTime::Damaged(_) => Err(Halt::Damaged),
        }
    }
}
