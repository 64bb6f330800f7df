//! Upkeep of a slave's tables: only indexes are written. What expires is decided by the master.

use crate::context::Context;
use crate::discard::Permit;
use crate::log::Segment;
use crate::seam::{Memory, Outbox};
use crate::timers::Timers;
use crate::upkeep::Upkeep;

impl Upkeep {
    /// Writes the indexes of full segments, and mends damaged ones.
    pub(crate) fn step_copied<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        self.seal(cx, timers, out);
        self.mending.step(cx, timers, out);
    }

    /// Whether a mended index is being written.
    pub(crate) fn is_writing(&self) -> bool {
        self.mending.is_writing()
    }

    /// The master has deleted this segment, the first of the log. Returns whether it may be deleted
    /// here: its index may be being written.
    pub(crate) fn retire_copied<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        segment: &Segment,
    ) -> bool {
        if cx.log.rows_of(segment.base).is_some() || !cx.sealing.may_delete(segment.number) {
            return false;
        }
        let contents = &cx.state.contents;
        let owners =
            contents.topics_after(None).filter(|topic| contents.owns(*topic, segment.number));
        let owners: Vec<u32> = owners.collect();
        owners.into_iter().for_each(|topic| {
            cx.state.expire_through(topic, segment.number, &mut Permit::replay());
        });
        timers.forget(cx, segment);
        cx.log.retire_first();
        cx.state.leaps.retire_below(segment.end());
        cx.state.contents.retire(segment.number);
        cx.index_pages.forget(segment.base);
        self.mending.forget(&mut cx.indexes, segment.base);
        true
    }
}
