//! Finds the retries and dead letters of a group in the source, for copying and for checking.

use super::cluster::{Broker, Cluster};
use super::records::Original;
use super::source::Link;
use super::waiting::{Popped, Waiting};
use ringmq::Queue;
use ringmq_gateway_rocketmq::codec::properties as names;
use ringmq_schema::names::{dead_letter_topic, retry_topic};
use std::collections::{BTreeSet, HashMap};

/// A message that a group has not finished.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) original: Original,
    /// Where it is in the source.
    pub(super) place: Queue,
    /// The topic that it was sent to, if that is known.
    pub(super) topic: Option<String>,
    /// Its deliveries so far.
    pub(super) attempts: u32,
    pub(super) kind: Kind,
}

impl Failure {
    /// Names its message in every stage. The ID alone does not: see [`Original::property`].
    pub(super) fn name(&self) -> String {
        let topic = self.topic.as_deref().unwrap_or_default();
        format!("{topic}/{:08X}/{}", self.original.checksum(), self.original.id())
    }
}

/// What happens to it next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// It is delivered through the group's retry topic at this time.
    Retry(u64),
    /// It can be popped again at this time.
    Pop(u64),
    DeadLetter,
}

/// Deals with a failure. `false`: it is to be visited again.
pub(super) trait Visit: AsyncFnMut(Failure) -> anyhow::Result<bool> {}
impl<F: AsyncFnMut(Failure) -> anyhow::Result<bool>> Visit for F {}

/// Remembers which failures on one broker need no further visit.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The offsets up to which queues were visited.
    read: HashMap<Queue, u64>,
    popped: BTreeSet<Popped>,
}

/// A group on a broker of the source.
#[derive(Clone, Copy)]
pub(super) struct Group<'a> {
    pub(super) name: &'a str,
    pub(super) cluster: &'a Cluster,
    pub(super) broker: &'a Broker,
    pub(super) link: &'a Link,
}

impl Group<'_> {
    /// The topic whose popped messages are retried in this one.
    fn popped_from<'a>(&self, topic: &'a str) -> Option<&'a str> {
        topic.strip_prefix(&retry_topic(self.name))?.strip_prefix(['_', '+'])
    }

    fn failure(&self, place: &Queue, original: Original, attempts: u32, kind: Kind) -> Failure {
        let named = match kind {
            Kind::Pop(_) => Some(&*place.topic),
            _ => original.property(names::RETRY_TOPIC),
        };
        let named = named.map(|topic| self.popped_from(topic).unwrap_or(topic));
        // Some clients leave out the namespace, which the group has too.
        let namespace =
            self.name.split_inclusive('%').next().filter(|it| it.ends_with('%')).unwrap_or("");
        let candidates =
            named.into_iter().flat_map(|topic| [format!("{namespace}{topic}"), topic.to_owned()]);
        let topic =
            candidates.into_iter().find(|topic| self.cluster.configs(topic).next().is_some());
        Failure { original, place: place.clone(), topic, attempts, kind }
    }
}

impl Failures {
    /// Visits the messages that the source would deliver to a group again. One that moves from a stage to the next
    /// meanwhile is visited twice, with the same ID and attempts.
    pub(super) async fn retries(
        &mut self,
        group: Group<'_>,
        waiting: &mut Waiting,
        mut visit: impl Visit,
    ) -> anyhow::Result<()> {
        let (own, link) = (retry_topic(group.name), group.link);
        for (due, held) in
            waiting.held.iter_mut().filter(|(due, held)| !held.is_done && *due.topic == own)
        {
            let Some(original) = link.message(&held.place, held.offset).await? else { continue };
            let attempts = original.attempts;
            held.is_done =
                visit(group.failure(&held.place, original, attempts, Kind::Retry(due.at_ms)))
                    .await?;
        }
        self.popped.retain(|popped| waiting.popped.contains_key(popped));
        for (popped, (again_ms, _)) in
            waiting.popped.iter().filter(|(popped, _)| popped.group == group.name)
        {
            if self.popped.contains(popped) {
                continue;
            }
            let place = Queue::new(&*popped.topic, &*group.broker.name, popped.queue);
            let Some(original) = link.message(&place, popped.offset).await? else { continue };
            let kind =
                if popped.topic == own { Kind::Retry(*again_ms) } else { Kind::Pop(*again_ms) };
            let attempts = original.attempts + 1;
            if visit(group.failure(&place, original, attempts, kind)).await? {
                self.popped.insert(popped.clone());
            }
        }
        // The name of a retry topic for POP can also be that of another group's; its offset tells.
        let popped = waiting
            .offsets
            .all()
            .filter(|(of, topic, _)| *of == group.name && group.popped_from(topic).is_some());
        for (topic, kind) in
            popped.map(|(_, topic, _)| (topic, Kind::Pop(0))).chain([(&*own, Kind::Retry(0))])
        {
            for queue in group.broker.queues(topic) {
                let committed = waiting.offsets.get(group.name, &queue).unwrap_or(0);
                self.scan(group, (queue, committed), kind, &mut visit).await?;
            }
        }
        Ok(())
    }

    /// Visits the dead letters of a group.
    pub(super) async fn letters(
        &mut self,
        group: Group<'_>,
        mut visit: impl Visit,
    ) -> anyhow::Result<()> {
        for queue in group.broker.queues(&dead_letter_topic(group.name)) {
            self.scan(group, (queue, 0), Kind::DeadLetter, &mut visit).await?;
        }
        Ok(())
    }

    async fn scan(
        &mut self,
        group: Group<'_>,
        (queue, from): (Queue, u64),
        kind: Kind,
        visit: &mut impl Visit,
    ) -> anyhow::Result<()> {
        let (from, mut again) = (self.read.get(&queue).map_or(from, |read| from.max(*read)), None);
        let visiting = group.link.scan(&queue, from, async |original| {
            let (offset, attempts) = (original.offset, original.attempts);
            if !visit(group.failure(&queue, original, attempts, kind)).await? {
                again.get_or_insert(offset);
            }
            Ok(())
        });
        let end = visiting.await?;
        self.read.insert(queue, again.unwrap_or(end));
        Ok(())
    }
}
