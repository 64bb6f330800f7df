//! Recalls a delayed message.
//!
//! Its handle says where its record was. If the message was copied since, it is searched for among
//! the later timers that are due at the same time: the copy has the same time and id.
//!
//! Invariant: a timer is recalled only after its record was compared, and the answer is sent only
//! when the recall is durable.

use crate::context::Context;
use crate::context::checks::unknown_topic;
use crate::context::waiting::Then;
use crate::peer::QueueId;
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{Memory, Outbox};
use crate::state::records as state;
use crate::state::timer_key::Key;
use crate::timers::Timers;
use crate::timers::batch::{Batch, State};
use crate::timers::jobs::{Ended, Job, What};
use crate::timers::read::{Taken, Whose, take_bytes};
use crate::timers::sources::{Head, Pulled, Sources};
use ringmq_schema::error::Status;
use ringmq_schema::limits::LIST_TIMERS_MAX;
use ringmq_schema::moves::Stage;
use ringmq_schema::record::{HEADER_BYTES, Kind, RecordHeader};
use ringmq_schema::timer::Recall;
use ringmq_schema::zerocopy::FromBytes;

/// At most this many headers are read at once.
const BATCH_MAX: usize = 128;

/// The message that is to be recalled.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted {
    base: u64,
    id: QueueId,
    message_id: [u8; 16],
    /// Its queue has moved, so the handle's position and number may be another broker's.
    has_moved: bool,
}

impl Wanted {
    fn is<M: Memory>(&self, cx: &Context<M>, header: &RecordHeader) -> bool {
        header.topic.get() == self.id.topic
            && (self.has_moved || header.queue.get() == self.id.queue)
            && cx.state.registry.delivers(header)
            && header.message_id == self.message_id
    }
}

/// A search for a message that was copied to another place.
#[derive(Debug)]
pub(crate) struct Search {
    wanted: Wanted,
    due_ms: i64,
    pub(super) view: Sources,
    pulled: usize,
    last_pulled: Option<Key>,
}

fn not_pending() -> Refuse {
    let text = "no delayed message with that handle is pending: it was delivered or recalled";
    refuse(Status::NotFound, text)
}

fn too_many_at_once() -> Refuse {
    let text = format!(
        "the message was moved when its segment expired, and more than {LIST_TIMERS_MAX} delayed \
         messages are due at the same time: `ringmq timer ls` shows its new handle"
    );
    refuse(Status::NotFound, text)
}

