//! How groups begin in topics ([`crate::state::beginnings`] has the results).
//!
//! The group's shard asks every shard whether the group has committed offsets in the topics; if so,
//! it has begun there before. For the other topics every shard records where its queues end. When
//! all of that is durable, the group's shard records that the group has begun, and answers when
//! that is durable too. If a step fails, the next request repeats it.
//!
//! Invariants:
//! - promise: at-least-once. A group is reported to have begun only after every record of where it
//!   begins is durable;
//! - promise: isolation. One step covers the topics of about [`QUEUES_A_STEP`] queues.

use crate::context::Context;
use crate::context::waiting::{Debt, Then};
use crate::groups::heartbeat::{Groups, check_subscriptions};
use crate::lookup::{Lookups, SearchPurpose, Time};
use crate::peer::{PeerMessage, QueueId};
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{Memory, Outbox};
use crate::state::beginnings::name_of;
use crate::state::records as state;
use crate::state::records::Began;
use ringmq_schema::consume::{BeginGroup, BeginGroupAnswer, BeginGroupAnswerArgs};
use ringmq_schema::error::Status;
use ringmq_schema::names;
use ringmq_schema::record::Kind;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Queues that are examined in one step: about 500 µs.
const QUEUES_A_STEP: u32 = 4096;
/// Entries in one record.
const BEGAN_A_RECORD: usize = 4096;
/// If a shard has not answered after this time, the request is refused and the client has to try
/// again.
const TIMEOUT_US: u64 = 3_000_000;
/// Most requests that wait for an earlier one of the same group.
const LATER_MAX: usize = 16_384;

/// A topic of a request.
#[derive(Debug, Clone, Copy)]
struct Wanted {
    id: u32,
    name: u64,
    since_ms: u64,
    /// Some shard reports that the group has committed an offset there.
    has_consumed: bool,
}

#[derive(Debug)]
struct Request {
    asker: ReplyTo,
    group: u32,
    topics: Vec<Wanted>,
    only_ask: bool,
}

/// A request that is being worked on.
#[derive(Debug)]
struct UnderWay {
    request: Request,
    number: u64,
    /// Topics of the current step, and those of later steps. The group is not known to have begun
    /// in them.
    step: Vec<Wanted>,
    left: VecDeque<Wanted>,
    /// Whether the shards now record where queues end, or only report where the group has
    /// committed.
    is_writing: bool,
    /// Shards that have not answered the current step.
    missing: BTreeSet<u16>,
    /// This shard has appended a record for the group.
    has_begun: bool,
    since_us: u64,
    /// Later requests of the same group.
    later: VecDeque<Request>,
}

/// Requests of groups that begin, by group.
#[derive(Debug, Default)]
pub(crate) struct Beginners {
    under_way: BTreeMap<u32, UnderWay>,
    /// Groups for which all shards have answered.
    ready: BTreeSet<u32>,
    last_number: u64,
}

impl Beginners {
    /// When [`Groups::step_beginnings`] is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        (!self.ready.is_empty()).then_some(0)
    }
}

