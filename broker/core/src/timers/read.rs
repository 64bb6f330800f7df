//! Reads for timers, of pages of indexes and records of the log, and what each is for.

use crate::context::Context;
use crate::index::PAGE_BYTES;
use crate::reads::{Owner, ReadId};
use crate::seam::{Action, Block, DiskError, Memory, Now, Outbox, Slice};
use crate::state::timer_key::Key;
use crate::timers::Timers;
use crate::timers::batch::{Batch, State, is_timer};
use crate::timers::sources::Sources;
use std::rc::Rc;

/// Pause before a failed read is tried again.
const RETRY_US: u64 = 200_000;

/// What a read is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Whose {
    Delivery,
    Moving,
    Job(u64),
}

/// What is being read.
#[derive(Debug)]
pub(crate) enum Reading {
    Page {
        whose: Whose,
        base: u64,
        page: u32,
        /// How often indexes had changed when the read began.
        changes: u64,
    },
    Records {
        whose: Whose,
        start: u64,
        keys: Vec<Key>,
    },
}

/// A record's bytes.
pub(crate) enum Bytes<B> {
    Tail(Slice<B>),
    Read(Rc<[u8]>),
}

impl<B: Block> Bytes<B> {
    pub(crate) fn get(&self) -> &[u8] {
        match self {
            Bytes::Tail(slice) => {
                &slice.block.bytes()[slice.range.start as usize..slice.range.end as usize]
            }
            Bytes::Read(bytes) => bytes,
        }
    }
}

/// What is known of the first record of a batch.
pub(crate) enum Taken<B> {
    There(Bytes<B>),
    /// It cannot be read.
    Lost,
    /// It waits for a read, or for its write unit.
    NotYet,
}

impl Timers {
    /// Notes what a new read is for.
    fn note_read(&mut self, reading: Reading) -> ReadId {
        let read = ReadId { owner: Owner::Timers, number: self.number() };
        self.reads.insert(read.number, reading);
        read
    }

    /// The next timer is corrupt. Returns whether it waits for its repair, and all later ones with it:
    /// once the mark has passed a timer, it is over.
    pub(super) fn awaits_repair<M: Memory>(&mut self, cx: &mut Context<M>, key: Key) -> bool {
        let waits = !cx.state.marks.is_recalled(key) && cx.awaits_repair(key.position);
        if waits {
            self.reread_us.get_or_insert(cx.now.mono_us + RETRY_US);
        }
        waits
    }

    /// Has the timers read again that wait for their repair.
    pub(super) fn reread_if_due(&mut self, now: Now) {
        if self.reread_us.take_if(|due| *due <= now.mono_us).is_some() {
            self.retry_us = Some(now.mono_us);
            self.staged.reread_corrupt();
            self.moving.iter_mut().for_each(|moving| moving.batch.reread_corrupt());
        }
    }

    fn batch(&mut self, whose: Whose) -> Option<&mut Batch> {
        match whose {
            Whose::Delivery => Some(&mut self.staged),
            Whose::Moving => self.moving.as_mut().map(|moving| &mut moving.batch),
            Whose::Job(number) => self.jobs.get_mut(&number).map(|job| &mut job.batch),
        }
    }

    fn sources(&mut self, whose: Whose) -> Option<&mut Sources> {
        match whose {
            Whose::Delivery | Whose::Moving => Some(&mut self.sources),
            Whose::Job(number) => self.jobs.get_mut(&number).and_then(|job| job.sources()),
        }
    }
}

impl Timers {
    /// Reads the pages that are needed.
    pub(crate) fn read_pages<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        whose: Whose,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(sources) = self.sources(whose).filter(|sources| sources.is_hungry()) else {
            return;
        };
        let changes = cx.indexes.changes();
        for (base, page) in sources.ask() {
            let read = self.note_read(Reading::Page { whose, base, page, changes });
            cx.figures.index_reads += 1;
            let at = u64::from(page) * PAGE_BYTES as u64;
            cx.read_index_at(read, base, (at, PAGE_BYTES as u32), out);
        }
    }

    /// Reads the records of a batch that are not in memory.
    pub(super) fn read_records<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        whose: Whose,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        let log = &cx.log;
        let again =
            whose != Whose::Delivery || self.retry_us.take_if(|due| *due <= now.mono_us).is_some();
        let Some(batch) = self.batch(whose) else { return };
        // The first record may have been in memory when it was taken, and evicted since.
        let first = batch.first().map(|(key, staged)| (key, staged.bytes, &staged.state));
        let is_stuck = first.is_some_and(|(key, bytes, state)| {
            matches!(state, State::Unread) && log.tail.slice(key.position, bytes).is_none()
        });
        if !batch.is_fresh() && !again && !is_stuck {
            return;
        }
        let ranges = batch.plan(again, |key, bytes| {
            // The device has taken whatever is no longer in memory, though perhaps not durably.
            let is_on_disk = key.position < log.written();
            let is_in_memory = log.tail.slice(key.position, bytes).is_some();
            log.segment_of(key.position).filter(|_| is_on_disk && !is_in_memory)
        });
        for range in ranges {
            let (start, keys) = (range.start, range.keys);
            let read = self.note_read(Reading::Records { whose, start, keys });
            cx.figures.read_bytes += u64::from(range.bytes);
            out.actions.push(Action::Read {
                read: read.code(),
                position: start,
                bytes: range.bytes,
            });
        }
    }

    /// A page or records were read, or could not be. Returns whether timers have more to do.
    pub(crate) fn read_ended<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        read: u64,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        let now = cx.now;
        let bytes = result.as_ref().ok().map(|block| block.bytes());
        let whose = match self.reads.remove(&read) {
            None => return false,
            Some(Reading::Page { whose, base, page, changes }) => {
                let is_old = changes != cx.indexes.changes();
                let is_good = match self.sources(whose) {
                    Some(sources) if is_old => sources.take_old(base, page),
                    Some(sources) => sources.take_page(base, page, bytes),
                    None => true,
                };
                if !is_good {
                    cx.mend(base);
                }
                whose
            }
            Some(Reading::Records { whose, start, keys }) => {
                let batch = self.batch(whose);
                let again = batch.is_some_and(|batch| batch.take_read(start, &keys, bytes));
                if again && whose == Whose::Delivery {
                    self.retry_us = Some(now.mono_us + RETRY_US);
                }
                whose
            }
        };
        let Whose::Job(number) = whose else { return true };
        self.run_job(cx, number, out);
        false
    }
}

/// The bytes of the first record of a batch.
pub(super) fn take_bytes<M: Memory>(
    cx: &Context<M>,
    key: Key,
    staged: &super::batch::Staged,
) -> Taken<M::Block> {
    match &staged.state {
        State::There(bytes) => Taken::There(Bytes::Read(Rc::clone(bytes))),
        State::Damaged | State::Failed => Taken::Lost,
        State::Unread | State::Reading => {
            match cx.log.tail.slice(key.position, staged.bytes) {
                Some(slice) => {
                    let bytes = Bytes::Tail(slice);
                    // Memory is not damaged, but a client may have named a wrong position.
                    if is_timer(key, bytes.get()) { Taken::There(bytes) } else { Taken::Lost }
                }
                // A request reads it, and its segment was deleted meanwhile.
                None if cx.log.segment_of(key.position).is_none() => Taken::Lost,
                None => Taken::NotYet,
            }
        }
    }
}
