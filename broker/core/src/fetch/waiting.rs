//! Fetches that wait for messages, for the end of their time, or for the disk.

use crate::context::Context;
use crate::fetch::log_order::{Candidate, Trail};
use crate::fetch::resume::LastFetch;
use crate::fetch::serve::Step;
use crate::fetch::turns::{Turn, Turns};
use crate::filter::Filter;
use crate::index::Entry;
use crate::peer::{Member, QueueId};
use crate::queue::Waiter;
use crate::queue::locate::PageName;
use crate::seam::{ConnectionId, Memory, Outbox};
use crate::table::Map;
use ringmq_schema::consume::FetchedQueue;
use ringmq_schema::placement::mix;
use std::collections::BTreeSet;

/// A queue that a fetch asks for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted {
    pub(crate) id: QueueId,
    pub(crate) slot: u32,
    /// The offset in the request.
    pub(crate) asked: u64,
    /// The same, after the records that filters have left out since.
    pub(crate) offset: u64,
    pub(crate) generation: u32,
    /// Index into the filters plus one; 0 without a filter.
    pub(crate) filter: u16,
    /// The filter was applied to the record at this offset and wants it.
    pub(crate) known: Option<u64>,
    /// Its record or its index could not be read.
    pub(crate) failed: bool,
    /// It cannot be served, and the answer says why. Its records are not looked for.
    pub(super) at_fault: bool,
}

impl Wanted {
    /// Whether the answer may have records of it.
    pub(super) fn is_served(&self) -> bool {
        self.slot != u32::MAX && !self.failed && !self.at_fault
    }
}

/// A read of the log for a fetch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reading {
    /// Where the read begins.
    pub(crate) start: u64,
    /// Index of the queue whose record is read.
    pub(crate) wanted: usize,
    /// That record in the index, the base of its segment, and its position in the log.
    pub(crate) entry: Entry,
    pub(crate) base: u64,
    pub(crate) position: u64,
    /// Only that record is read, because a longer read failed.
    pub(crate) alone: bool,
}

/// How rate limits apply to a fetch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Throttle {
    /// `max_records` of the request.
    pub(super) records_asked: u32,
    /// Messages are held back, and the fetch is served again at this time.
    pub(super) resume_us: Option<u64>,
}

/// One fetch.
#[derive(Debug, Default)]
pub(crate) struct Parked {
    pub(crate) connection: ConnectionId,
    pub(crate) correlation: u64,
    pub(crate) group: u32,
    pub(crate) member: Member,
    pub(crate) due_us: u64,
    pub(super) min_bytes: u64,
    pub(crate) max_bytes: u64,
    pub(crate) max_records: u32,
    pub(super) is_long_poll: bool,
    /// `None`: no rate limit applies.
    pub(super) throttle: Option<Throttle>,
    /// The client could not read the last run: records are read and checked before they are sent.
    pub(crate) checked: bool,
    /// Queues are read only while no member owns them.
    pub(crate) unowned: bool,
    /// It copies queues that move, whatever consumers may read.
    pub(crate) moving: bool,
    /// With `unowned`: its consumer is told of resets.
    pub(crate) follows_resets: bool,
    pub(crate) queues: Vec<Wanted>,
    /// The queues as the request names them, if the next fetch may ask for the same.
    pub(crate) asked: Vec<u8>,
    pub(crate) filters: Vec<Filter>,
    pub(crate) reading: Option<Reading>,
    /// Reads of indexes under way, and how often such reads began.
    pub(crate) pages: u32,
    pub(crate) rounds: u32,
    /// Bases of segments whose index could not be read.
    pub(crate) unreadable: Vec<u64>,
    /// Number of reads of the log that failed for it.
    pub(super) failures: u32,
    /// Work of its filters since it last waited.
    pub(crate) work: u32,
    /// Queues in its answer, by index, and the offsets at which they continue.
    pub(crate) passed: Vec<(usize, u64)>,
    /// Index pages to read when the run is sent, for what is wanted after it.
    pub(crate) later: BTreeSet<PageName>,
    /// Its place in the order of the log, if it follows that.
    pub(super) trail: Option<Trail>,
    /// The same, kept while queues in memory have their turn.
    pub(crate) resting: Option<Trail>,
    /// The place of each queue's next record is read from the index, even if the record is the
    /// first of its queue in a segment.
    pub(super) is_exact: bool,
    /// Memory lacks a record that is ready: everything is read from disk.
    pub(super) past_memory: bool,
    /// What it gets, or where that lies, was read from disk.
    pub(super) was_on_disk: bool,
    /// It waits for `min_bytes`, and fewer bytes are ready.
    pub(super) has_too_little: bool,
    /// When all its queues were last checked.
    pub(super) looked_us: u64,
    /// It waited, so its queues may list it.
    has_waited: bool,
    /// Its connection closed during a read.
    pub(super) orphaned: bool,
    pub(crate) turn: Turn,
    /// How often it has lined up to call functions since it last waited for messages.
    pub(super) times_in_line: u8,
    /// The read with which it continues after the line.
    pub(super) deferred: Option<Reading>,
}

