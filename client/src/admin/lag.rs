//! Lag of groups.

use super::Admin;
use super::count::{By, Counted, Counting};
use super::groups::{OnBroker, member_name};
use super::types::{LagBounds, QueueLag};
use crate::boxed::BoxFuture;
use crate::clock::ServerClock;
use crate::connection::Request;
use crate::error::Result;
use crate::filter::Filter;
use crate::route::read_places;
use crate::types::{Queue, time_of};
use futures_util::stream::{self, StreamExt};
use ringmq_schema::admin as wire;
use ringmq_schema::consume as offsets;
use ringmq_schema::error::Status;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// Queues that are counted at the same time.
const LOOKS: usize = 8;

/// A queue that the group consumes, with the broker's answer.
pub(super) struct Found {
    pub(super) queue: Queue,
    pub(super) told: offsets::QueueLag,
    /// Where the group starts if it committed nothing, as far as the broker recorded that.
    start: Option<u64>,
    /// Members subscribe to its topic, or the group has a start in it, committed or owned the queue.
    pub(super) counts: bool,
    filter: Filter,
    shard: u16,
    group_id: u32,
}

impl Found {
    /// The next offset that the group consumes.
    pub(super) fn next_offset(&self) -> u64 {
        let (min, max) = (self.told.min_offset(), self.told.max_offset());
        let committed = u64::try_from(self.told.committed()).ok();
        committed.or(self.start).unwrap_or(0).clamp(min, max.max(min))
    }

    /// Messages after [`Found::next_offset`] that were popped and are done.
    pub(super) fn consumed_ahead(&self) -> u64 {
        if self.told.popped() < 0 {
            return 0;
        }
        let open = u64::from(self.told.in_flight()) + u64::from(self.told.back());
        (self.delivered_offset() - self.next_offset()).saturating_sub(open)
    }

    /// No message from this offset on was handed out.
    pub(super) fn delivered_offset(&self) -> u64 {
        let (popped, begin) = (self.told.popped(), self.next_offset());
        let handed_out = if popped >= 0 { popped } else { self.told.fetched() };
        let handed_out = u64::try_from(handed_out).unwrap_or(0);
        handed_out.clamp(begin, self.told.max_offset().max(begin))
    }
}

impl Admin {
    /// Returns the lag of a group in each queue of the topics that it consumes. These are the
    /// topics that its members subscribe to, those where it committed, popped or owned a queue, on
    /// any broker, and its retry topic. The brokers count, and send no messages for it.
    /// [`GroupLag::of`](super::GroupLag::of) adds up the queues.
    pub async fn lag(&self, group: &str) -> Result<Vec<QueueLag>> {
        self.lag_within(group, LagBounds::default()).await
    }

    /// Like [`Admin::lag`], with your own limits for counting with an SQL filter.
    pub async fn lag_within(&self, group: &str, bounds: LagBounds) -> Result<Vec<QueueLag>> {
        let (mut all, mut topics, mut brokers) = (Vec::new(), BTreeSet::new(), Vec::new());
        let retry_topic = names::retry_topic(group);
        for on in self.group_on_brokers("query lag", group).await? {
            let mut found = self.offsets_on(&on, &retry_topic, None).await?;
            let counted = found.iter().filter(|found| found.counts);
            topics.extend(counted.map(|found| Arc::clone(&found.queue.topic)));
            found.retain(|found| found.counts || found.told.max_offset() > found.told.min_offset());
            brokers.push((on, found));
        }
        for (on, mut found) in brokers {
            // The group may not have read these topics here yet.
            found.retain(|found| topics.contains(&found.queue.topic));
            let clock = self.asker().clock(&on.broker.broker.as_str().into()).await?;
            let looks = found.into_iter().map(async |found| self.look(found, bounds, clock).await);
            all.extend(
                stream::iter(looks).buffer_unordered(LOOKS).collect::<Vec<QueueLag>>().await,
            );
        }
        all.sort_by(|a, b| a.queue.cmp(&b.queue));
        Ok(all)
    }

    /// The topics that a group consumes.
    pub(super) async fn consumed_topics(&self, group: &str) -> Result<BTreeSet<Arc<str>>> {
        let retry_topic = names::retry_topic(group);
        let mut topics = BTreeSet::new();
        for on in self.group_on_brokers("reset offsets", group).await? {
            let mut found = self.offsets_on(&on, &retry_topic, None).await?;
            found.retain(|found| found.counts);
            topics.extend(found.into_iter().map(|found| Arc::clone(&found.queue.topic)));
        }
        Ok(topics)
    }

