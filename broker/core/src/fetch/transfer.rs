//! Sends runs of records from the log file to the socket, without reading them into the core.

use crate::context::Context;
use crate::context::pages::{prepare_pages, read_pages};
use crate::fetch::answer::write_answer;
use crate::fetch::log_order::{Run, aim_ahead, note_next, order_pages};
use crate::fetch::plan::Plan;
use crate::fetch::waiting::{Fetches, Parked, Reading};
use crate::index::Section;
use crate::log::Segment;
use crate::queue::Place;
use crate::queue::locate::{Located, PAGES_MAX, RUN_MAX, entry_pages, locate_one, merge_adjacent};
use crate::seam::{Action, Memory, Outbox};
use crate::state::State;
use ringmq_schema::consume::FetchedQueue;
use ringmq_schema::error::Status;

/// Most index reads that begin when a run is sent, for what is wanted after it. Each reads up to
/// 256 KiB: together half of the index cache in its default size.
const LATER_MAX: usize = 32;
/// The next records are looked up ahead for at most this many queues of a run: see
/// `read_index_ahead`.
const QUEUES_AHEAD_MAX: usize = 64;

impl Fetches {
    /// Decides how to send records on disk, of which this is the lowest: as a run, or by reading
    /// them.
    pub(super) fn plan_transfer<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        parked: &mut Parked,
        lowest: Reading,
    ) -> Plan {
        let Reading { wanted, entry, .. } = lowest;
        let (slot, offset) = (parked.queues[wanted].slot, parked.queues[wanted].offset);
        match cx.state.queues.at(slot).find(offset) {
            Some(Place::Disk(stretch, _)) if may_transfer(cx, parked) => {
                let trail = self.trail(cx, stretch.segment, entry.row);
                self.follow(cx, parked, trail).unwrap_or(Plan::Record(lowest))
            }
            _ => Plan::Record(lowest),
        }
    }

    /// Answers a fetch with a run from the file, and reports the queues at fault.
    pub(super) fn send_run<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        fetch: u64,
        mut parked: Parked,
        run: &Run,
        out: &mut Outbox<M::Block>,
    ) {
        let is_sound = self.faults.is_empty() && parked.failures == 0;
        parked.passed.clear();
        for &(at, count) in &run.counts {
            let wanted = &parked.queues[at];
            let queue = cx.state.queues.at(wanted.slot);
            let (next, status) = (wanted.offset + u64::from(count), Status::Ok.code());
            parked.passed.push((at, next));
            self.faults.push(FetchedQueue::new(
                wanted.id.topic,
                wanted.id.queue,
                next,
                queue.visible,
                queue.min,
                count,
                status,
                0,
            ));
        }
        cx.figures.transfers += 1;
        cx.figures.transfer_bytes += u64::from(run.bytes);
        let head = write_answer(cx, &parked, (u64::from(run.bytes), true), &self.faults, out);
        out.actions.push(Action::Transfer {
            connection: parked.connection,
            head,
            position: run.position,
            bytes: run.bytes,
        });
        parked.advance();
        read_index_ahead(cx, &mut parked, run, out);
        if is_sound {
            self.remember(cx, fetch, &mut parked);
        }
        self.forget(cx, fetch, parked);
    }
}

/// Whether records may be sent from the file.
pub(super) fn may_transfer<M: Memory>(cx: &Context<M>, parked: &Parked) -> bool {
    !parked.checked && cx.can_transfer && cx.config.transfer_bytes_min > 0
}

/// Reads the index of the records after a run before they are asked for. The consumer will ask for
/// them next, and one such read takes as long as sending a run (`goals catch-up`).
fn read_index_ahead<M: Memory>(
    cx: &mut Context<M>,
    parked: &mut Parked,
    run: &Run,
    out: &mut Outbox<M::Block>,
) {
    for pages in merge_adjacent(&std::mem::take(&mut parked.later)).into_iter().take(LATER_MAX) {
        read_pages(cx, None, pages, out);
    }
    note_next(cx, parked);
    let mut needed = aim_ahead(cx, parked);
    let queues_ahead = run.counts.len().clamp(1, QUEUES_AHEAD_MAX);
    // Each read wakes the executor, so there are few, of many pages. They leave room in the cache
    // for others.
    let most = (cx.index_pages.most() / 8).min(RUN_MAX);
    let most_of_each = (most / queues_ahead as u32).max(PAGES_MAX);
    for &(at, _) in run.counts.iter().take(queues_ahead) {
        let Context { log, index_pages, scratch, indexes, state: State { queues, .. }, .. } = cx;
        let (slot, next) = (parked.queues[at].slot, parked.queues[at].offset);
        let (queue, changes) = (queues.at(slot), indexes.changes() as u32);
        // The stretch itself says where the first record of a segment lies.
        let place = match queue.find(next) {
            Some(Place::Disk(stretch, at)) if next < queue.visible && at > 0 => (stretch, at),
            _ => continue,
        };
        let located = locate_one(queues, log, index_pages, scratch, (slot, next), changes);
        if matches!(located, Located::Need(_))
            && let Some(Segment { base, index: Some(index), .. }) =
                log.segment_numbered(place.0.segment)
        {
            needed.insert(entry_pages(base, &index, place, most_of_each));
        }
    }
    if let Some(Segment { base, index: Some(pages), .. }) = cx.log.segment_of(run.position) {
        // As many rows as this run had.
        let rows: u32 = run.counts.iter().map(|(_, count)| count).sum();
        let next_row = parked.trail.as_ref().map_or(u32::MAX, |trail| trail.next_row);
        let end = next_row.saturating_add(rows).min(pages.records);
        let mut rows = (next_row..end).step_by(Section::Order.per_page() as usize);
        let is_there = |row: &u32| cx.index_pages.holds(base, pages.order_row(*row).page);
        let missing = rows.find(|row| !is_there(row));
        needed.extend(missing.map(|row| order_pages(base, &pages, row, most)));
    }
    for pages in needed {
        prepare_pages(cx, pages, out);
    }
}
