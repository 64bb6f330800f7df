//! Long polls that hand out messages one by one, each with a receipt of its own
//! (`docs/internals/guarantees.md`, "pop").
//!
//! Invariants:
//! - a message is handed out only after the device has taken the record of it: after kill -9 it is
//!   known which messages are handed out, and until when;
//! - a message is handed out again only when its invisible time is over, and its old receipt counts
//!   no more;
//! - nothing above a queue's high watermark is handed out (promise: prefix);
//! - the number of messages in flight is limited per group and queue, and in all (promise:
//!   bounded).
//!
//! Messages are not reserved while they are read from disk: the first request to finish gets them.
//! The queue that is furthest back in the log is served first, so that one read serves several
//! queues.

mod ahead;
mod bindings;
mod collect;
mod dead;
mod expiry;
mod filters;
mod fresh;
mod lanes;
mod missed;
pub(crate) mod parked;
pub(crate) mod receipts;

use crate::calls::line::{Caller, Party};
use crate::context::Context;
use crate::context::checks::unknown_topic;
use crate::context::pages::read_pages;
use crate::context::records::{Found, find_record};
use crate::context::waiting::Then;
use crate::fetch::answer::push_slice;
use crate::filter::Filter;
use crate::peer::QueueId;
use crate::pop::ahead::bytes_of_answer;
use crate::pop::collect::{Collected, Need};
use crate::pop::missed::Missed;
use crate::pop::parked::{Parked, Poppers, Wanted};
use crate::queue::Waiter;
use crate::request::{Handled, Refuse, ReplyTo, check_count, read, refuse};
use crate::seam::{Action, Block, Memory, Outbox, Slice};
use crate::state::ops::{Op, OpWriter};
use ringmq_schema::error::Status;
use ringmq_schema::limits::{
    FETCH_BYTES_MAX, INVISIBLE_MS_MAX, INVISIBLE_MS_MIN, LONG_POLL_MS_MAX, POP_RECORDS_MAX,
    PROPERTIES_BYTES_MAX,
};
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::pop::{Pop, PopAnswer, PopAnswerArgs, PopMissed, Popped};
use ringmq_schema::record::Kind;

/// After this many reads a pop is answered, even without messages.
pub(crate) const ROUNDS_MAX: u32 = 64;
/// In a request: the group begins at the first readable offset.
pub(crate) const FIRST: i64 = -1;
/// In a request: at the high watermark.
const LAST: i64 = -2;
/// In a request: where the queue ended when the group began in the topic, or at the first readable
/// offset.
const BEGUN: i64 = -3;

/// An answer that waits until the device has taken its record.
#[derive(Debug)]
pub(crate) struct Answer<B> {
    asker: ReplyTo,
    missed: Vec<PopMissed>,
    records: Vec<Popped>,
    pieces: Vec<Piece<B>>,
    throttled_ms: u32,
}

/// Where the bytes of a message are that is handed out.
#[derive(Debug)]
pub(crate) enum Piece<B> {
    There(Slice<B>),
    /// In a unit that is not closed yet: position and length. The bytes stay in memory until they
    /// are durable.
    Later(u64, u32),
}

impl<B> Piece<B> {
    fn len(&self) -> u64 {
        match self {
            Piece::There(slice) => slice.range.len() as u64,
            Piece::Later(_, bytes) => u64::from(*bytes),
        }
    }
}

/// Whether some of the bytes are not durable yet.
fn any_later<B>(pieces: &[Piece<B>]) -> bool {
    pieces.iter().any(|piece| matches!(piece, Piece::Later(..)))
}

