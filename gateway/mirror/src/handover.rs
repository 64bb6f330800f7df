//! Copies dead letters, and hands a group's retries over once its consumers have left the source.
//!
//! Invariant: retries are copied only after the group's offsets. A popped message is redelivered from its copy,
//! and a later offset would skip that.

use super::cluster::Broker;
use super::context::Context;
use super::copies::{self, PAGE};
use super::errors::Permanent;
use super::failures::{Failure, Failures, Group, Kind};
use super::groups::{self, Groups};
use super::ledger::{Assignment, Key, Outcome};
use super::progress::Board;
use super::records::{REAL_QUEUE, REAL_TOPIC};
use super::source::Link;
use super::targets::{Target, TargetKind};
use super::waiting::Waiting;
use anyhow::Context as _;
use ringmq::gateway::{Foreign, Holder, Return};
use ringmq::{ConsumeFrom, ErrorKind, Filter, MessageId, Queue, Record};
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_rocketmq::codec::properties as names;
use ringmq_schema::names::dead_letter_topic;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

/// A group whose consumers are connected here has left the source after this time without a commit there.
/// Consumers behind a proxy are connected to no broker, so only their commits show them.
const SETTLED: Duration = Duration::from_secs(3);
/// What the last error of a copied message says.
const ERROR: &str = "it failed in RocketMQ";
/// Properties that describe a delivery, and not the message.
const OF_DELIVERY: [&str; 6] = [
    names::DELAY,
    names::RETRY_TOPIC,
    names::ORIGIN_MESSAGE_ID,
    REAL_TOPIC,
    REAL_QUEUE,
    "1ST_POP_TIME",
];
const CLOSE_LIMIT: Duration = Duration::from_secs(5);

/// The key under which the ledger notes that a failure has been copied.
pub(super) fn key<'a>(group: &'a str, name: &'a str, failure: &'a Failure) -> Key<'a> {
    match failure.kind {
        Kind::DeadLetter => {
            Key::Letter(&failure.place, failure.original.offset, failure.original.stored_ms)
        }
        Kind::Retry(_) | Kind::Pop(_) => Key::Retry(group, name, failure.attempts),
    }
}

/// The state of one broker of the source.
#[derive(Debug, Default)]
pub(super) struct Handover {
    failures: Failures,
    /// By group: the sum of its offsets, and when it was last seen active.
    active: HashMap<String, (i64, Instant)>,
    /// Groups and topics whose pops this run has begun.
    popping: HashSet<(String, String)>,
    /// Groups of which this run has copied a dead letter.
    buried: HashSet<String>,
}

impl Handover {
    pub(super) async fn copy(
        &mut self,
        (cx, board, translated): (&Context, &Board, &Groups),
        (broker, link): (&Broker, &Link),
        waiting: &mut Waiting,
    ) -> anyhow::Result<()> {
        let cluster = cx.cluster();
        let topics = cluster.topics(&cx.options.topics);
        let mut sums = HashMap::<String, i64>::new();
        for (group, _, sum) in waiting.offsets.all() {
            let all = sums.entry(group.to_owned()).or_default();
            *all = all.wrapping_add(sum);
        }
        let offsets = [(&*broker.name, &waiting.offsets)].into();
        let (consumed, mut connected) = (groups::consumed(cx, &cluster, &offsets), None);
        for (name, consumed) in consumed {
            let group = Group { name, cluster: &cluster, broker, link };
            let mut queues = consumed.iter().flat_map(|topic| broker.queues(topic));
            let is_current =
                queues.all(|from| translated.is_current(name, &from, &waiting.offsets));
            let has_left =
                self.has_left(cx, group, sums.get(name).copied(), &mut connected).await?;
            let Handover { failures, popping, buried, .. } = self;
            let mut copy = async |failure: Failure| {
                let mut copier =
                    Copier { cx, board, group: name, popping: &mut *popping, buried: &mut *buried };
                copier
                    .copy(&failure, &topics)
                    .await
                    .with_context(|| format!("copying a failed message of group {name}"))
            };
            failures.letters(group, &mut copy).await?;
            if has_left && is_current {
                failures.retries(group, waiting, &mut copy).await?;
            }
        }
        Ok(())
    }

