//! Pops that wait for messages, for the end of their time, or for the disk.

use crate::context::Context;
use crate::filter::Filter;
use crate::peer::QueueId;
use crate::pop::Answer;
use crate::pop::bindings::Bindings;
use crate::pop::expiry::Burials;
use crate::pop::filters::{FilterMix, PopFilters};
use crate::pop::missed::Missed;
use crate::queue::Waiter;
use crate::request::ReplyTo;
use crate::seam::{Block, ConnectionId, DiskError, Memory, Now, Outbox};
use crate::state::flights::Flights;
use crate::table::Map;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Pause before a message is tried again that was available and could not be handed out, ms.
const ALARM_PAUSE_MS: i64 = 1_000;

/// A queue that a pop asks for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted {
    pub(crate) id: QueueId,
    pub(crate) slot: u32,
    /// Where the group begins in it, as in the request.
    pub(crate) start: i64,
    /// Its next message could not be read.
    pub(crate) failed: bool,
}

/// One pop.
#[derive(Debug)]
pub(crate) struct Parked<B> {
    pub(crate) asker: ReplyTo,
    pub(crate) group: u32,
    pub(crate) topic: u32,
    /// Messages that it skipped, and has not reported yet.
    pub(super) missed: Missed,
    pub(crate) queues: Vec<Wanted>,
    pub(crate) filter: Option<Filter>,
    /// Name of the filter, if what it does not want stays available for others.
    pub(super) leaves: Option<Rc<str>>,
    /// Name of the property whose value binds messages to the connection.
    pub(super) binds_by: Option<Box<str>>,
    pub(crate) max_records: usize,
    pub(crate) max_bytes: u64,
    pub(super) invisible_ms: i64,
    /// It also takes messages that are not durable yet: its answer is sent when they are.
    pub(crate) may_wait: bool,
    pub(crate) due_us: u64,
    /// A rate limit holds it back until this time.
    pub(super) resume_us: Option<u64>,
    /// Its queues have messages that wait for that time.
    pub(super) is_throttled: bool,
    /// The block that was read for it last, with its position.
    pub(crate) block: Option<(u64, Rc<B>)>,
    /// Index of the queue for which something is read.
    pub(crate) reading: Option<usize>,
    /// Index of the queue for which something was read last. It is served first, so that the read
    /// is not in vain.
    pub(crate) first: Option<usize>,
    /// Only the record that is needed is read, because a longer read failed.
    pub(crate) alone: bool,
    pub(crate) rounds: u32,
    /// It waits for a turn to call functions, and how often it has since it last waited for messages.
    pub(super) is_in_line: bool,
    pub(super) times_in_line: u8,
    /// No client waits for it: the shard uses it to move messages to the dead letters.
    pub(super) is_burial: bool,
}

impl<B> Parked<B> {
    /// When there is a message of a queue that it can be handed again.
    fn earliest_ms(&self, flights: &Flights) -> Option<i64> {
        match &self.leaves {
            Some(filter) => flights.earliest_for(filter),
            None => flights.earliest_ms(),
        }
    }
}

/// Pops that wait, and answers that wait for their record, by number.
#[derive(Debug)]
pub(crate) struct Poppers<B> {
    pub(crate) parked: Map<u64, Parked<B>>,
    due: BTreeSet<(u64, u64)>,
    /// Pops that a rate limit holds back: when to serve them again, and their numbers.
    resumes: BTreeSet<(u64, u64)>,
    /// When to look for messages that are available again, ms since epoch.
    alarm_ms: Option<i64>,
    pub(crate) answers: Map<u64, Answer<B>>,
    pub(crate) rotation: usize,
    filters: PopFilters,
    pub(super) burials: Burials,
    pub(super) bindings: Bindings,
    next: u64,
}

impl<B> Default for Poppers<B> {
    fn default() -> Poppers<B> {
        Poppers {
            parked: Map::default(),
            due: BTreeSet::new(),
            resumes: BTreeSet::new(),
            alarm_ms: None,
            answers: Map::default(),
            rotation: 0,
            filters: PopFilters::default(),
            burials: Burials::default(),
            bindings: Bindings::default(),
            next: 0,
        }
    }
}

impl<B> Poppers<B> {
    pub(crate) fn len(&self) -> usize {
        self.parked.len()
    }