impl Groups {
    pub(crate) fn begin_group<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<BeginGroup<'_>>(table)?;
        let (name, only_ask) = (request.group(), request.only_ask());
        names::check_group(name).map_err(|e| refuse(Status::BadName, e.to_string()))?;
        cx.check_group_shard(name)?;
        let named = request.topics().unwrap_or_default();
        check_subscriptions(named.len())?;
        let Some(group) = cx.state.registry.group_named(name).map(|group| group.id) else {
            if only_ask {
                answer_since(cx, asker, 0, &vec![-1; named.len()], out);
                return Ok(());
            }
            return create_on_first_use(cx, name, out);
        };
        let mut topics = Vec::with_capacity(named.len());
        for topic in named {
            let name = topic.topic();
            // The client cannot ask brokers that are retired or offline.
            let since_ms = topic.since_ms().max(cx.start_age_ms(group, name));
            // 0: the topic does not exist here, but the group may have begun in it before it was
            // deleted.
            let id = cx.state.registry.topic_named(name).map_or(0, |topic| topic.id);
            let name = name_of(name);
            topics.push(Wanted { id, name, since_ms, has_consumed: false });
        }
        self.take_beginning(cx, Request { asker, group, topics, only_ask }, out)
    }

    fn take_beginning<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        request: Request,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let now = cx.now;
        let group = request.group;
        if let Some(under_way) = self.beginners.under_way.get_mut(&group) {
            if under_way.later.len() >= LATER_MAX {
                let text = "too many members are joining the group at once";
                return Err(Refuse { retry_after_ms: 200, ..refuse(Status::Busy, text) });
            }
            under_way.later.push_back(request);
            return Ok(());
        }
        let is_new = |topic: &&Wanted| {
            topic.id != 0 && cx.state.beginnings.topic(group, topic.name).is_none()
        };
        let left: VecDeque<Wanted> = request.topics.iter().filter(is_new).copied().collect();
        if left.is_empty() {
            answer_beginning(cx, &request, out);
            return Ok(());
        }
        cx.check_writing()?;
        self.beginners.last_number += 1;
        let under_way = UnderWay {
            request,
            number: self.beginners.last_number,
            left,
            step: Vec::new(),
            is_writing: false,
            missing: BTreeSet::new(),
            has_begun: false,
            since_us: now.mono_us,
            later: VecDeque::new(),
        };
        self.beginners.under_way.insert(group, under_way);
        self.beginners.ready.insert(group);
        Ok(())
    }

    /// Takes the next step for groups whose shards have all answered.
    pub(crate) fn step_beginnings<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        for group in std::mem::take(&mut self.beginners.ready) {
            if let Some(mut under_way) = self.beginners.under_way.remove(&group) {
                match next_step(cx, &mut under_way, out) {
                    Some(message) => {
                        self.beginners.under_way.insert(group, under_way);
                        for shard in 0..cx.config.shards {
                            cx.send(shard, message.clone(), out);
                        }
                    }
                    None => self.finish_beginning(cx, under_way, out),
                }
            }
        }
    }

    fn finish_beginning<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        under_way: UnderWay,
        out: &mut Outbox<M::Block>,
    ) {
        let group = under_way.request.group;
        if under_way.has_begun && cx.log.failed().is_none() {
            self.beginners.under_way.insert(group, under_way);
            cx.waiting.push(cx.log.appended(), true, Then::GroupBegan(group));
            return;
        }
        answer_beginning(cx, &under_way.request, out);
        self.take_later(cx, under_way.later, out);
    }

    /// The record that a group has begun is durable.
    pub(crate) fn group_began<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        group: u32,
        out: &mut Outbox<M::Block>,
    ) {
        if let Some(under_way) = self.beginners.under_way.remove(&group) {
            answer_beginning(cx, &under_way.request, out);
            self.take_later(cx, under_way.later, out);
        }
    }

    fn take_later<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        later: VecDeque<Request>,
        out: &mut Outbox<M::Block>,
    ) {
        for request in later {
            let asker = request.asker;
            if let Err(refused) = self.take_beginning(cx, request, out) {
                cx.refuse(asker, &refused, out);
            }
        }
    }

    /// A shard has answered the current step.
    pub(crate) fn began(&mut self, from: u16, (number, group): (u64, u32), consumed: &[bool]) {
        let Some(under_way) = self.beginners.under_way.get_mut(&group) else { return };
        if under_way.number != number || !under_way.missing.remove(&from) {
            return;
        }
        for (topic, consumed) in under_way.step.iter_mut().zip(consumed) {
            topic.has_consumed |= consumed;
        }
        if under_way.missing.is_empty() {
            self.beginners.ready.insert(group);
        }
    }

    /// Refuses requests that wait for a shard that does not answer.
    pub(super) fn expire_beginnings<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        let late = |_: &u32, under_way: &mut UnderWay| {
            !under_way.missing.is_empty() && now.mono_us > under_way.since_us + TIMEOUT_US
        };
        let text = "the shards of this broker have not yet confirmed the group's start offsets";
        let refused = Refuse { retry_after_ms: 500, ..refuse(Status::NotReady, text) };
        let late: Vec<UnderWay> =
            self.beginners.under_way.extract_if(.., late).map(|(_, late)| late).collect();
        refuse_beginnings(cx, late, &refused, out);
    }

    /// Refuses all requests of `group`, or of all groups: the group was deleted, or the shard
    /// stops.
    pub(super) fn end_beginnings<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        group: Option<u32>,
        refused: &Refuse,
        out: &mut Outbox<M::Block>,
    ) {
        let ends = |id: &u32, _: &mut UnderWay| group.is_none_or(|group| group == *id);
        let ended = self.beginners.under_way.extract_if(.., ends).map(|(_, ended)| ended);
        let ended: Vec<UnderWay> = ended.collect();
        refuse_beginnings(cx, ended, refused, out);
    }
}