impl<B: Block> Poppers<B> {
    pub(crate) fn pop<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let now = cx.now;
        let request = read::<Pop<'_>>(table)?;
        let (group, topic) = (request.group(), request.topic());
        cx.check_group(group)?;
        if request.end_waiting() {
            self.hurry(cx, Some((asker.connection, group)), out);
        }
        cx.check_writing()?;
        // Fetches have a limit of their own, so that push consumers keep nobody from popping.
        if self.len() >= cx.config.waiting_fetches {
            let most = cx.config.waiting_fetches;
            let text = format!(
                "{} pops wait already; the limit is {most} (max_waiting_fetches)",
                self.len()
            );
            return Err(Refuse { retry_after_ms: 100, ..refuse(Status::Busy, text) });
        }
        let invisible_ms = request.invisible_ms();
        let settings = cx.state.registry.group(group).map(|group| &group.settings);
        let least_ms = settings.map_or(INVISIBLE_MS_MIN, |s| s.shortest_invisible_ms);
        if !(least_ms..=INVISIBLE_MS_MAX).contains(&invisible_ms) {
            let text = format!(
                "the invisible time is {invisible_ms} ms, and the group allows {least_ms} to \
                 {INVISIBLE_MS_MAX} (shortest_invisible_ms)"
            );
            return Err(refuse(Status::BadRequest, text));
        }
        if request.max_records() as usize > POP_RECORDS_MAX {
            let text = format!(
                "{} messages are asked for, at most {POP_RECORDS_MAX} are handed out at once",
                request.max_records()
            );
            return Err(refuse(Status::BadRequest, text));
        }
        let binds_by = request.binds_by();
        if let Some(name) = binds_by.filter(|name| name.len() > PROPERTIES_BYTES_MAX) {
            let text = format!(
                "binds_by has {} bytes, and no property has more than {PROPERTIES_BYTES_MAX}",
                name.len()
            );
            return Err(refuse(Status::BadRequest, text));
        }
        let filter = pop_filter(cx, &request)?;
        let mut queues = Vec::new();
        let leaves = filter.as_ref().filter(|_| request.keep_unwanted()).map(Filter::name);
        for (id, start) in queues_of(cx, &request)? {
            match cx.check_readable(id) {
                // The other queues are served while one moves.
                Err(_) if cx.state.registry.is_closed(id) => continue,
                checked => checked?,
            }
            queues.push(Wanted { id, slot: cx.state.queues.slot_or_new(id), start, failed: false });
        }
        let mut parked = Parked {
            asker,
            group,
            topic,
            missed: Missed::default(),
            queues,
            filter,
            leaves,
            binds_by: binds_by.map(Box::from),
            max_records: request.max_records() as usize,
            max_bytes: u64::from(request.max_bytes())
                .min(cx.config.fetch_bytes.min(FETCH_BYTES_MAX) as u64),
            invisible_ms: i64::from(invisible_ms),
            may_wait: request.wait_ms() > 0,
            due_us: now.mono_us + u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000,
            resume_us: None,
            is_throttled: false,
            block: None,
            reading: None,
            first: None,
            alone: false,
            rounds: 0,
            times_in_line: 0,
            is_in_line: false,
            is_burial: false,
        };
        self.note_filter(&mut parked, now.mono_us);
        let pop = self.number();
        self.serve(cx, pop, parked, out);
        Ok(())
    }

    /// Answers a pop, starts a read for it, or lets it wait.
    fn serve<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        pop: u64,
        mut parked: Parked<M::Block>,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        if parked.is_burial {
            return self.bury_spent(cx, pop, parked, out);
        }
        if let Err(refused) = check_pop(cx, &parked) {
            let asker = parked.asker;
            self.end(cx, pop, parked);
            return cx.refuse(asker, &refused, out);
        }
        let mut ops = OpWriter::new(parked.group, cx.state.pops.now_ms(now));
        begin_queues(cx, &mut parked, &mut ops, out);
        let Collected { records, pieces, need, is_cut_short, needs_turn } =
            self.collect(cx, &mut parked, &mut ops, out);
        let is_later = any_later(&pieces);
        // This costs nothing if the open unit is to be durable anyway.
        let durable = is_later && cx.log.is_open_durable();
        let end = if ops.is_empty() {
            cx.log.appended()
        } else {
            cx.log.append_state(Kind::Pop, &ops.finish(), durable, now, out)
        };
        let is_over = parked.due_us <= now.mono_us || cx.stopping;
        // Missed messages are reported at once.
        let must_answer = parked.rounds >= ROUNDS_MAX || is_cut_short || !parked.missed.is_empty();
        let may_line_up = cx.may_line_up(parked.times_in_line);
        match need {
            _ if needs_turn && may_line_up && records.is_empty() && parked.missed.is_empty() => {
                (parked.is_in_line, parked.times_in_line) = (true, parked.times_in_line + 1);
                cx.line.join(
                    Party::Group(parked.group),
                    Caller::Pop(pop),
                    parked.block.take(),
                    now.mono_us,
                );
                self.parked.insert(pop, parked);
            }
            Some(need) if records.is_empty() && parked.max_records > 0 && !must_answer => {
                self.read_for_pop(cx, pop, parked, need, out);
            }
            _ if records.is_empty() && !is_over && !must_answer && parked.max_records > 0 => {
                self.park(cx, pop, parked);
            }
            _ => {
                let (asker, missed) = (parked.asker, parked.missed.take());
                let failed = parked.queues.iter().filter(|wanted| wanted.failed).count();
                let resume_us = parked.resume_us.filter(|_| parked.is_throttled);
                let throttled_ms =
                    resume_us.map_or(0, |at| (at.saturating_sub(now.mono_us) / 1000 + 1) as u32);
                let all_failed = failed > 0 && failed == parked.queues.len();
                self.end(cx, pop, parked);
                if records.is_empty() && all_failed {
                    let text = "the next messages of these queues cannot be read from disk";
                    return cx.refuse(asker, &refuse(Status::ReadFailed, text), out);
                }
                let answer = Answer { asker, missed, records, pieces, throttled_ms };
                if is_later {
                    if !durable {
                        cx.sync_wanted = end;
                    }
                    let number = self.number();
                    self.answers.insert(number, answer);
                    cx.log.tail.hold();
                    cx.waiting.push(end, true, Then::Popped(number));
                } else if cx.log.staged() < end {
                    // Even without changes the answer depends on earlier ones, which the device may
                    // not have yet.
                    let number = self.number();
                    self.answers.insert(number, answer);
                    cx.waiting.push(end, false, Then::Popped(number));
                } else {
                    send_popped(cx, answer, out);
                }
            }
        }
    }

    /// Sends an answer: the record of what it hands out survives `kill -9`.
    pub(crate) fn popped<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        out: &mut Outbox<M::Block>,
    ) {
        if let Some(answer) = self.answers.remove(&number) {
            release_tail(cx, &answer);
            send_popped(cx, answer, out);
        }
    }

    /// Refuses a pop: the shard stopped writing, so nothing was handed out.
    pub(crate) fn refuse_popped<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        refused: &Refuse,
        out: &mut Outbox<M::Block>,
    ) {
        if let Some(answer) = self.answers.remove(&number) {
            release_tail(cx, &answer);
            cx.refuse(answer.asker, refused, out);
        }
    }

    /// Begins to read what a pop needs.
    fn read_for_pop<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        pop: u64,
        mut parked: Parked<M::Block>,
        (at, need): (usize, Need),
        out: &mut Outbox<M::Block>,
    ) {
        parked.rounds += 1;
        parked.reading = Some(at);
        parked.block = None;
        let alone = parked.alone;
        self.parked.insert(pop, parked);
        let waiter = Waiter::Pop(pop);
        match need {
            Need::Page(page) => read_pages(cx, Some(waiter), page, out),
            Need::Record(position, bytes) => {
                match find_record(cx, waiter, (position, bytes), alone, out) {
                    Found::Coming { .. } => {}
                    Found::Kept(start, block) => self.records_read(cx, pop, start, Ok(&block), out),
                    Found::Nowhere => self.pages_read(cx, pop, false, out),
                }
            }
        }
    }
}

