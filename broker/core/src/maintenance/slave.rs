//! Maintenance on a slave: it only writes indexes. The master decides what expires.

use crate::context::ShardContext;
use crate::discard::DiscardPermit;
use crate::interface::Outbox;
use crate::log::Segment;
use crate::maintenance::LogMaintenance;
use crate::timers::TimerScheduler;

impl LogMaintenance {
    /// Writes the indexes of full segments, and rebuilds corrupt ones.
    pub(crate) fn step_as_slave(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        self.advance_sealing(cx, timers, out);
        self.index_rebuild.step(cx, timers, out);
    }

    /// Whether a rebuilt index is being written.
    pub(crate) fn is_writing_index(&self) -> bool {
        self.index_rebuild.is_writing()
    }

    /// Retires the first segment after the master has deleted it. Returns `false` if it must wait
    /// because its index is being written.
    pub(crate) fn retire_as_slave(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        segment: &Segment,
    ) -> bool {
        if cx.log.index_rows_in_memory(segment.base).is_some()
            || !cx.sealing.try_release_for_deletion(segment.number)
        {
            return false;
        }
        let contents = &cx.state.segment_topics;
        let topics = contents
            .topics_after(None)
            .filter(|topic| contents.is_retained(*topic, segment.number));
        let topics: Vec<u32> = topics.collect();
        topics.into_iter().for_each(|topic| {
            cx.state.expire_through(topic, segment.number, &mut DiscardPermit::for_replay());
        });
        timers.forget_segment(cx, segment);
        cx.log.retire_first_segment();
        cx.state.clock_jumps.retire_below(segment.end());
        cx.state.segment_topics.remove_segment(segment.number);
        cx.index_pages.remove_segment(segment.base);
        self.index_rebuild.forget_segment(&mut cx.indexes, segment.base);
        true
    }
}
