//! Appending messages that were checked, and records that remove them.

use crate::config::FlushMode;
use crate::context::Context;
use crate::discard::Reason;
use crate::format::Format;
use crate::index::Entry;
use crate::log::Put;
use crate::peer::TopicSettings;
use crate::queue::{Queue, Waiter};
use crate::seam::{Action, Memory, Now, Outbox};
use crate::state::removals::Removal;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{self, Kind, RecordHeader};

impl<M: Memory> Context<M> {
    /// The next record needs this format.
    pub(crate) fn raise_format(&mut self, needed: Format, out: &mut Outbox<M::Block>) {
        if needed > self.format {
            self.format = needed;
            out.actions.push(Action::RaiseFormat(needed));
        }
    }

    /// Asks for the staging ring once an ASYNC message or a pop waits for the device. A `sync_master`
    /// gains nothing from it, because it waits for the disks of its slaves.
    pub(crate) fn open_ring_if_wanted(&mut self, out: &mut Outbox<M::Block>) {
        if (self.waiting.gains_from_staging() || self.log.has_stale_ring())
            && self.log.may_open_ring(self.now)
            && !self.config.replication.waits
            && !self.stopping
            && self.may_write(Format::STAGING)
        {
            self.raise_format(Format::STAGING, out);
            self.log.open_ring(out);
        }
    }

    /// Records that messages were purged or handled. Returns the end of the record.
    pub(crate) fn append_removals(&mut self, all: &[Removal], out: &mut Outbox<M::Block>) -> u64 {
        self.raise_format(Format::REMOVALS, out);
        let mut permit = self.figures.discarded.permit(Reason::Command);
        all.iter().for_each(|removal| self.state.remove(*removal, &mut permit));
        self.log.append_state(Kind::Removal, &Removal::write_all(all), true, self.now, out)
    }

    /// Appends a run to its queue. The run was checked, its payloads too. Returns the position of
    /// the first record and the end of the last.
    pub(crate) fn append_messages(
        &mut self,
        slot: u32,
        run: &[u8],
        records: u32,
        durable: bool,
        out: &mut Outbox<M::Block>,
    ) -> (u64, u64) {
        let now = self.now;
        let queue = self.state.queues.at_mut(slot);
        let touched = Some((slot, queue.next + u64::from(records)));
        let mut begun = None;
        let enter = enter(queue, &mut begun, now);
        let (position, end) = self.log.append(run, durable, touched, now, out, enter);
        self.entered(slot, begun, end, durable);
        (position, end)
    }

    /// Notes that a run was appended and [`enter`]ed.
    pub(crate) fn entered(&mut self, slot: u32, begun: Option<u32>, end: u64, durable: bool) {
        if let Some(segment) = begun {
            self.sealing.touch(segment, slot);
        }
        self.appended_to(slot, end, durable);
    }

    /// Notes that a message which was held back was appended to its queue, at this position.
    pub(crate) fn note_appended(&mut self, position: u64, record: &[u8]) {
        if let Ok((_, Some(found))) = record::read_one(record, 0) {
            self.state.note_latest(position, &found);
        }
    }

    /// Records of a queue were appended up to `end`. If a request waits for them, the log is synced
    /// up to there, and waiting pops are served at the end of the turn.
    fn appended_to(&mut self, slot: u32, end: u64, durable: bool) {
        let waiting = &self.state.queues.at(slot).waiting;
        if waiting.is_empty() {
            return;
        }
        if !durable {
            self.sync_wanted = end;
        }
        let appended = &mut self.appended;
        if waiting.iter().any(|waiter| matches!(waiter, Waiter::Pop(_)))
            && appended.last() != Some(&slot)
        {
            appended.push(slot);
        }
    }

    /// Returns the flush mode of a topic.
    pub(crate) fn flush_mode(&self, settings: &TopicSettings) -> FlushMode {
        match Flush(settings.flush) {
            Flush::Sync => FlushMode::Sync,
            Flush::Async => FlushMode::Async,
            _ => self.config.flush,
        }
    }
}

/// Gives records their offsets and enters them in their queue. Sets `begun` to the segment if they
/// are the queue's first records in it.
pub(crate) fn enter<'a>(
    queue: &'a mut Queue,
    begun: &'a mut Option<u32>,
    now: Now,
) -> impl FnMut(&mut RecordHeader, u32, Put) + use<'a> {
    move |header, segment, Put { place, row }| {
        header.offset = queue.next.into();
        header.store_ms = now.wall_ms.into();
        let (bytes, tag_hash) = (header.prefix.length.get(), header.tag_hash.get());
        if queue.push(segment, Entry { place, row, bytes, tag_hash, latest_ms: now.wall_ms }) {
            *begun = Some(segment);
        }
    }
}