    /// The queues of one topic of a broker, or of all its topics, with what the group did there.
    pub(super) fn offsets_on<'a>(
        &'a self,
        on: &'a OnBroker,
        retry_topic: &'a str,
        topic: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<Found>>> {
        Box::pin(async move {
            let operation = "query lag";
            let broker: Arc<str> = on.broker.broker.as_str().into();
            let request = Request::new(Opcode::ListTopics, operation);
            let answer = self
                .ask(&broker, request, |fbb| {
                    let prefix = Some(fbb.create_string(topic.unwrap_or_default()));
                    wire::ListTopics::create(fbb, &wire::ListTopicsArgs { prefix })
                })
                .await?;
            let table = answer.read::<wire::ListTopicsAnswer<'_>>(operation)?;
            let mut variants: Vec<_> = on.members.iter().map(|it| &it.subscriptions).collect();
            variants.dedup();
            let subscribed = |topic: &str| {
                let all = variants.iter().copied().flatten();
                let mut filters = all.filter(|(name, _)| name == topic).map(|(_, filter)| filter);
                // While the members' filters differ, every message counts.
                let found = filters.next().map(|first| {
                    if filters.all(|it| it == first) { first.clone() } else { Filter::all() }
                });
                found.or_else(|| (topic == retry_topic).then(Filter::all))
            };
            let mut topics = HashMap::new();
            let mut by_shard: HashMap<u16, Vec<(u32, u32)>> = HashMap::new();
            let is_asked = |name: &str| topic.is_none_or(|asked| asked == name);
            for topic in table.topics().into_iter().flatten().filter(|topic| is_asked(topic.name()))
            {
                let places = read_places(topic.places(), topic.name())?;
                topics.insert(
                    topic.id(),
                    (Arc::from(topic.name()), subscribed(topic.name()), places),
                );
                for queue in 0..topic.read_queues() {
                    let shard = placement::shard_of_queue(topic.id(), queue, on.broker.shards);
                    by_shard.entry(shard).or_default().push((topic.id(), queue));
                }
            }
            let broker = Arc::<str>::from(on.broker.broker.as_str());
            let mut found = Vec::new();
            for (shard, mut queues) in by_shard {
                while !queues.is_empty() {
                    let count = queues.len().min(QUEUES_PER_REQUEST_MAX);
                    let part: Vec<_> = queues.drain(..count).collect();
                    for (told, start) in
                        self.asker().lag(&broker, shard, on.group_id, &part).await?
                    {
                        // One request was not enough for all of them: ask for this one again.
                        if told.status() == Status::Busy.code() {
                            queues.push((told.topic(), told.queue()));
                            continue;
                        }
                        let Some((topic, subscribed, places)) = topics.get(&told.topic()) else {
                            continue;
                        };
                        let counts = subscribed.is_some()
                            || told.committed() >= 0
                            || told.generation() > 0
                            || start.is_some();
                        let queue = Queue::at(places, topic, (&broker, u32::MAX), told.queue());
                        if let Some(queue) = queue.filter(|_| told.status() == 0) {
                            let filter = subscribed.clone().unwrap_or_else(Filter::all);
                            let group_id = on.group_id;
                            found.push(Found {
                                queue,
                                told,
                                start,
                                counts,
                                filter,
                                shard,
                                group_id,
                            });
                        }
                    }
                }
            }
            Ok(found)
        })
    }

    /// Counts the messages of a queue that the group has not consumed.
    async fn look(&self, found: Found, bounds: LagBounds, clock: ServerClock) -> QueueLag {
        let Found { told, .. } = &found;
        let has_popped = told.popped() >= 0;
        let counting = Counting {
            broker: found.queue.host(),
            shard: found.shard,
            topic: told.topic(),
            queue: told.queue(),
            by: if has_popped { By::PoppedBy(found.group_id) } else { By::Filter(&found.filter) },
        };
        let max = told.max_offset();
        let (begin, behind) = (found.next_offset(), found.delivered_offset());
        let fresh = self.count(&counting, behind..max, bounds).await;
        let mut lag = read_lag(found.queue.clone(), told);
        let given = if has_popped {
            // Expired and purged messages stay in flight until the broker sweeps them.
            let messages =
                (u64::from(told.in_flight()) + u64::from(told.back())).min(behind - begin);
            let all = Filter::all();
            let first = Counting { by: By::Filter(&all), ..counting };
            // The first unconsumed message is in flight, or came back unacknowledged.
            let end = if messages > 0 { begin + 1 } else { begin };
            Counted { messages, ..self.count(&first, begin..end, bounds).await }
        } else {
            self.count(&counting, begin..behind, bounds).await
        };
        lag.in_flight =
            if has_popped { given.messages.min(told.in_flight().into()) } else { given.messages };
        lag.messages = fresh.messages + given.messages;
        lag.ready = lag.messages - lag.in_flight;
        lag.unreadable = fresh.unreadable + given.unreadable;
        lag.at_least = fresh.at_least || given.at_least;
        lag.filter = if has_popped {
            fresh.filter
        } else {
            (!found.filter.is_all()).then(|| found.filter.expression())
        };
        let firsts = [given.first_ms, fresh.first_ms];
        lag.age = firsts.into_iter().find(|ms| *ms > 0).map(|ms| clock.age(ms));
        lag
    }
}

fn read_lag(queue: Queue, told: &offsets::QueueLag) -> QueueLag {
    let owner = (told.owner().high(), told.owner().low());
    let id = u128::from(owner.0) << 64 | u128::from(owner.1);
    QueueLag {
        queue,
        committed: u64::try_from(told.committed()).ok(),
        min_offset: told.min_offset(),
        max_offset: told.max_offset(),
        messages: 0,
        ready: 0,
        in_flight: 0,
        delayed: told.delayed(),
        unreadable: 0,
        at_least: false,
        filter: None,
        age: None,
        committed_at: (told.committed_ms() > 0).then(|| time_of(told.committed_ms())),
        owner: (id != 0 && id != placement::PAUSED_OWNER).then(|| member_name(owner)),
    }
}
