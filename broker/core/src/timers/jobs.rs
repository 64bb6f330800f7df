//! Requests about pending timers: recalling one, and listing them. Each reads headers of records, a
//! list also reads pages of indexes, and continues when they have arrived.
//!
//! Invariant: at most [`crate::ShardConfig::lookups`] of them run at once, and each examines a
//! bounded number of records.

use super::batch::State;
use crate::context::Context;
use crate::context::checks::unknown_topic;
use crate::peer::QueueId;
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{ConnectionId, Memory, Outbox};
use crate::state::timer_key::Key;
use crate::timers::Timers;
use crate::timers::batch::Batch;
use crate::timers::read::{Taken, Whose, take_bytes};
use crate::timers::recall::{Search, Wanted};
use crate::timers::sources::{Head, Pulled, Sources};
use ringmq_access::{Caller, Resource};
use ringmq_schema::error::Status;
use ringmq_schema::limits::{BATCH_BYTES_MAX, LIST_TIMERS_MAX};
use ringmq_schema::moves::ExportTimers;
use ringmq_schema::record::{HEADER_BYTES, RecordHeader};
use ringmq_schema::timer::{ListTimers, ListTimersAnswer, ListTimersAnswerArgs, PendingTimer};
use ringmq_schema::zerocopy::FromBytes;

/// A request under way.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) asker: ReplyTo,
    pub(crate) batch: Batch,
    pub(crate) what: What,
}

#[derive(Debug)]
pub(crate) enum What {
    Recall(Wanted),
    /// Looks for the message that is to be recalled.
    Search(Box<Search>),
    List(Box<List>),
}

#[derive(Debug)]
pub(crate) struct List {
    view: Sources,
    topic: u32,
    /// Only for topics that this user may see.
    reader: Option<Caller>,
    most: usize,
    found: Vec<PendingTimer>,
    /// How many timers were taken, and the last one that was examined.
    pulled: usize,
    last_pulled: Option<Key>,
    last: Key,
    unreadable: u32,
    export: Option<Export>,
}

/// A list for a move: it has the whole records of one queue, and omits none.
#[derive(Debug)]
struct Export {
    queue: u32,
    run: Vec<u8>,
    /// Bytes that may still be read.
    room: usize,
    /// A record could not be read, and may be later.
    is_incomplete: bool,
}

impl Job {
    pub(crate) fn sources(&mut self) -> Option<&mut Sources> {
        match &mut self.what {
            What::Recall(_) => None,
            What::Search(search) => Some(&mut search.view),
            What::List(list) => Some(&mut list.view),
        }
    }
}

/// How far a request got.
pub(crate) enum Ended {
    Waits,
    Done,
    Refused(Refuse),
}

impl Timers {
    pub(super) fn check_jobs<M: Memory>(&self, cx: &Context<M>) -> Handled {
        let most = cx.config.lookups;
        if self.jobs.len() < most {
            return Ok(());
        }
        let text =
            format!("{most} requests about delayed messages are running, which is the limit");
        Err(Refuse { retry_after_ms: 100, ..refuse(Status::Busy, text) })
    }

