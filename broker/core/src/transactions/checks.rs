//! Producers are asked for transactions whose end does not come.
//!
//! They wait at the home shard, with the groups that they know of. Another shard sends it the half
//! message. Where no producer waits, the question is kept for the next that comes.

use crate::clients::Clients;
use crate::context::Context;
use crate::letter::rewritten;
use crate::peer::{PeerMessage, QueueId};
use crate::request::{Handled, ReplyTo, read, refuse};
use crate::seam::{ConnectionId, Memory, Now, Outbox};
use crate::state::records;
use crate::state::registry::Topic;
use crate::timers::Timers;
use crate::transactions::{Transacting, Why, shown};
use ringmq_schema::build::Origin;
use ringmq_schema::error::Status;
use ringmq_schema::limits::LONG_POLL_MS_MAX;
use ringmq_schema::names;
use ringmq_schema::placement::{HOME_SHARD, queue_on_shard};
use ringmq_schema::record::{self, FLAG_COMPRESSION_MASK, Kind, NO_OFFSET, RecordHeader};
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::transaction::{
    CheckBack, CheckBackAnswer, CheckBackAnswerArgs, CheckedTransaction,
};
use ringmq_schema::zerocopy::FromBytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Transactions of which producers are asked in one step.
const CHECKS_A_STEP: usize = 64;
/// Questions that are kept for producers to come, and their bytes: the oldest go first, and are asked again later.
const QUESTIONS_MAX: usize = 1_000;
/// See [`QUESTIONS_MAX`].
const QUESTION_BYTES_MAX: usize = 16 << 20;
/// Half messages in one answer, and their bytes; one always fits.
const ANSWERED_MAX: usize = 32;
/// See [`ANSWERED_MAX`].
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Most groups of one request.
const GROUPS_MAX: usize = 1_024;
/// The topic for messages that were given up is there after about this long.
const TOPIC_MADE_US: u64 = 1_000_000;

/// A question to the producers of a group.
#[derive(Debug, Clone)]
pub(crate) struct Question {
    transaction: u64,
    group: Arc<str>,
    checks: u32,
    record: Arc<[u8]>,
}

/// A producer that waits for questions.
#[derive(Debug)]
struct Producer {
    asker: ReplyTo,
    /// Empty: those of the clients that are registered on its connection.
    groups: Vec<Box<str>>,
    due_us: u64,
}

/// Who answers for a group: its place in the request, or a registered client.
#[derive(Debug)]
struct Answers {
    group: u32,
    client: Option<Box<str>>,
}

impl Producer {
    fn answers_for(&self, group: &str, clients: &Clients) -> Option<Answers> {
        if self.groups.is_empty() {
            let client = clients.producer_of(self.asker.connection, group)?;
            return Some(Answers { group: 0, client: Some(client.into()) });
        }
        let at = self.groups.iter().position(|known| **known == *group)?;
        Some(Answers { group: at as u32, client: None })
    }
}

/// What is to be asked when, and of whom.
#[derive(Debug, Default)]
pub(super) struct Checks {
    /// By time, in `Now::mono_us`.
    due: BTreeSet<(u64, u64)>,
    /// How often producers were asked.
    counts: BTreeMap<u64, u32>,
    /// On the home shard: questions that nobody has taken.
    questions: VecDeque<Question>,
    question_bytes: usize,
    producers: VecDeque<Producer>,
}

impl Checks {
    /// When producers are to be asked next.
    pub(super) fn next_check(&self) -> Option<u64> {
        self.due.first().map(|(due, _)| *due)
    }

    /// When the time of the next producer that waits is over.
    pub(super) fn next_answer(&self) -> Option<u64> {
        self.producers.iter().map(|producer| producer.due_us).min()
    }

    /// Producers are asked at this time.
    pub(super) fn expect(&mut self, first: u64, due_us: u64) {
        self.due.insert((due_us, first));
    }