impl<M: Memory> Context<M> {
    pub(crate) fn report_ends(&mut self, debt: Debt, out: &mut Outbox<M::Block>) {
        let Debt { to, number, group } = debt;
        let message = PeerMessage::Began { number, group, consumed: Vec::new() };
        self.send(to, message, out);
    }
}

/// Has an unknown group created on first use, if that is allowed. The request is refused either
/// way.
fn create_on_first_use<M: Memory>(
    cx: &mut Context<M>,
    name: &str,
    out: &mut Outbox<M::Block>,
) -> Handled {
    if !cx.config.create_groups {
        let text = format!("there is no group {name} on broker {}", cx.config.broker);
        return Err(refuse(Status::UnknownGroup, text));
    }
    cx.check_writing()?;
    cx.check_group_limit(name)?;
    cx.ask_for_group(name, out);
    let text = "the group is being created";
    Err(Refuse { retry_after_ms: 5, ..refuse(Status::NotReady, text) })
}

/// Returns what all shards have to do next; `None` if nothing is left.
fn next_step<M: Memory>(
    cx: &mut Context<M>,
    under_way: &mut UnderWay,
    out: &mut Outbox<M::Block>,
) -> Option<PeerMessage> {
    let now = cx.now;
    assert!(under_way.missing.is_empty(), "a group begins only after every shard has responded");
    let step = std::mem::take(&mut under_way.step);
    let (begun, new): (Vec<Wanted>, Vec<Wanted>) =
        step.into_iter().partition(|topic| under_way.is_writing || topic.has_consumed);
    if !begun.is_empty() {
        under_way.has_begun = true;
        topics_began(cx, under_way.request.group, &begun, out);
    }
    under_way.is_writing = !new.is_empty() && !under_way.request.only_ask;
    if under_way.is_writing {
        under_way.step = new;
    } else {
        let mut queues = 0;
        while queues < QUEUES_A_STEP
            && let Some(topic) = under_way.left.pop_front()
        {
            let settings = cx.state.registry.topic(topic.id).map(|topic| &topic.settings);
            queues += settings.map_or(1, |s| s.read_queues.max(s.write_queues));
            under_way.step.push(topic);
        }
    }
    if under_way.step.is_empty() {
        return None;
    }
    under_way.missing = (0..cx.config.shards).collect();
    under_way.since_us = now.mono_us;
    Some(PeerMessage::Begin {
        number: under_way.number,
        group: under_way.request.group,
        topics: under_way.step.iter().map(|topic| (topic.id, topic.since_ms)).collect(),
        write: under_way.is_writing,
    })
}

/// Records that the group has begun in these topics.
fn topics_began<M: Memory>(
    cx: &mut Context<M>,
    group: u32,
    topics: &[Wanted],
    out: &mut Outbox<M::Block>,
) {
    let now = cx.now;
    let now_ms = cx.state.pops.now_ms(now);
    let began_ms = |topic: &Wanted| {
        if topic.has_consumed {
            // It is not known when: 0 is before every message that it has not consumed.
            0
        } else {
            now_ms.saturating_sub_unsigned(topic.since_ms).max(0)
        }
    };
    let began = topics.iter().map(|topic| {
        let at_ms = began_ms(topic);
        Began::Topic { group, name: topic.name, at_ms }
    });
    write_began(cx, &began.collect::<Vec<_>>(), out);
    let topics = cx.state.registry.topics().map(|topic| topic.settings.name.as_str());
    cx.state.beginnings.forget_gone(cx.config.topics, topics);
}

fn write_began<M: Memory>(cx: &mut Context<M>, began: &[Began], out: &mut Outbox<M::Block>) -> u64 {
    let now = cx.now;
    let mut end = cx.log.appended();
    for part in began.chunks(BEGAN_A_RECORD) {
        part.iter().for_each(|began| cx.state.beginnings.apply(began));
        let payload = state::write_all_began(part);
        end = cx.log.append_state(Kind::Begin, &payload, true, now, out);
    }
    end
}