    /// Pops that wait for a read.
    pub(crate) fn readers(&self) -> impl Iterator<Item = u64> {
        let reads = |(pop, parked): (&u64, &Parked<B>)| parked.reading.map(|_| *pop);
        self.parked.iter().filter_map(reads)
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Makes the pops of a group leave messages to each other while their filters differ.
    pub(super) fn note_filter(&mut self, pop: &mut Parked<B>, now_us: u64) {
        let mix = self.filters.note(pop, now_us);
        if mix != FilterMix::Uniform {
            pop.leaves = pop.filter.as_ref().map(Filter::name);
        }
        if mix == FilterMix::Changed {
            for waiting in self.parked.values_mut() {
                if waiting.group == pop.group && waiting.topic == pop.topic {
                    waiting.leaves = waiting.filter.as_ref().map(Filter::name);
                }
            }
        }
    }

    /// See [`PopFilters::of`].
    pub(crate) fn filter_of(&self, group: u32, topic: u32) -> Option<Filter> {
        self.filters.of(group, topic)
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.filters.forget(|_, of| of == topic);
    }

    pub(crate) fn forget_group(&mut self, group: u32) {
        self.filters.forget(|of, _| of == group);
    }

    /// When the next step is due, in `Now::mono_us`. `now` is the time of the last step, and
    /// `now_ms` the same time for pops.
    pub(crate) fn next_wake(&self, now: Now, now_ms: i64) -> Option<u64> {
        let at = |ms: i64| {
            let left = ms.saturating_sub(now_ms).clamp(0, 3_600_000);
            now.mono_us + left as u64 * 1000
        };
        let due = self.due.first().into_iter().chain(self.resumes.first());
        due.map(|(due, _)| *due).chain(self.alarm_ms.map(at)).min()
    }

    /// Notes when a message will be available again, if a pop waits.
    pub(super) fn note_available(&mut self, until_ms: i64) {
        if !self.due.is_empty() {
            self.alarm_ms = Some(self.alarm_ms.map_or(until_ms, |alarm| alarm.min(until_ms)));
        }
    }
}

impl<B: Block> Poppers<B> {
    /// Lets a pop wait, and lists it at its queues.
    pub(crate) fn park<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        pop: u64,
        mut parked: Parked<M::Block>,
    ) {
        self.due.insert((parked.due_us, pop));
        if let Some(resume_us) = parked.resume_us {
            self.resumes.insert((resume_us, pop));
        }
        (parked.rounds, parked.times_in_line) = (0, 0);
        parked.alone = false;
        (parked.block, parked.first) = (None, None);
        let now_ms = cx.state.pops.now_ms(cx.now);
        if parked.binds_by.is_some() {
            let wait_ms = parked.due_us.saturating_sub(cx.now.mono_us) / 1000;
            self.bindings.keep(parked.asker.connection, now_ms + wait_ms as i64);
        }
        for wanted in &mut parked.queues {
            wanted.failed = false;
            let waiting = &mut cx.state.queues.at_mut(wanted.slot).waiting;
            if !waiting.contains(&Waiter::Pop(pop)) {
                waiting.push(Waiter::Pop(pop));
            }
        }
        for wanted in &parked.queues {
            let flights = cx.state.pops.get(parked.group, wanted.id);
            if let Some(until_ms) = flights.and_then(|flights| parked.earliest_ms(flights)) {
                // A message that is available but was not handed out waits for the disk, for
                // room, or for the holder of its lane.
                let is_over = until_ms <= now_ms;
                let alarm_ms = if is_over { now_ms + ALARM_PAUSE_MS } else { until_ms };
                self.note_available(alarm_ms);
            }
        }
        self.parked.insert(pop, parked);
    }