    /// What could not be done is tried again soon.
    pub(super) fn again(&mut self, first: u64, now: Now) {
        self.expect(first, now.mono_us + TOPIC_MADE_US);
    }

    pub(super) fn count(&self, first: u64) -> u32 {
        self.counts.get(&first).copied().unwrap_or(0)
    }

    pub(super) fn close(&mut self, connection: ConnectionId) {
        self.producers.retain(|producer| producer.asker.connection != connection);
    }

    /// Takes questions for a producer, as many as fit one answer.
    fn take_questions(
        &mut self,
        producer: &Producer,
        clients: &Clients,
    ) -> Vec<(Answers, Question)> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        let Checks { questions, question_bytes, .. } = self;
        questions.retain(|question| {
            let fits = taken.is_empty()
                || taken.len() < ANSWERED_MAX && bytes + question.record.len() <= ANSWER_BYTES_MAX;
            let answers = fits.then(|| producer.answers_for(&question.group, clients)).flatten();
            let Some(answers) = answers else { return true };
            bytes += question.record.len();
            *question_bytes -= question.record.len();
            taken.push((answers, question.clone()));
            false
        });
        taken
    }
}

impl Transacting {
    /// Asks for what is due.
    pub(super) fn step_checks<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        // A wall clock that leaps ahead by days gives up no transaction, and forgets no end.
        let now_ms = cx.log.clock_ms(now);
        for _ in 0..CHECKS_A_STEP {
            let Some((_, first)) =
                self.checks.due.first().copied().filter(|(due, _)| *due <= now.mono_us)
            else {
                break;
            };
            self.checks.due.pop_first();
            let is_open = cx.state.transactions.half(first).is_some_and(|half| !half.is_given_up);
            if !is_open {
                self.checks.counts.remove(&first);
                continue;
            }
            if first >= cx.log.flushed() {
                self.checks.again(first, now);
                continue;
            }
            let begun_ms = cx.state.transactions.half(first).map_or(0, |half| half.begun_ms);
            let open_ms = now_ms.saturating_sub(begun_ms).max(0) as u64;
            let is_over = self.checks.count(first) >= cx.config.transaction_checks
                || open_ms >= cx.config.transaction_memory_ms;
            self.take(cx, timers, first, if is_over { Why::GiveUp } else { Why::Check }, out);
        }
        let before_ms = now_ms.saturating_sub_unsigned(cx.config.transaction_memory_ms);
        cx.state.transactions.forget_ends(before_ms, cx.config.transactions_ended);
    }

    /// Answers producers that have waited for long enough.
    pub(super) fn answer_late<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let now_us = cx.now.mono_us;
        while let Some(late) = self.checks.producers.iter().position(|p| p.due_us <= now_us) {
            if let Some(producer) = self.checks.producers.remove(late) {
                answer(cx, producer.asker, &[], out);
            }
        }
    }

    /// Sends the question to the home shard.
    pub(super) fn ask<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        first: u64,
        record: &[u8],
        out: &mut Outbox<M::Block>,
    ) {
        let Some(half) = cx.state.transactions.half(first) else { return };
        let checks = self.checks.count(first) + 1;
        self.checks.expect(first, cx.now.mono_us + cx.config.transaction_check_pause_ms * 1000);
        let place = StoredId { shard: cx.config.shard, position: first };
        let message = PeerMessage::CheckBack {
            transaction: place.number(cx.config.shards),
            group: (*half.group).into(),
            checks,
            record: record.into(),
        };
        cx.send(HOME_SHARD, message, out);
    }

    /// On the home shard: a question is to be answered by a producer of its group.
    pub(crate) fn question<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        clients: &Clients,
        (transaction, checks): (u64, u32),
        group: Arc<str>,
        record: Arc<[u8]>,
        out: &mut Outbox<M::Block>,
    ) {
        let checked = &mut self.checks;
        checked.questions.retain(|question| question.transaction != transaction);
        checked.questions.push_back(Question { transaction, group, checks, record });
        checked.question_bytes = checked.questions.iter().map(|q| q.record.len()).sum();
        while checked.questions.len() > QUESTIONS_MAX
            || checked.question_bytes > QUESTION_BYTES_MAX && checked.questions.len() > 1
        {
            let oldest = checked.questions.pop_front();
            checked.question_bytes -= oldest.map_or(0, |question| question.record.len());
        }
        let Some(group) = checked.questions.back().map(|question| Arc::clone(&question.group))
        else {
            return;
        };
        let knows = |producer: &Producer| producer.answers_for(&group, clients).is_some();
        let Some(at) = checked.producers.iter().position(knows) else { return };
        if let Some(producer) = checked.producers.remove(at) {
            let taken = checked.take_questions(&producer, clients);
            hand_over(cx, producer.asker, &taken, out);
        }
    }

    /// Clients registered: producers on their connection may now answer questions that are kept.
    pub(crate) fn registered<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        clients: &Clients,
        connection: ConnectionId,
        out: &mut Outbox<M::Block>,
    ) {
        let Checks { producers, questions, .. } = &self.checks;
        let can_answer = |producer: &Producer| {
            producer.asker.connection == connection
                && questions.iter().any(|q| producer.answers_for(&q.group, clients).is_some())
        };
        if let Some(at) = producers.iter().position(can_answer)
            && let Some(producer) = self.checks.producers.remove(at)
        {
            let taken = self.checks.take_questions(&producer, clients);
            hand_over(cx, producer.asker, &taken, out);
        }
    }

    /// The groups that are named by requests that wait for questions, by connection.
    pub(crate) fn waiting_groups(&self) -> BTreeMap<ConnectionId, &[Box<str>]> {
        let waiting = self.checks.producers.iter();
        waiting.map(|producer| (producer.asker.connection, &*producer.groups)).collect()
    }

    /// A producer waits for questions.
    pub(crate) fn check_back<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        clients: &Clients,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<CheckBack<'_>>(table)?;
        if cx.config.shard != HOME_SHARD {
            let text = "check-backs are served by the home shard";
            let refused = refuse(Status::WrongShard, text);
            return Err(crate::request::Refuse { shard: HOME_SHARD, ..refused });
        }
        let groups = request.groups().unwrap_or_default();
        if groups.len() > GROUPS_MAX {
            let text =
                format!("{} groups are named; at most {GROUPS_MAX} are allowed", groups.len());
            return Err(refuse(Status::TooMany, text));
        }
        if self.checks.producers.len() >= cx.config.waiting_fetches {
            let text = format!("{} producers wait already", self.checks.producers.len());
            return Err(crate::request::Refuse {
                retry_after_ms: 1000,
                ..refuse(Status::Busy, text)
            });
        }
        let wait_us = u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000;
        let groups = groups.iter().map(Box::from).collect();
        let producer = Producer { asker, groups, due_us: cx.now.mono_us + wait_us };
        let taken = self.checks.take_questions(&producer, clients);
        if !taken.is_empty() || request.wait_ms() == 0 {
            hand_over(cx, asker, &taken, out);
            return Ok(());
        }
        self.checks.producers.push_back(producer);
        Ok(())
    }

    /// A producer got the question. Those that nobody got do not count: all producers may be away.
    pub(crate) fn checked<M: Memory>(&mut self, cx: &mut Context<M>, first: u64, checks: u32) {
        if cx.state.transactions.half(first).is_some() {
            self.checks.counts.insert(first, checks);
            cx.figures.transaction_checks += 1;
        }
    }

    /// The shard stops: producers are told to come again.
    pub(crate) fn end_all<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        for producer in std::mem::take(&mut self.checks.producers) {
            answer(cx, producer.asker, &[], out);
        }
    }

    /// Nobody knew how it ends: the message goes to a topic where an operator sees it, and the
    /// transaction stays open for them.
    pub(super) fn give_up<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        first: u64,
        record: &[u8],
        out: &mut Outbox<M::Block>,
    ) {
        let known = cx.state.registry.topic_named(names::GIVEN_UP_TRANSACTIONS);
        let Some(topic) = known.map(|Topic { id, .. }| *id) else {
            cx.send(HOME_SHARD, PeerMessage::EnsureGivenUpTopic, out);
            return self.checks.again(first, cx.now);
        };
        if cx.check_writing().is_err() || cx.check_room(record.len()).is_err() {
            return self.checks.again(first, cx.now);
        }
        let queue = queue_on_shard(topic, cx.config.shard, cx.config.shards);
        let Some(half) = cx.state.transactions.half(first) else { return };
        let name = cx.topic_name(half.queue.topic);
        let origin = Origin {
            topic: &name,
            queue: cx.state.registry.name_of(half.queue).1,
            offset: NO_OFFSET,
        };
        let id = StoredId { shard: cx.config.shard, position: first };
        let error = format!(
            "no producer resolved transaction {}/{id}: commit or roll it back with `ringmq tx`",
            cx.config.broker
        );
        let to = QueueId { topic, queue };
        let found = record::read_one(record, 0).ok().and_then(|(_, found)| found);
        let Some(mut letter) = found.and_then(|found| rewritten(&found, origin, &error, to)) else {
            return self.not_read(cx, first, Why::GiveUp, out);
        };
        if let (Some(found), Ok((header, _))) = (found, RecordHeader::mut_from_prefix(&mut letter))
        {
            header.flags = (found.header.flags.get() & FLAG_COMPRESSION_MASK).into();
        }
        let slot = cx.state.queues.slot_or_new(to);
        cx.append_messages(slot, &letter, 1, true, out);
        let payload = records::write_transaction_end(first, true);
        cx.log.append_state(Kind::TransactionEnd, &payload, true, cx.now, out);
        cx.state.transactions.give_up(first);
        self.checks.counts.remove(&first);
        cx.figures.transactions_given_up += 1;
    }
}