impl Parked {
    pub(crate) fn is_reading(&self) -> bool {
        self.reading.is_some() || self.pages > 0
    }

    /// When a rate limit allows the messages that it holds back.
    pub(super) fn resume_us(&self) -> Option<u64> {
        self.throttle?.resume_us
    }

    /// Whether it waits for its turn to read, or to call functions.
    pub(crate) fn is_in_line(&self) -> bool {
        matches!(self.turn, Turn::InLine | Turn::ForCalls)
    }
}

/// Fetches that wait, by number.
#[derive(Debug, Default)]
pub(crate) struct Fetches {
    pub(crate) parked: Map<u64, Parked>,
    /// Those that wait for messages or for their time: when they are due, and their numbers.
    pub(crate) due: BTreeSet<(u64, u64)>,
    /// Those that a rate limit holds back: when to serve them again, and their numbers.
    resumes: BTreeSet<(u64, u64)>,
    /// When `stalled` checks waiting fetches next, and the last one that it checked.
    pub(super) look_due_us: u64,
    pub(crate) looked_at: (u64, u64),
    pub(crate) next: u64,
    pub(crate) rotation: u64,
    /// The queue that has its turn after a failed read. This advances only when a queue has had its
    /// turn, so that each gets one.
    pub(crate) turn: usize,
    pub(crate) disk_turns: Turns,
    /// Emptied fetches, kept for their memory.
    pub(super) spare: Vec<Parked>,
    /// For the fetch being served: what is wrong with its queues, then all that its answer says of
    /// them.
    pub(super) faults: Vec<FetchedQueue>,
    pub(crate) candidates: Vec<Candidate>,
    /// The last fetch of each connection.
    pub(crate) last: Map<ConnectionId, LastFetch>,
}

impl Fetches {
    pub(crate) fn len(&self) -> usize {
        self.parked.len()
    }

    /// Returns with which of `queues` queues the next fetch begins. The counter is mixed: two
    /// consumers that take turns would otherwise each begin with the same queues every time.
    pub(super) fn first_of(&self, queues: usize) -> usize {
        mix(self.rotation) as usize % queues
    }

    pub(crate) fn next_due(&self) -> Option<u64> {
        self.due.first().into_iter().chain(self.resumes.first()).map(|(due, _)| *due).min()
    }

    /// Lets a fetch wait, and lists it at its queues.
    pub(crate) fn park<M: Memory>(&mut self, cx: &mut Context<M>, fetch: u64, mut parked: Parked) {
        for wanted in parked.queues.iter().filter(|wanted| wanted.slot != u32::MAX) {
            let waiting = &mut cx.state.queues.at_mut(wanted.slot).waiting;
            if !waiting.contains(&Waiter::Fetch(fetch)) {
                waiting.push(Waiter::Fetch(fetch));
            }
        }
        (parked.work, parked.has_waited, parked.past_memory) = (0, true, false);
        parked.times_in_line = 0;
        self.disk_turns.leave(&mut parked);
        self.due.insert((parked.due_us, fetch));
        if let Some(resume_us) = parked.resume_us() {
            self.resumes.insert((resume_us, fetch));
        }
        self.parked.insert(fetch, parked);
    }