fn pop_filter<M: Memory>(cx: &mut Context<M>, request: &Pop<'_>) -> Result<Option<Filter>, Refuse> {
    let tags: Vec<u32> = request.tags().into_iter().flatten().collect();
    cx.check_tags(tags.len())?;
    match request.sql() {
        None if tags.is_empty() => Ok(None),
        None => Ok(Some(Filter::Tags(tags))),
        Some(text) if tags.is_empty() => {
            let sql = cx.programs.get(text)?;
            cx.bind(Filter::Sql(sql)).map(Some)
        }
        Some(_) => {
            let text = "a filter is by tags or by an expression, not both";
            Err(refuse(Status::BadRequest, text))
        }
    }
}

/// The queues that a request names, or else all of its topic on this shard, and where the group
/// begins in each.
fn queues_of<M: Memory>(cx: &Context<M>, request: &Pop<'_>) -> Result<Vec<(QueueId, i64)>, Refuse> {
    let topic = request.topic();
    let named = request.queues().unwrap_or_default();
    check_count(named.len())?;
    if !named.is_empty() {
        let named = named.iter().map(|q| (QueueId { topic, queue: q.queue() }, q.start()));
        return Ok(named.collect());
    }
    let settings = match cx.state.registry.topic(topic) {
        Some(topic) => &topic.settings,
        None => return Err(unknown_topic(topic)),
    };
    let (shard, shards) = (cx.config.shard, cx.config.shards);
    let mine = |queue: &u32| shard_of_queue(topic, *queue, shards) == shard;
    let queues = (0..settings.read_queues).filter(mine);
    Ok(queues.map(|queue| (QueueId { topic, queue }, request.start())).collect())
}