/// Answers a producer, and has the questions counted.
fn hand_over<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    taken: &[(Answers, Question)],
    out: &mut Outbox<M::Block>,
) {
    for (_, question) in taken {
        let place = StoredId::from_number(question.transaction, cx.config.shards);
        let message =
            PeerMessage::CheckedBack { position: place.position, checks: question.checks };
        cx.send(place.shard, message, out);
    }
    answer(cx, asker, taken, out);
}

/// Answers with half messages, as messages that a client can read.
fn answer<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    taken: &[(Answers, Question)],
    out: &mut Outbox<M::Block>,
) {
    let transactions: Vec<CheckedTransaction> = taken
        .iter()
        .map(|(answers, question)| {
            CheckedTransaction::new(question.transaction, answers.group, question.checks)
        })
        .collect();
    let run: Vec<u8> = taken.iter().flat_map(|(_, question)| shown(&question.record)).collect();
    let topics: Vec<Arc<str>> =
        taken.iter().map(|(_, question)| cx.topic_name(topic_of(&question.record))).collect();
    cx.answer_with_run(asker, &run, out, |fbb| {
        let transactions = Some(fbb.create_vector(&transactions));
        let topics: Vec<_> = topics.iter().map(|topic| fbb.create_string(topic)).collect();
        let topics = Some(fbb.create_vector(&topics));
        let clients = taken.iter().filter_map(|(answers, _)| answers.client.as_deref());
        let clients: Vec<_> = clients.map(|client| fbb.create_string(client)).collect();
        let clients = (!clients.is_empty()).then(|| fbb.create_vector(&clients));
        CheckBackAnswer::create(fbb, &CheckBackAnswerArgs { transactions, topics, clients })
    });
}

fn topic_of(record: &[u8]) -> u32 {
    RecordHeader::ref_from_prefix(record).map_or(0, |(header, _)| header.topic.get())
}
