//! Resumes a fetch after the last run. Consumers of thousands of queues usually repeat their last
//! fetch with new offsets, and checking all queues each time took most of the time
//! (`goals queues`).
//!
//! Invariants:
//! - each fetch checks whether the queues in its run may be served (promise: one-owner);
//! - queues in memory have their turn as usual;
//! - all queues are checked again after [`CHECK_ALL_US`]: then faults are reported, and queues that
//!   were left out of the trail return to it.

use crate::context::Context;
use crate::fetch::faults::find_faults;
use crate::fetch::log_order::{Run, Trail};
use crate::fetch::waiting::{Fetches, Parked, Wanted, stop_waiting};
use crate::peer::Member;
use crate::queue::locate::position;
use crate::queue::{Found, Place};
use crate::seam::Memory;
use ringmq_schema::consume::FetchQueue;
use ringmq_schema::flatbuffers::Vector;

/// With fewer queues, checking all of them takes no time worth saving.
const QUEUES_MIN: usize = 64;
/// Most fetches that are remembered. Each takes up to 1.5 MiB, with as many queues as a request may
/// name.
const REMEMBERED_MAX: usize = 16;
/// A fetch is resumed for this long before all its queues are checked again.
const CHECK_ALL_US: u64 = 200_000;

/// The last fetch of a connection, moved to the offsets after its answer.
#[derive(Debug)]
pub(crate) struct LastFetch {
    group: u32,
    member: Member,
    /// The queues as a request names them that continues after the answer.
    asked: Vec<u8>,
    queues: Vec<Wanted>,
    trail: Option<Trail>,
    looked_us: u64,
}

impl LastFetch {
    /// Whether this request names the same queues, each from where the answer ended.
    fn is_repeated(&self, parked: &Parked, queues: &Vector<'_, FetchQueue>) -> bool {
        (self.group, self.member) == (parked.group, parked.member)
            && parked.filters.is_empty()
            && !parked.checked
            && self.asked == queues.bytes()
    }
}

impl Parked {
    /// Moves the queues in the answer to the offsets after it.
    pub(crate) fn advance(&mut self) {
        for &(at, next) in &self.passed {
            let wanted = &mut self.queues[at];
            (wanted.asked, wanted.offset) = (next, next);
            if let Some(asked) = self.asked.as_chunks_mut().0.get_mut(at) {
                let mut next = FetchQueue(*asked);
                next.set_offset(wanted.asked);
                *asked = next.0;
            }
        }
    }
}

impl Fetches {
    /// Takes the queues, and the place in the log, from the last fetch of the connection if this
    /// request continues it. Returns whether it took the queues.
    pub(crate) fn resume<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        parked: &mut Parked,
        queues: &Vector<'_, FetchQueue>,
    ) -> bool {
        let now = cx.now;
        parked.looked_us = now.mono_us;
        let Some(last) = self.last.remove(&parked.connection) else { return false };
        let is_repeated = last.is_repeated(parked, queues);
        (parked.queues, parked.asked) = (last.queues, last.asked);
        if !is_repeated {
            parked.queues.clear();
            parked.asked.clear();
            return false;
        }
        if now.mono_us >= last.looked_us + CHECK_ALL_US {
            return true;
        }
        parked.looked_us = last.looked_us;
        if self.is_turn_of_disk(cx, &parked.queues) {
            let follows = u64::from(last.trail.is_some());
            self.rotation = self.rotation.wrapping_add(follows);
            parked.trail = last.trail;
        } else {
            // The trail must not have records that are sent from memory meanwhile.
            let tail_start = cx.log.tail.start().unwrap_or(u64::MAX);
            let is_cold = |trail: &Trail| {
                let segment = cx.log.segment_numbered(trail.segment);
                segment.is_some_and(|segment| segment.end() <= tail_start)
            };
            parked.resting = last.trail.filter(is_cold);
        }
        true
    }

    /// Whether the first queue in turn that has something is known to have it on disk only.
    fn is_turn_of_disk<M: Memory>(&self, cx: &Context<M>, wanted: &[Wanted]) -> bool {
        let first = self.first_of(wanted.len());
        let mut in_turn = wanted[first..].iter().chain(&wanted[..first]);
        let has_some =
            |one: &&Wanted| one.is_served() && one.offset < cx.state.queues.at(one.slot).visible;
        let Some(one) = in_turn.find(has_some) else { return false };
        let queue = cx.state.queues.at(one.slot);
        let Some(Place::Disk(stretch, _)) = queue.find(one.offset) else { return false };
        let Some(segment) = cx.log.segment_numbered(stretch.segment) else { return false };
        let tail_start = cx.log.tail.start().unwrap_or(u64::MAX);
        let found = queue.found_at(one.offset, cx.indexes.changes() as u32);
        let is_cold = |found: &Found| position(segment.base, &found.entry) < tail_start;
        segment.end() <= tail_start || found.is_some_and(is_cold)
    }

    /// Whether nothing is wrong with the queues of a run.
    pub(super) fn may_be_sent<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        parked: &mut Parked,
        run: &Run,
    ) -> bool {
        self.faults.clear();
        find_faults(cx, parked, run.counts.iter().map(|(at, _)| *at), &mut self.faults);
        self.faults.is_empty() && parked.throttle.is_none()
    }

    /// Keeps a fetch that was answered, in case the next one of the connection continues it.
    pub(super) fn remember<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        fetch: u64,
        parked: &mut Parked,
    ) {
        if parked.asked.is_empty() {
            return;
        }
        let last = &mut self.last;
        if last.len() >= REMEMBERED_MAX {
            last.retain(|_, last| parked.looked_us < last.looked_us + CHECK_ALL_US);
            if last.len() >= REMEMBERED_MAX {
                return;
            }
        }
        stop_waiting(cx, fetch, parked);
        let trail = parked.trail.take().or(parked.resting.take());
        let queues = std::mem::take(&mut parked.queues);
        let asked = std::mem::take(&mut parked.asked);
        let Parked { group, member, looked_us, connection, .. } = *parked;
        self.last.insert(connection, LastFetch { group, member, asked, queues, trail, looked_us });
    }
}

/// Keeps how a request names its queues, if the next fetch may continue this one.
pub(super) fn note_asked(parked: &mut Parked, queues: &Vector<'_, FetchQueue>) {
    if queues.len() >= QUEUES_MIN && parked.filters.is_empty() {
        parked.asked.extend_from_slice(queues.bytes());
    }
}