/// Checks again what was checked when the pop arrived.
fn check_pop<M: Memory>(cx: &Context<M>, parked: &Parked<M::Block>) -> Handled {
    cx.check_group(parked.group)?;
    cx.check_writing()?;
    parked.queues.iter().try_for_each(|wanted| cx.check_readable(wanted.id))
}

/// Begins the queues from which the group has not popped before.
fn begin_queues<M: Memory>(
    cx: &mut Context<M>,
    parked: &mut Parked<M::Block>,
    ops: &mut OpWriter,
    out: &mut Outbox<M::Block>,
) {
    for wanted in &parked.queues {
        if cx.state.pops.get(parked.group, wanted.id).is_some() {
            continue;
        }
        let queue = cx.state.queues.at(wanted.slot);
        let committed = cx.state.offsets.get(parked.group, wanted.id).committed;
        let next = match (committed, wanted.start) {
            (Some(committed), _) => committed,
            (None, FIRST) => queue.min,
            (None, BEGUN) => cx.state.beginnings.end(parked.group, wanted.id).unwrap_or(0),
            // Messages that are not visible yet were sent before the group began.
            (None, LAST) => queue.next,
            (None, start) => u64::try_from(start).unwrap_or(queue.next),
        };
        if committed.is_some() && next < queue.min {
            let (queue, status) = (wanted.id.queue, Status::OffsetOutOfRange);
            parked.missed.add(queue, next..cx.state.queues.at(wanted.slot).min, status);
        }
        let op = Op::Begin { next: next.clamp(queue.min, queue.next) };
        cx.state.pops.apply(parked.group, wanted.id, op);
        ops.add(wanted.id, op);
        let at_ms = cx.state.pops.now_ms(cx.now);
        cx.state.pops.apply(parked.group, wanted.id, Op::Used { at_ms });
        cx.report_start(parked.group, wanted.id.topic, out);
    }
}

/// Lets the tail cache evict what an answer held there.
fn release_tail<M: Memory>(cx: &mut Context<M>, answer: &Answer<M::Block>) {
    if any_later(&answer.pieces) {
        cx.log.tail.release();
    }
}

fn send_popped<M: Memory>(
    cx: &mut Context<M>,
    mut answer: Answer<M::Block>,
    out: &mut Outbox<M::Block>,
) {
    let (asker, throttled_ms) = (answer.asker, answer.throttled_ms);
    let missed = std::mem::take(&mut answer.missed);
    let (records, slices) = bytes_of_answer(cx, answer);
    let run_bytes: usize = slices.iter().map(|slice| slice.range.len()).sum();
    cx.figures.messages_out += records.len() as u64;
    cx.figures.bytes_out += run_bytes as u64;
    cx.figures.popped += records.len() as u64;
    let start = out.heads.len();
    let ReplyTo { connection, correlation, opcode, .. } = asker;
    cx.frames.answer(&mut out.heads, opcode, correlation, run_bytes, |fbb| {
        let records = Some(fbb.create_vector(&records));
        let missed = (!missed.is_empty()).then(|| fbb.create_vector(&missed));
        PopAnswer::create(fbb, &PopAnswerArgs { records, missed, throttled_ms })
    });
    let first = out.slices.len();
    slices.into_iter().for_each(|slice| push_slice(slice, first, out));
    let (head, slices) = (start..out.heads.len(), first..out.slices.len());
    out.actions.push(Action::Answer { connection, head, slices });
}