fn answer_beginning<M: Memory>(cx: &mut Context<M>, request: &Request, out: &mut Outbox<M::Block>) {
    let now = cx.now;
    let now_ms = cx.state.pops.now_ms(now);
    let since = |topic: &Wanted| {
        let began_ms = cx.state.beginnings.topic(request.group, topic.name);
        began_ms.map_or(-1, |began_ms| now_ms.saturating_sub(began_ms).max(0))
    };
    let since: Vec<i64> = request.topics.iter().map(since).collect();
    for (topic, _) in request.topics.iter().zip(&since).filter(|(_, since)| **since >= 0) {
        cx.report_start(request.group, topic.id, out);
    }
    answer_since(cx, request.asker, request.group, &since, out);
}

fn answer_since<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    group: u32,
    since_ms: &[i64],
    out: &mut Outbox<M::Block>,
) {
    cx.answer(asker, out, |fbb| {
        let since_ms = Some(fbb.create_vector(since_ms));
        BeginGroupAnswer::create(fbb, &BeginGroupAnswerArgs { group, since_ms })
    });
}

/// The group's shard asks where the group has committed or, with `write`, has this shard record
/// where its queues end.
pub(crate) fn begin_here<M: Memory>(
    cx: &mut Context<M>,
    lookups: &mut Lookups<M::Block>,
    (to, number, group): (u16, u64, u32),
    topics: &[(u32, u64)],
    write: bool,
    out: &mut Outbox<M::Block>,
) {
    let now = cx.now;
    if !write {
        let consumed = topics.iter().map(|(topic, _)| has_consumed(cx, group, *topic));
        let message = PeerMessage::Began { number, group, consumed: consumed.collect() };
        return cx.send(to, message, out);
    }
    let debt = Debt { to, number, group };
    let (mut ends, mut times) = (Vec::new(), Vec::new());
    for (topic, since_ms) in topics {
        for slot in cx.state.queues.slots_of(*topic) {
            let queue = cx.state.queues.at(*slot);
            // The source of a move knows where the group began.
            let moves = cx.state.registry.moves(*topic);
            let is_copy =
                moves.and_then(|it| it.at(queue.id.queue)).is_some_and(|it| !it.is_outgoing());
            if is_copy || queue.next == 0 || cx.state.beginnings.end(group, queue.id).is_some() {
                continue;
            }
            match since_ms {
                // Messages that are not visible yet were sent before the group began.
                0 => ends.push((queue.id, queue.next)),
                _ => {
                    let at_ms = now.wall_ms.saturating_sub_unsigned(*since_ms);
                    times.push(Time::new(queue.id, at_ms));
                }
            }
        }
    }
    if times.is_empty() {
        return queues_ended(cx, debt, &ends, out);
    }
    times.extend(ends.iter().map(|(id, end)| Time::known(*id, *end, Status::Ok)));
    lookups.search_ends(cx, SearchPurpose::Group(debt), times, out);
}

/// Whether a group has committed or popped in a topic, as far as this shard knows.
pub(crate) fn has_consumed<M: Memory>(cx: &Context<M>, group: u32, topic: u32) -> bool {
    let first = QueueId { topic, queue: 0 };
    let popped = cx.state.pops.from((group, first)).next();
    cx.state.offsets.has_committed(group, topic)
        || popped.is_some_and(|(id, queue, _)| (id, queue.topic) == (group, topic))
}

/// The ends of queues at the time when a group began are known: records them, then reports to the
/// group's shard.
pub(crate) fn queues_ended<M: Memory>(
    cx: &mut Context<M>,
    debt: Debt,
    ends: &[(QueueId, u64)],
    out: &mut Outbox<M::Block>,
) {
    let group = debt.group;
    // An end at 0 needs no record. A shard that cannot write can give its queues to no member, so
    // nothing is lost.
    if cx.log.failed().is_some() {
        return cx.report_ends(debt, out);
    }
    let began: Vec<Began> = ends
        .iter()
        .filter(|(_, end)| *end > 0)
        .map(|(queue, end)| Began::Queue { group, queue: *queue, end: *end })
        .collect();
    let end = write_began(cx, &began, out);
    if began.is_empty() {
        cx.report_ends(debt, out);
    } else {
        cx.waiting.push(end, true, Then::QueuesEnded(debt));
    }
}

fn refuse_beginnings<M: Memory>(
    cx: &mut Context<M>,
    ended: Vec<UnderWay>,
    refused: &Refuse,
    out: &mut Outbox<M::Block>,
) {
    for UnderWay { request, later, .. } in ended {
        cx.refuse(request.asker, refused, out);
        later.iter().for_each(|request| cx.refuse(request.asker, refused, out));
    }
}