    /// Whether a group no longer consumes from this broker. `sum`: of its offsets there.
    async fn has_left(
        &mut self,
        cx: &Context,
        group: Group<'_>,
        sum: Option<i64>,
        connected: &mut Option<HashSet<String>>,
    ) -> anyhow::Result<bool> {
        // A group that has just begun on this broker has no offsets there yet.
        let sum = sum.unwrap_or(0);
        let (known, since) =
            self.active.entry(group.name.to_owned()).or_insert((sum, Instant::now()));
        if *known != sum || group.link.has_consumers(group.name).await? {
            (*known, *since) = (sum, Instant::now());
            return Ok(false);
        }
        if cx.options.until_end || since.elapsed() >= cx.options.idle_group {
            return Ok(true);
        }
        if connected.is_none() && since.elapsed() >= SETTLED {
            *connected = Some(groups::connected(cx).await?);
        }
        Ok(since.elapsed() >= SETTLED
            && connected.as_ref().is_some_and(|all| all.contains(group.name)))
    }
}

/// Copies the failures of one group.
struct Copier<'a> {
    cx: &'a Context,
    board: &'a Board,
    group: &'a str,
    popping: &'a mut HashSet<(String, String)>,
    buried: &'a mut HashSet<String>,
}

impl Copier<'_> {
    /// Returns `false` if its topic is not here yet.
    async fn copy(&mut self, failure: &Failure, topics: &BTreeSet<&str>) -> anyhow::Result<bool> {
        let (cx, id) = (self.cx, failure.original.id());
        let name = failure.name();
        let key = key(self.group, &name, failure);
        let Some(topic) = failure.topic.as_deref().filter(|topic| topics.contains(topic)) else {
            return Ok(true);
        };
        if cx.is_copied(key).await?.is_some() {
            return Ok(true);
        }
        let queues = cx.cluster().queues(topic);
        let position = |from: &Queue| self.board.position(from).filter(|it| it.is_known);
        let Some(from) = queues.iter().find(|from| position(from).is_some()) else {
            return Ok(false);
        };
        let original = find(cx, topic, failure).await?;
        // A dead letter can be retried from its original, so it waits for a backlog.
        let is_behind = |from: &Queue| position(from).is_none_or(|it| it.behind > 0);
        if original.is_none()
            && queues.iter().filter(|from| from.broker == failure.place.broker).any(is_behind)
        {
            return Ok(false);
        }
        let to =
            cx.ledger.get::<Assignment>(Key::Queue(from))?.context("a queue has no assignment")?;
        let queue = original.as_ref().map_or_else(|| to.queue(from), |it| it.queue().clone());
        match self.deliver(failure, &queue, original.as_ref()).await {
            Err(error) if error.downcast_ref::<Invalid>().is_some() => {
                let text = format!("message {id} cannot be copied: {error:#}");
                if !cx.options.skip_invalid {
                    return Err(
                        Permanent(format!("{text}. --skip-invalid skips such messages")).into()
                    );
                }
                tracing::warn!("{text}");
                self.board.count(&queue.topic, |of| of.missed += 1);
                cx.ledger.put(key, &Outcome::Final(false)).await?;
            }
            delivered => {
                let targets = delivered?;
                let is_dead = failure.kind == Kind::DeadLetter;
                self.board.count(&queue.topic, |of| {
                    *(if is_dead { &mut of.dead_letters } else { &mut of.retries }) += 1
                });
                cx.ledger.put(key, &Outcome::CopiedTo(targets)).await?;
            }
        }
        Ok(true)
    }

    /// Returns what holds the copy.
    async fn deliver(
        &mut self,
        failure: &Failure,
        queue: &Queue,
        original: Option<&Record>,
    ) -> anyhow::Result<Vec<Target>> {
        let (targets, broker) = (&self.cx.targets, &*queue.broker);
        if failure.kind == Kind::DeadLetter {
            self.store(failure, queue, original).await?;
            // The first letter creates the topic. After an error, the next attempt looks for the letter.
            let letters =
                targets.note(broker, TargetKind::Topic, &dead_letter_topic(self.group)).await;
            return Ok(vec![letters.inspect_err(|_| _ = self.buried.remove(self.group))?]);
        }
        let group = targets.note(broker, TargetKind::Group, self.group).await?;
        let topic = targets.note(broker, TargetKind::Topic, &queue.topic).await?;
        self.store(failure, queue, original).await?;
        Ok(vec![group, topic])
    }

    async fn store(
        &mut self,
        failure: &Failure,
        queue: &Queue,
        original: Option<&Record>,
    ) -> anyhow::Result<()> {
        let (cx, group) = (self.cx, self.group);
        let foreign = Foreign::new(cx.client.group_access(group), Holder::default());
        anyhow::ensure!(
            foreign.has_state_at(queue).await?,
            "broker {} must be upgraded to 0.3.0",
            queue.broker
        );
        let until = |due_ms: u64| Duration::from_millis(due_ms.saturating_sub(now_ms()).max(1));
        let pause = match (failure.kind, original) {
            (Kind::Pop(due_ms), Some(original)) => {
                self.begin_pops(&queue.topic).await?;
                let again = foreign.pop_again(original, failure.attempts, until(due_ms)).await;
                // A broker that was offline has not begun.
                return Ok(again.inspect_err(|_| self.popping.clear())?);
            }
            (Kind::Pop(_), None) => {
                let id = failure.original.id();
                tracing::warn!(
                    "the retry of message {id} becomes a dead letter of group {group}: its original has expired"
                );
                None
            }
            (Kind::Retry(due_ms), _) => Some(until(due_ms)),
            (Kind::DeadLetter, _) => {
                // The last run may have ended between this letter and its entry in the ledger.
                let is_first = self.buried.insert(group.to_owned());
                if is_first && find(cx, &dead_letter_topic(group), failure).await?.is_some() {
                    return Ok(());
                }
                None
            }
        };
        let copy = failure.original.copy(queue, &OF_DELIVERY).map_err(Invalid)?;
        let how = Return { pause, is_dead: Some(pause.is_none()), error: ERROR };
        match foreign
            .return_copy((&copy, failure.attempts), (queue, original.map(Record::offset)), how)
            .await
        {
            Err(error) if error.kind() == ErrorKind::Invalid => {
                Err(Invalid(error.to_string()).into())
            }
            returned => Ok(returned.map(drop)?),
        }
    }

    /// A consumer that receives nothing makes the group one that pops, from its committed offsets on.
    async fn begin_pops(&mut self, topic: &str) -> anyhow::Result<()> {
        let key = (self.group.to_owned(), topic.to_owned());
        if self.popping.contains(&key) {
            return Ok(());
        }
        let consumer = self.cx.client.simple_consumer(self.group).subscribe(topic, Filter::all());
        consumer.from(ConsumeFrom::First).build().await?.close(CLOSE_LIMIT).await?;
        self.popping.insert(key);
        Ok(())
    }
}

/// A message that exceeds the limits of this cluster.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Invalid(String);

/// The message in a topic here with the ID and the body of a failure.
async fn find(cx: &Context, topic: &str, failure: &Failure) -> anyhow::Result<Option<Record>> {
    let found = match cx.admin.message(Some(topic), MessageId::of(&failure.original.id())).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        found => found?,
    };
    if failure.original.is(&found) {
        return Ok(Some(found));
    }
    // The other messages of a batch are next to it, unless a page of others lies between them.
    for is_forward in [true, false] {
        let mut at = found.offset();
        loop {
            let from = if is_forward { at + 1 } else { at.saturating_sub(PAGE) };
            let mut page = copies::read(
                &cx.admin,
                found.queue(),
                from..if is_forward { from + PAGE } else { at },
            )
            .await?;
            page.retain(|record| record.id() == found.id());
            let next = if is_forward { page.last() } else { page.first() };
            let Some(next) = next.map(Record::offset) else { break };
            if let Some(same) = page.into_iter().find(|record| failure.original.is(record)) {
                return Ok(Some(same));
            }
            at = next;
        }
    }
    Ok(None)
}
