//! Serves a fetch: plan, read what the plan needs, answer.

use crate::calls::line::{Caller, Party};
use crate::context::Context;
use crate::context::pages::{join, read_pages};
use crate::context::records::{Found, find_record};
use crate::fetch::answer::{Gathered, Source, answer_fetch, gather};
use crate::fetch::faults::find_faults;
use crate::fetch::plan::Plan;
use crate::fetch::turns::Turn;
use crate::fetch::waiting::{Fetches, Parked, Reading, may_wait};
use crate::queue::Waiter;
use crate::queue::locate::{PageName, merge_adjacent};
use crate::seam::{DiskError, Memory, Outbox};
use std::collections::BTreeSet;
use std::rc::Rc;

/// The next step for a fetch.
pub(crate) enum Step<B> {
    /// Find out what it needs.
    Plan,
    /// Read this record from disk, with its neighbours.
    Read(Reading),
    /// Answer with the records that were read.
    Take(Reading, Rc<B>),
}

/// The outcome of an attempt to answer.
enum Tried {
    Answered,
    /// Nothing is ready.
    Waits,
    /// Another plan is needed.
    Again,
    /// A filter needs a turn to call functions.
    NeedsTurn,
}

impl Fetches {
    /// Continues a fetch until it is answered, or waits for a read or for messages. If it has
    /// `expired`, it is answered with what is ready.
    pub(crate) fn serve<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        fetch: u64,
        mut parked: Parked,
        (mut step, mut expired): (Step<M::Block>, bool),
        out: &mut Outbox<M::Block>,
    ) {
        loop {
            let tried = match step {
                Step::Plan => match self.plan_step(cx, &mut parked) {
                    Plan::Record(_) | Plan::Pages(_)
                        if !self.disk_turns.enter(
                            fetch,
                            &mut parked,
                            cx.config.connection_reads,
                        ) =>
                    {
                        self.parked.insert(fetch, parked);
                        return;
                    }
                    Plan::Memory(first) => {
                        self.answer_from_memory(cx, fetch, &mut parked, (first, expired), out)
                    }
                    Plan::Record(reading) => {
                        step = Step::Read(reading);
                        continue;
                    }
                    Plan::Pages(pages) => return self.read_pages(cx, fetch, parked, &pages, out),
                    Plan::Run(run) => return self.send_run(cx, fetch, parked, &run, out),
                },
                Step::Read(reading) => {
                    let record = (reading.position, reading.entry.bytes);
                    match find_record(cx, Waiter::Fetch(fetch), record, reading.alone, out) {
                        Found::Kept(start, block) => {
                            step = Step::Take(Reading { start, ..reading }, block);
                            continue;
                        }
                        Found::Coming { start, alone } => {
                            parked.reading = Some(Reading { start, alone, ..reading });
                            self.parked.insert(fetch, parked);
                            return;
                        }
                        Found::Nowhere => {
                            parked.queues[reading.wanted].failed = true;
                            parked.failures += 1;
                            expired = true;
                            Tried::Again
                        }
                    }
                }
                Step::Take(reading, block) => {
                    let source = Source::Disk(&reading, &block);
                    match self.answer_from_disk(cx, &mut parked, (reading.wanted, &source), out) {
                        Tried::NeedsTurn => {
                            return self.join_line(cx, fetch, parked, Some((reading, block)));
                        }
                        tried => tried,
                    }
                }
            };
            match tried {
                Tried::Answered => return self.forget(cx, fetch, parked),
                Tried::Waits => return self.park(cx, fetch, parked),
                Tried::Again => step = Step::Plan,
                Tried::NeedsTurn => return self.join_line(cx, fetch, parked, None),
            }
        }
    }

    /// Lets a fetch wait for a turn to call functions.
    #[cold]
    fn join_line<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        fetch: u64,
        mut parked: Parked,
        read: Option<(Reading, Rc<M::Block>)>,
    ) {
        self.disk_turns.leave(&mut parked);
        (parked.turn, parked.work) = (Turn::ForCalls, 0);
        parked.times_in_line += 1;
        parked.deferred = read.as_ref().map(|(reading, _)| *reading);
        let party = match parked.group {
            0 => Party::Connection(parked.connection),
            group => Party::Group(group),
        };
        let block = read.map(|(reading, block)| (reading.start, block));
        cx.line.join(party, Caller::Fetch(fetch), block, cx.now.mono_us);
        self.parked.insert(fetch, parked);
    }

    /// Continues a fetch that has its turn, or has waited for too long.
    pub(crate) fn leave_line<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        fetch: u64,
        block: Option<(u64, Rc<M::Block>)>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(mut parked) = self.parked.remove(&fetch) else { return };
        parked.turn = Turn::None;
        let read = parked.deferred.take().zip(block);
        let step = read.map_or(Step::Plan, |(reading, (_, block))| Step::Take(reading, block));
        let expired = is_due(cx, &parked);
        self.serve(cx, fetch, parked, (step, expired), out);
    }

    fn plan_step<M: Memory>(&mut self, cx: &mut Context<M>, parked: &mut Parked) -> Plan {
        let plan = self.plan(cx, parked);
        parked.was_on_disk |= !matches!(plan, Plan::Memory(_));
        plan
    }

    fn answer_from_memory<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        fetch: u64,
        parked: &mut Parked,
        (first, expired): (usize, bool),
        out: &mut Outbox<M::Block>,
    ) -> Tried {
        let (slices, faults) = (out.slices.len(), self.faults.len());
        let queues = &mut self.faults;
        let gathered = gather(cx, parked, first, &Source::Tail, slices, queues, out);
        if gathered.needs_turn && cx.may_line_up(parked.times_in_line) {
            out.slices.truncate(slices);
            return Tried::NeedsTurn;
        }
        let Gathered { bytes, cut_short, has_loss, is_partial, .. } = gathered;
        let has_news = faults > 0 || cut_short || has_loss;
        if is_partial && bytes == 0 && !has_news && !parked.past_memory {
            // A record is ready, but memory does not have it: read it from disk. A fetch waits only
            // when nothing is ready.
            parked.past_memory = true;
            return Tried::Again;
        }
        let is_due = bytes >= parked.min_bytes || has_news || expired || is_partial && bytes > 0;
        if !is_due && may_wait(cx, parked) {
            out.slices.truncate(slices);
            parked.has_too_little = bytes > 0;
            return Tried::Waits;
        }
        cx.figures.sql_left_out += gathered.left_out;
        answer_fetch(cx, parked, bytes, slices, &self.faults, out);
        // If the fetch is not due, too many others wait on one of its queues. It is not remembered:
        // the next one must name its queues again, and is refused as `Busy`.
        if is_due && faults == 0 && !has_loss {
            parked.advance();
            self.remember(cx, fetch, parked);
        }
        Tried::Answered
    }

    fn answer_from_disk<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        parked: &mut Parked,
        (first, source): (usize, &Source<'_, M::Block>),
        out: &mut Outbox<M::Block>,
    ) -> Tried {
        // A queue may have changed its owner during the read: nothing is taken from it then.
        self.faults.clear();
        find_faults(cx, parked, 0..parked.queues.len(), &mut self.faults);
        let slices = out.slices.len();
        let gathered = gather(cx, parked, first, source, slices, &mut self.faults, out);
        if gathered.needs_turn && cx.may_line_up(parked.times_in_line) {
            out.slices.truncate(slices);
            return Tried::NeedsTurn;
        }
        let has_stopped = gathered.exhausted && !self.faults.is_empty();
        if gathered.bytes == 0 && !gathered.has_loss && !has_stopped {
            // None of these records is wanted: a filter left them out, or they expired during the
            // read.
            out.slices.truncate(slices);
            return Tried::Again;
        }
        cx.figures.sql_left_out += gathered.left_out;
        answer_fetch(cx, parked, gathered.bytes, slices, &self.faults, out);
        Tried::Answered
    }

    /// Reads all index pages that a fetch needs at the same time.
    fn read_pages<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        fetch: u64,
        mut parked: Parked,
        pages: &BTreeSet<PageName>,
        out: &mut Outbox<M::Block>,
    ) {
        let waiter = Waiter::Fetch(fetch);
        // Some of these pages may be on their way: read ahead, or for another waiter.
        let (coming, missing): (Vec<&PageName>, _) =
            pages.iter().partition(|page| join(cx, waiter, page));
        let runs = merge_adjacent(missing);
        parked.pages = (runs.len() + coming.len()) as u32;
        parked.rounds += 1;
        self.parked.insert(fetch, parked);
        for pages in runs {
            read_pages(cx, Some(waiter), pages, out);
        }
    }

    /// Index pages that a fetch waits for were read. `bad`: those of the segment with this base
    /// cannot be read.
    pub(crate) fn pages_read<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        fetch: u64,
        bad: Option<u64>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(mut parked) = self.parked.remove(&fetch) else { return };
        parked.pages -= 1;
        parked.unreadable.extend(bad);
        if parked.pages > 0 {
            self.parked.insert(fetch, parked);
        } else if parked.orphaned {
            self.forget(cx, fetch, parked);
        } else {
            let expired = is_due(cx, &parked);
            self.serve(cx, fetch, parked, (Step::Plan, expired), out);
        }
    }

    /// The records that a fetch waits for were read, or cannot be.
    pub(crate) fn records_read<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        fetch: u64,
        result: Result<&Rc<M::Block>, &DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(mut parked) = self.parked.remove(&fetch) else { return };
        let Some(reading) = parked.reading.take() else {
            self.parked.insert(fetch, parked);
            return;
        };
        if parked.orphaned {
            return self.forget(cx, fetch, parked);
        }
        let expired = is_due(cx, &parked);
        let next = match result {
            Ok(block) => (Step::Take(reading, Rc::clone(block)), expired),
            // Another part of the range may be the damaged one: read only the record.
            Err(_) if !reading.alone => (Step::Read(Reading { alone: true, ..reading }), expired),
            Err(_) => {
                cx.figures.failed_reads += 1;
                cx.reads.is_damaged(reading.start);
                parked.queues[reading.wanted].failed = true;
                parked.failures += 1;
                (Step::Plan, true)
            }
        };
        self.serve(cx, fetch, parked, next, out);
    }
}

pub(super) fn is_due<M: Memory>(cx: &Context<M>, parked: &Parked) -> bool {
    cx.stopping || parked.due_us <= cx.now.mono_us
}