impl Timers {
    pub(crate) fn recall<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<Recall<'_>>(table)?;
        let id = QueueId { topic: request.topic(), queue: request.queue() };
        let has_moved = request.moved();
        let position = if has_moved { 0 } else { request.position() };
        if cx.state.registry.topic(id.topic).is_none() {
            return Err(unknown_topic(id.topic));
        }
        cx.check_writing()?;
        self.check_jobs(cx)?;
        let key = Key { due_ms: request.due_ms(), position };
        if position >= cx.log.staged() || !position.is_multiple_of(8) {
            return Err(not_pending());
        }
        let most = cx.config.timers_recalled;
        if cx.state.marks.recalled_len() >= most {
            let text =
                format!("{most} recalled messages are still before their time, which is the limit");
            return Err(refuse(Status::TooMany, text));
        }
        let mut message_id = [0; 16];
        message_id[..8].copy_from_slice(&request.id_high().to_be_bytes());
        message_id[8..].copy_from_slice(&request.id_low().to_be_bytes());
        let segment = cx.log.segment_of(position);
        let base = segment.map_or(0, |segment| segment.base);
        let wanted = Wanted { base, id, message_id, has_moved };
        let is_here = !has_moved && segment.is_some() && cx.state.marks.is_pending(base, key);
        let (batch, what) = if is_here {
            (one(key, base), What::Recall(wanted))
        } else {
            (Batch::default(), What::Search(self.search_for(cx, wanted, key)?))
        };
        self.begin_job(cx, Job { asker, batch, what }, out);
        Ok(())
    }

    /// Begins to search for a message that is not pending where its handle says, if it can be
    /// elsewhere.
    fn search_for<M: Memory>(
        &self,
        cx: &Context<M>,
        wanted: Wanted,
        key: Key,
    ) -> Result<Box<Search>, Refuse> {
        let due_ms = key.due_ms;
        let marks = &cx.state.marks;
        let is_gone = cx.log.segment_of(key.position).is_none();
        let was_moved = wanted.has_moved || is_gone || key <= marks.over(wanted.base);
        // Timers that are due before the last one delivered are over, except those below the mark
        // that are pending.
        let may_wait = due_ms >= marks.fired().due_ms || marks.is_behind_at(due_ms);
        if marks.is_recalled(key) || !was_moved || !may_wait {
            return Err(not_pending());
        }
        let moving = self.moving.iter().flat_map(|moving| moving.batch.timers());
        let beside = self.staged.timers().chain(moving).chain(marks.behind(None));
        let most = LIST_TIMERS_MAX + marks.recalled_len();
        let view = self.sources.view(key, most, |base| marks.over(base), beside);
        Ok(Box::new(Search { wanted, due_ms, view, pulled: 0, last_pulled: None }))
    }

    /// Continues a search. When the message is found, the job recalls it.
    pub(super) fn run_search<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        out: &mut Outbox<M::Block>,
    ) -> Ended {
        loop {
            self.read_pages(cx, Whose::Job(number), out);
            let is_through = match self.pull_for_search(cx, number) {
                Ok(is_through) => is_through,
                Err(refused) => return Ended::Refused(refused),
            };
            self.read_records(cx, Whose::Job(number), out);
            if let Some((key, wanted)) = self.compare_headers(cx, number) {
                let Some(job) = self.jobs.get_mut(&number) else { return Ended::Done };
                (job.batch, job.what) = (one(key, wanted.base), What::Recall(wanted));
                return self.run_recall(cx, number, &wanted, out);
            }
            let Some(job) = self.jobs.get(&number) else { return Ended::Done };
            let What::Search(search) = &job.what else { return Ended::Done };
            let is_enough = search.pulled >= LIST_TIMERS_MAX;
            match job.batch.len() {
                0 if is_through => return Ended::Refused(not_pending()),
                0 if is_enough => return Ended::Refused(too_many_at_once()),
                0 if search.view.is_hungry() || matches!(search.view.head(), Some(Head::Is(_))) => {
                }
                _ => return Ended::Waits,
            }
        }
    }

    /// Takes more timers that are due at that time. Returns whether there are no more.
    fn pull_for_search<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
    ) -> Result<bool, Refuse> {
        let Some(job) = self.jobs.get_mut(&number) else { return Ok(true) };
        let What::Search(search) = &mut job.what else { return Ok(true) };
        while search.pulled < LIST_TIMERS_MAX
            && job.batch.len() < BATCH_MAX
            && let Some(Head::Is(key)) = search.view.head()
            && key.due_ms <= search.due_ms
            && let Some(timer) = search.view.pull()
        {
            let is_again = search.last_pulled.replace(timer.key) == Some(timer.key);
            let segment = cx.log.segment_of(timer.key.position);
            let Some(segment) = segment.filter(|_| !is_again) else { continue };
            let is_there = timer.key.position < cx.log.open_position();
            if is_there && cx.state.marks.is_pending(segment.base, timer.key) {
                search.pulled += 1;
                let (bytes, base) = (HEADER_BYTES as u32, segment.base);
                job.batch.add(Pulled { bytes, base, ..timer });
            }
        }
        if search.view.is_lost() {
            let text = "the index of a segment is corrupt and is being rebuilt";
            let refused = refuse(Status::ReadFailed, text);
            return Err(Refuse { retry_after_ms: 1000, ..refused });
        }
        Ok(search.view.head().is_none_or(|head| head.key().due_ms > search.due_ms))
    }

    /// Compares the headers that were read. Returns the message that was searched for.
    fn compare_headers<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
    ) -> Option<(Key, Wanted)> {
        loop {
            let (key, staged) = self.jobs.get(&number)?.batch.first()?;
            let base = staged.base;
            let record = match take_bytes(cx, key, staged) {
                Taken::NotYet => return None,
                Taken::There(record) => Some(record),
                Taken::Lost => None,
            };
            let job = self.jobs.get_mut(&number)?;
            job.batch.take_first();
            let What::Search(search) = &job.what else { return None };
            let header = record.as_ref().and_then(|record| {
                RecordHeader::ref_from_prefix(record.get()).ok().map(|(header, _)| header)
            });
            if header.is_some_and(|header| search.wanted.is(cx, header)) {
                return Some((key, Wanted { base, ..search.wanted }));
            }
        }
    }

    pub(super) fn run_recall<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        wanted: &Wanted,
        out: &mut Outbox<M::Block>,
    ) -> Ended {
        let now = cx.now;
        let Some(key) = self.jobs.get(&number).and_then(|job| Some(job.batch.first()?.0)) else {
            return Ended::Done;
        };
        // It may have been delivered or copied while it was read, and its segment may be gone. Then
        // the copy is searched for.
        if !cx.state.marks.is_pending(wanted.base, key) {
            let search = match self.search_for(cx, *wanted, key) {
                Ok(search) => search,
                Err(refused) => return Ended::Refused(refused),
            };
            let Some(job) = self.jobs.get_mut(&number) else { return Ended::Done };
            (job.batch, job.what) = (Batch::default(), What::Search(search));
            return self.run_search(cx, number, out);
        }
        self.read_records(cx, Whose::Job(number), out);
        let Some(job) = self.jobs.get(&number) else { return Ended::Done };
        let Some((_, staged)) = job.batch.first() else { return Ended::Done };
        let asker = job.asker;
        let record = match take_bytes(cx, key, staged) {
            Taken::NotYet => return Ended::Waits,
            Taken::There(record) => record,
            Taken::Lost if matches!(staged.state, State::Failed) => {
                let text = format!("the disk does not return the record at {}", key.position);
                return Ended::Refused(refuse(Status::ReadFailed, text));
            }
            Taken::Lost => return Ended::Refused(not_pending()),
        };
        let Ok((header, _)) = RecordHeader::ref_from_prefix(record.get()) else {
            return Ended::Refused(not_pending());
        };
        if !wanted.is(cx, header) {
            return Ended::Refused(not_pending());
        }
        if let Err(refused) = cx.check_writing() {
            return Ended::Refused(refused);
        }
        let id = QueueId { queue: header.queue.get(), ..wanted.id };
        if cx.state.registry.moves(id.topic).and_then(|it| it.departure(id.queue))
            == Some(Stage::Given)
        {
            let text = "the queue's delayed messages are being copied to another broker";
            return Ended::Refused(Refuse { retry_after_ms: 50, ..refuse(Status::NotReady, text) });
        }
        let payload = state::write_timer(key.due_ms, key.position, id);
        let end = cx.log.append_state(Kind::TimerEnd, &payload, true, now, out);
        cx.state.recall(key, id);
        self.sources.ended(wanted.base, end);
        cx.figures.timers_recalled += 1;
        let mut bytes = Vec::new();
        cx.frames.done(&mut bytes, asker.opcode, asker.correlation);
        cx.waiting.push(end, true, Then::Answer(asker, bytes));
        cx.log.pump(now, out);
        Ended::Done
    }
}

fn one(key: Key, base: u64) -> Batch {
    let mut batch = Batch::default();
    batch.add(Pulled { key, bytes: HEADER_BYTES as u32, base });
    batch
}