    /// Ends a fetch and keeps its memory.
    pub(crate) fn forget<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        fetch: u64,
        mut parked: Parked,
    ) {
        self.due.remove(&(parked.due_us, fetch));
        stop_waiting(cx, fetch, &mut parked);
        self.disk_turns.leave(&mut parked);
        parked.queues.clear();
        parked.asked.clear();
        if let Some(trail) = parked.trail.take().or(parked.resting.take()) {
            self.candidates = trail.into_candidates();
        }
        if self.spare.len() < 1024 {
            let Parked { queues, asked, mut filters, mut unreadable, .. } = parked;
            filters.clear();
            unreadable.clear();
            let emptied = Parked { queues, asked, filters, unreadable, ..Parked::default() };
            self.spare.push(emptied);
        }
    }

    /// Serves a waiting fetch, unless it waits for the disk.
    pub(crate) fn serve_parked<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        fetch: u64,
        expired: bool,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(parked) = self.parked.remove(&fetch) else { return };
        if parked.is_reading() || parked.is_in_line() {
            self.parked.insert(fetch, parked);
        } else {
            if let Some(resume_us) = parked.resume_us() {
                self.resumes.remove(&(resume_us, fetch));
            }
            self.serve(cx, fetch, parked, (Step::Plan, expired), out);
        }
    }

    pub(crate) fn expire<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        let now = cx.now;
        while let Some(&(due, fetch)) = self.due.first() {
            if due > now.mono_us {
                break;
            }
            self.due.pop_first();
            self.serve_parked(cx, fetch, true, out);
        }
        while let Some(&(_, fetch)) = self.resumes.first().filter(|(at, _)| *at <= now.mono_us) {
            self.resumes.pop_first();
            self.serve_parked(cx, fetch, false, out);
        }
    }

    /// Answers all waiting fetches with what is ready, because the shard stops.
    pub(crate) fn end_all<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        let waiting: Vec<u64> = self.due.iter().map(|(_, fetch)| *fetch).collect();
        for fetch in waiting {
            self.serve_parked(cx, fetch, true, out);
        }
    }

    pub(crate) fn close<M: Memory>(&mut self, cx: &mut Context<M>, connection: ConnectionId) {
        self.last.remove(&connection);
        self.disk_turns.close(connection);
        let of =
            |(fetch, parked): (&u64, &Parked)| (parked.connection == connection).then_some(*fetch);
        let mut gone: Vec<u64> = self.parked.iter().filter_map(of).collect();
        gone.sort_unstable();
        for fetch in gone {
            let Some(mut parked) = self.parked.remove(&fetch) else { continue };
            if parked.is_reading() {
                parked.orphaned = true;
                self.parked.insert(fetch, parked);
            } else {
                self.forget(cx, fetch, parked);
            }
        }
    }
}

/// Whether none of its queues has too many waiting fetches. `name_queues` checks this too, but not
/// for a fetch that resumes where the last answer ended.
pub(crate) fn may_wait<M: Memory>(cx: &Context<M>, parked: &Parked) -> bool {
    let mut named = parked.queues.iter().filter(|wanted| wanted.slot != u32::MAX);
    parked.has_waited
        || named.all(|one| cx.state.queues.at(one.slot).waiting.len() < cx.config.queue_fetches)
}

/// Removes a fetch from the lists of its queues.
pub(super) fn stop_waiting<M: Memory>(cx: &mut Context<M>, fetch: u64, parked: &mut Parked) {
    let waited = if parked.has_waited { &parked.queues[..] } else { &[] };
    for wanted in waited.iter().filter(|wanted| wanted.slot != u32::MAX) {
        cx.state
            .queues
            .at_mut(wanted.slot)
            .waiting
            .retain(|waiting| *waiting != Waiter::Fetch(fetch));
    }
    parked.has_waited = false;
}