    pub(crate) fn list_timers<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<ListTimers<'_>>(table)?;
        if request.topic() != 0 && cx.state.registry.topic(request.topic()).is_none() {
            return Err(unknown_topic(request.topic()));
        }
        let after = Key { due_ms: request.after_due_ms(), position: request.after_position() };
        self.begin_list(cx, asker, (request.topic(), after, request.max() as usize), None, out)
    }

    pub(crate) fn export_timers<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<ExportTimers<'_>>(table)?;
        if self.is_moving() || self.moved_end > cx.log.watermark() {
            return Err(refuse(Status::NotReady, "delayed messages are being rewritten"));
        }
        let after = Key { due_ms: request.after_due_ms(), position: request.after_position() };
        let room = (request.max_bytes() as usize).min(BATCH_BYTES_MAX);
        let export =
            Export { queue: request.number(), run: Vec::new(), room, is_incomplete: false };
        self.begin_list(cx, asker, (request.topic(), after, LIST_TIMERS_MAX), Some(export), out)
    }

    fn begin_list<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        (topic, after, wanted): (u32, Key, usize),
        export: Option<Export>,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        self.check_jobs(cx)?;
        let moving = self.moving.iter().flat_map(|moving| moving.batch.timers());
        let beside = self.staged.timers().chain(moving).chain(cx.state.marks.behind(None));
        // Read extra rows, because up to `recalled_len` of them may have been recalled.
        let most = LIST_TIMERS_MAX + cx.state.marks.recalled_len();
        let view = self.sources.view(after, most, |base| cx.state.marks.over(base), beside);
        let list = List {
            view,
            topic,
            export,
            reader: cx.reader.clone().filter(|_| !cx.shows(Resource::AllTopics)),
            most: wanted.clamp(1, LIST_TIMERS_MAX),
            found: Vec::new(),
            pulled: 0,
            last_pulled: None,
            last: after,
            unreadable: 0,
        };
        let what = What::List(Box::new(list));
        self.begin_job(cx, Job { asker, batch: Batch::default(), what }, out);
        Ok(())
    }

    pub(super) fn begin_job<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        job: Job,
        out: &mut Outbox<M::Block>,
    ) {
        let number = self.number();
        self.jobs.insert(number, job);
        self.run_job(cx, number, out);
    }

    /// Continues a request until it ends or has to wait.
    pub(super) fn run_job<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(job) = self.jobs.get(&number) else { return };
        let ended = match &job.what {
            What::Recall(wanted) => {
                let wanted = *wanted;
                self.run_recall(cx, number, &wanted, out)
            }
            What::Search(_) => self.run_search(cx, number, out),
            What::List(_) => self.run_list(cx, number, out),
        };
        if matches!(ended, Ended::Waits) {
            return;
        }
        let Some(job) = self.jobs.remove(&number) else { return };
        if let Ended::Refused(refused) = ended {
            cx.refuse(job.asker, &refused, out);
        }
    }

    fn run_list<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        out: &mut Outbox<M::Block>,
    ) -> Ended {
        loop {
            self.read_pages(cx, Whose::Job(number), out);
            if let Some(ended) = self.pull_for_list(cx, number) {
                return ended;
            }
            self.read_records(cx, Whose::Job(number), out);
            let is_full = self.look_at_headers(cx, number);
            let Some(job) = self.jobs.get(&number) else { return Ended::Done };
            let What::List(list) = &job.what else { return Ended::Done };
            let is_enough = is_full || list.pulled >= LIST_TIMERS_MAX;
            // The view has no more timers than fit an answer. The client asks for the rest.
            let is_through = !is_enough && list.view.head().is_none();
            if is_full || job.batch.len() == 0 && (is_through || is_enough) {
                self.answer_list(cx, number, !(is_through && job.batch.len() == 0), out);
                return Ended::Done;
            }
            if job.batch.len() > 0 || !list.view.is_hungry() {
                return Ended::Waits;
            }
        }
    }

    /// Takes more timers for a list. `Some`: it cannot continue.
    fn pull_for_list<M: Memory>(&mut self, cx: &mut Context<M>, number: u64) -> Option<Ended> {
        let Some(job) = self.jobs.get_mut(&number) else { return Some(Ended::Done) };
        let What::List(list) = &mut job.what else { return Some(Ended::Done) };
        while list.pulled < LIST_TIMERS_MAX
            && let Some(Head::Is(_)) = list.view.head()
            && let Some(timer) = list.view.pull()
        {
            if let Some(export) = &mut list.export {
                if list.pulled > 0 && timer.bytes as usize > export.room {
                    list.pulled = LIST_TIMERS_MAX;
                    break;
                }
                export.room = export.room.saturating_sub(timer.bytes as usize);
                // Those that are passed over count too, or the end of the view would seem the end of all.
                list.pulled += 1;
            }
            let is_again = list.last_pulled.replace(timer.key) == Some(timer.key);
            let segment = cx.log.segment_of(timer.key.position);
            let Some(segment) = segment.filter(|_| !is_again) else { continue };
            let is_there = timer.key.position < cx.log.open_position();
            if is_there && cx.state.marks.is_pending(segment.base, timer.key) {
                list.pulled += usize::from(list.export.is_none());
                let bytes = if list.export.is_some() { timer.bytes } else { HEADER_BYTES as u32 };
                job.batch.add(Pulled { bytes, ..timer });
            }
        }
        list.view.is_lost().then(|| {
            let text = "the index of a segment is corrupt and is being rebuilt";
            Ended::Refused(Refuse { retry_after_ms: 1000, ..refuse(Status::ReadFailed, text) })
        })
    }

    /// Examines the headers that were read. Returns whether the list is full.
    fn look_at_headers<M: Memory>(&mut self, cx: &mut Context<M>, number: u64) -> bool {
        loop {
            let Some(job) = self.jobs.get(&number) else { return true };
            let Some((key, staged)) = job.batch.first() else { return false };
            let is_over = !cx.state.marks.is_pending(staged.base, key);
            let (is_corrupt, has_failed) =
                (staged.is_corrupt(), matches!(staged.state, State::Failed));
            let record = match take_bytes(cx, key, staged) {
                Taken::NotYet => return false,
                Taken::There(record) => Some(record),
                Taken::Lost => None,
            };
            let Some(job) = self.jobs.get_mut(&number) else { return true };
            let What::List(list) = &mut job.what else { return true };
            if list.found.len() >= list.most {
                return true;
            }
            let header = record.as_ref().and_then(|record| {
                RecordHeader::ref_from_prefix(record.get()).ok().map(|(header, _)| header)
            });
            match header {
                None if is_over => {}
                None => {
                    list.unreadable += 1;
                    if let Some(export) = &mut list.export {
                        export.is_incomplete |=
                            has_failed || is_corrupt && cx.awaits_repair(key.position);
                    }
                }
                Some(header) if list.topic != 0 && header.topic.get() != list.topic => {}
                Some(header) if !cx.shows_topic(list.reader.as_ref(), header.topic.get()) => {}
                Some(header) if is_handed_over(cx, header) => {}
                Some(header) => match (&mut list.export, &record) {
                    (None, _) => list.found.push(pending(key, header)),
                    (Some(export), Some(record))
                        if export.queue == header.queue.get() && !is_over =>
                    {
                        export.run.extend_from_slice(record.get())
                    }
                    (Some(_), _) => {}
                },
            }
            list.last = key;
            job.batch.take_first();
        }
    }

    fn answer_list<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        more: bool,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(job) = self.jobs.remove(&number) else { return };
        let What::List(mut list) = job.what else { return };
        if let Some(export) = &list.export {
            if export.is_incomplete {
                return cx.refuse(
                    job.asker,
                    &refuse(Status::ReadFailed, "a delayed message cannot be read"),
                    out,
                );
            }
            list.last = list.last_pulled.unwrap_or(list.last);
        }
        let mut names = Vec::new();
        for timer in &mut list.found {
            let (broker, id) =
                cx.state.registry.name_of(QueueId { topic: timer.topic(), queue: timer.queue() });
            timer.set_queue(id);
            names.push(broker);
        }
        let own = cx.config.broker.clone();
        let run = list.export.as_ref().map_or(&[][..], |export| &export.run);
        let pending = match &list.reader {
            None => cx.state.delayed.all(),
            Some(reader) => {
                let all = cx.state.delayed.from(QueueId { topic: 0, queue: 0 });
                all.filter(|(queue, _)| cx.shows_topic(Some(reader), queue.topic))
                    .map(|(_, count)| count)
                    .sum()
            }
        };
        cx.answer_with_run(job.asker, run, out, |fbb| {
            let timers = Some(fbb.create_vector(&list.found));
            let brokers = names.iter().any(Option::is_some).then(|| {
                let all: Vec<_> = names
                    .iter()
                    .map(|it| fbb.create_string(it.as_deref().unwrap_or(&own)))
                    .collect();
                fbb.create_vector(&all)
            });
            let args = ListTimersAnswerArgs {
                timers,
                brokers,
                more,
                next_due_ms: list.last.due_ms,
                next_position: list.last.position,
                unreadable: list.unreadable,
                pending,
            };
            ListTimersAnswer::create(fbb, &args)
        });
    }

    /// Drops the requests of a connection that was closed.
    pub(crate) fn close(&mut self, connection: ConnectionId) {
        self.jobs.retain(|_, job| job.asker.connection != connection);
    }

    /// The shard stops: refuses all requests that still wait.
    pub(crate) fn end_all<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        let mut left: Vec<_> = self.jobs.drain().collect();
        left.sort_unstable_by_key(|(number, _)| *number);
        for (_, job) in left {
            let text = format!("shard {} is stopping", cx.config.shard);
            let refused = Refuse { retry_after_ms: 100, ..refuse(Status::NotReady, text) };
            cx.refuse(job.asker, &refused, out);
        }
    }
}

fn is_handed_over<M: Memory>(cx: &Context<M>, timer: &RecordHeader) -> bool {
    cx.state.registry.topic(timer.topic.get()).is_some() && !cx.state.registry.delivers(timer)
}

fn pending(key: Key, header: &RecordHeader) -> PendingTimer {
    let id = u128::from_be_bytes(header.message_id);
    PendingTimer::new(
        key.due_ms,
        key.position,
        (id >> 64) as u64,
        id as u64,
        header.store_ms.get(),
        header.topic.get(),
        header.queue.get(),
        header.prefix.length.get(),
        0,
    )
}