    /// Ends a pop, and removes it from the lists of its queues.
    pub(crate) fn end<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        pop: u64,
        parked: Parked<M::Block>,
    ) {
        self.due.remove(&(parked.due_us, pop));
        for wanted in parked.queues {
            cx.state
                .queues
                .at_mut(wanted.slot)
                .waiting
                .retain(|waiting| *waiting != Waiter::Pop(pop));
        }
    }

    /// Continues a pop that has its turn to call functions, or has waited for too long.
    pub(crate) fn leave_line<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        pop: u64,
        block: Option<(u64, Rc<B>)>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(mut parked) = self.parked.remove(&pop) else { return };
        (parked.is_in_line, parked.block) = (false, block);
        self.serve(cx, pop, parked, out);
    }

    /// Serves a waiting pop, unless it waits for the disk or for a turn.
    pub(crate) fn serve_parked<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        pop: u64,
        out: &mut Outbox<M::Block>,
    ) {
        match self.parked.remove(&pop) {
            Some(parked) if parked.reading.is_some() || parked.is_in_line => {
                _ = self.parked.insert(pop, parked)
            }
            Some(parked) => {
                if let Some(resume_us) = parked.resume_us {
                    self.resumes.remove(&(resume_us, pop));
                }
                self.serve(cx, pop, parked, out);
            }
            None => {}
        }
    }

    /// Ends the wait of a connection's pops for a group, or of all. Those that wait for the disk are
    /// answered after their read.
    pub(crate) fn hurry<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        only: Option<(ConnectionId, u32)>,
        out: &mut Outbox<M::Block>,
    ) {
        let is_meant = |parked: &Parked<B>| {
            !parked.is_burial && only.is_none_or(|it| it == (parked.asker.connection, parked.group))
        };
        for pop in self.sorted_pops(is_meant) {
            if let Some(parked) = self.parked.get_mut(&pop) {
                self.due.remove(&(parked.due_us, pop));
                parked.due_us = cx.now.mono_us;
            }
            self.serve_parked(cx, pop, out);
        }
    }

    /// Answers pops whose time is over, and serves those for which a message is available again.
    pub(crate) fn tick<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        while let Some(&(due, pop)) = self.due.first() {
            if due > now.mono_us {
                break;
            }
            self.due.pop_first();
            self.serve_parked(cx, pop, out);
        }
        while let Some(&(_, pop)) = self.resumes.first().filter(|(at, _)| *at <= now.mono_us) {
            self.resumes.pop_first();
            self.serve_parked(cx, pop, out);
        }
        self.step_burials(cx, out);
        self.sweep_expired(cx, out);
        let now_ms = cx.state.pops.now_ms(now);
        if self.alarm_ms.is_none_or(|alarm| alarm > now_ms) {
            return;
        }
        self.alarm_ms = None;
        for pop in self.sorted_pops(|_| true) {
            let Some(parked) = self.parked.get(&pop) else { continue };
            let earliest =
                |wanted: &Wanted| parked.earliest_ms(cx.state.pops.get(parked.group, wanted.id)?);
            match parked.queues.iter().filter_map(earliest).min() {
                Some(until_ms) if until_ms <= now_ms => self.serve_parked(cx, pop, out),
                Some(until_ms) => self.note_available(until_ms),
                None => {}
            }
        }
    }

    fn sorted_pops(&self, which: impl Fn(&Parked<B>) -> bool) -> Vec<u64> {
        let parked = self.parked.iter().filter(|(_, parked)| which(parked));
        let mut pops: Vec<u64> = parked.map(|(pop, _)| *pop).collect();
        pops.sort_unstable();
        pops
    }

    /// Serves the waiting pops of a group that is gone, or all of them (`None`) because the shard
    /// stops: they are answered or refused.
    pub(crate) fn end_all<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        group: Option<u32>,
        out: &mut Outbox<M::Block>,
    ) {
        for pop in self.sorted_pops(|parked| group.is_none_or(|group| parked.group == group)) {
            self.serve_parked(cx, pop, out);
        }
    }

    pub(crate) fn close<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        connection: ConnectionId,
    ) {
        for pop in self.sorted_pops(|parked| parked.asker.connection == connection) {
            if let Some(parked) = self.parked.remove(&pop) {
                self.end(cx, pop, parked);
            }
        }
        self.filters.close(connection);
        if self.bindings.close(connection) {
            self.note_available(cx.state.pops.now_ms(cx.now));
        }
    }

    /// An index page that a pop waits for was read, or cannot be.
    pub(crate) fn pages_read<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        pop: u64,
        is_there: bool,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        let Some(mut parked) = self.parked.remove(&pop) else { return };
        let reading = parked.reading.take();
        parked.first = reading;
        if let Some(at) = reading.filter(|_| !is_there) {
            parked.queues[at].failed = true;
        }
        self.serve(cx, pop, parked, out);
        cx.log.pump(now, out);
    }

    /// A part of the log that a pop waits for was read, or cannot be.
    pub(crate) fn records_read<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        pop: u64,
        start: u64,
        result: Result<&Rc<M::Block>, &DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        let Some(mut parked) = self.parked.remove(&pop) else { return };
        let reading = parked.reading.take();
        parked.first = reading;
        let was_alone = std::mem::take(&mut parked.alone);
        match (result, reading) {
            (Ok(block), _) => parked.block = Some((start, Rc::clone(block))),
            // Another part of the range may be the damaged one: read only the record.
            (Err(_), _) if !was_alone => parked.alone = true,
            (Err(_), Some(at)) => {
                cx.figures.failed_reads += 1;
                cx.reads.is_damaged(start);
                parked.queues[at].failed = true;
            }
            (Err(_), None) => {}
        }
        self.serve(cx, pop, parked, out);
        cx.log.pump(now, out);
    }
}
