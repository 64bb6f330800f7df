//! Adds queues to a fixed topic.
//!
//! Invariant: the layout grows only when the route has a place for each new queue, so no producer
//! sends to a queue that consumers cannot find.

use super::Admin;
use super::fan_out::FanOutRequest;
use super::fixed::brokers_hosting_queues;
use super::types::QueueStats;
use crate::boxed::BoxFuture;
use crate::error::{Error, ErrorKind, Result};
use crate::route::TopicRoute;
use crate::types::{MessageType, Permission};
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::moves::{GrowTopic, GrowTopicArgs};
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeSet;

const GROW: &str = "grow topic";

impl Admin {
    /// Multiplies the queues of a [fixed](Admin::fix_topic) topic by `factor`. Each broker gets
    /// `factor - 1` new queues for every one that it has, and existing consumer groups read them from
    /// their first message. This cannot be undone.
    ///
    /// Message groups change their queues. So the topic must be read-only, and its consumer groups
    /// must have no lag. Compacted and priority topics cannot grow. The topic's brokers must be online,
    /// and none of its queues may be moving. With access control, only an administrator may call this.
    ///
    /// The brokers record where the queues end, so that a replay keeps its order. If they cannot,
    /// only a topic without messages grows.
    ///
    /// The call can be repeated after an error: it is rejected if the queues of the
    /// last growth have had no message yet. [`Admin::grow_topic_to`] grows such a topic again.
    pub async fn grow_topic(&self, topic: &str, factor: u32) -> Result<()> {
        let route = self.route(topic).await.map_err(|error| error.during(GROW))?;
        if let Some(layout) = route.layout.as_ref().filter(|it| it.has_growths()) {
            let mut added = self.topic_stats(topic).await?;
            added.retain(|it| layout.is_from_last_growth(&it.queue.broker, it.queue.id));
            if !added.is_empty() && added.iter().all(|it| it.max_offset == 0) {
                let queues = layout.queue_count();
                let text = format!(
                    "the topic has already grown to {queues} queues, and the new ones have had no \
                     message. To grow it again, run `ringmq topic grow {topic} --to {}`",
                    queues.saturating_mul(factor)
                );
                return Err(Error::invalid(GROW, text).on(topic));
            }
        }
        self.multiply_queues(&route, factor).await
    }

    /// Like [`Admin::grow_topic`], but names the number of queues on all brokers together, which must be
    /// a multiple of the present one. Succeeds if the topic already has that many.
    pub async fn grow_topic_to(&self, topic: &str, queues: u32) -> Result<()> {
        let route = self.route(topic).await.map_err(|error| error.during(GROW))?;
        let present = fixed_layout(&route)?.queue_count();
        if queues < present || !queues.is_multiple_of(present) {
            let text = format!("the number of queues must be a multiple of the present {present}");
            return Err(Error::invalid(GROW, text).on(topic));
        }
        if queues == present {
            Ok(())
        } else {
            self.multiply_queues(&route, queues / present).await
        }
    }

    fn multiply_queues<'a>(
        &'a self,
        route: &'a TopicRoute,
        factor: u32,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let topic = &*route.topic;
            let invalid = |text: &str| Error::invalid(GROW, text).on(topic);
            if factor < 2 {
                return Err(invalid("the factor must be 2 or more"));
            }
            let before = fixed_layout(route)?;
            let after = before
                .with_queues_multiplied(factor)
                .map_err(|error| invalid(&error.to_string()))?;
            let hosts = brokers_hosting_queues(route, None);
            let hosts = Vec::from_iter(hosts.iter().map(String::as_str));
            if let Some(offline) = hosts.iter().find(|host| route.master(host).is_none()) {
                let text = format!("broker {offline} has queues of the topic, and is offline");
                return Err(Error::new(ErrorKind::Unreachable, GROW, text).on(topic));
            }
            self.check_read_only_and_consumed(topic, &hosts).await?;
            let ends = ends_to_record(route, factor, self.topic_stats(topic).await?)?;
            for opens in [false, true] {
                let change = FanOutRequest::new(Opcode::GrowTopic, GROW, topic).propagates(opens);
                let sent = self.fan_out(change, &hosts, |fbb| {
                    let topic = Some(fbb.create_string(topic));
                    let layout = Some(fbb.create_vector(&before.to_bytes()));
                    let ends = Some(fbb.create_vector(&ends));
                    GrowTopic::create(fbb, &GrowTopicArgs { topic, layout, factor, opens, ends })
                });
                sent.await?;
                let has_grown = |it: &TopicLayout| it.has_same_queues(&after) || *it > after;
                let is_shown = |route: &TopicRoute| {
                    has_all_layout_queues(route, &after)
                        && (!opens || route.layout.as_ref().is_some_and(has_grown))
                };
                self.wait_until_route_matches(GROW, topic, is_shown).await?;
            }
            Ok(())
        })
    }

    /// Fails if a new message could overtake one that is not consumed yet. A topic of any type can have
    /// message groups.
    async fn check_read_only_and_consumed(&self, topic: &str, hosts: &[&str]) -> Result<()> {
        let mut described = self.describe_topic(topic).await?;
        described.retain(|it| hosts.contains(&&*it.broker));
        let reject = |need: &str| {
            let text = format!("message groups change their queues, so {need}");
            Err(Error::invalid(GROW, text).on(topic))
        };
        if described.iter().any(|it| it.latest_per_key || it.message_type == MessageType::Priority)
        {
            // The brokers refuse these in any state, and say why.
            return Ok(());
        }
        if described.iter().any(|it| it.permission != Permission::Read) {
            return reject("make it read-only first: `ringmq topic alter --permission read`");
        }
        // Both kinds will be stored in the queue that they were sent to.
        let delayed = self.pending_messages(Some(topic), 1).await?;
        if !delayed.messages.is_empty() || delayed.unreadable > 0 {
            return reject("its delayed messages must be delivered or recalled first");
        }
        if self.open_transactions(usize::MAX).await?.iter().any(|it| *it.queue.topic == *topic) {
            return reject("its open transactions must be committed or rolled back first");
        }
        let mut masters = self.masters(GROW).await?;
        masters.retain(|it| hosts.contains(&&*it.broker));
        let mut groups = BTreeSet::new();
        for master in &masters {
            if let Some(reason) = self.broker_report(master).await?.format_obstacle(&master.broker)
            {
                return Err(Error::new(ErrorKind::Unsupported, GROW, reason).on(topic));
            }
            let all = self.progress(master, None).await?.into_iter();
            groups.extend(all.filter(|it| *it.queue.topic == *topic).map(|it| it.group));
        }
        for group in &groups {
            for master in &masters {
                let queues = self.progress_in(master, group, topic).await?;
                if queues.iter().any(|it| it.messages > 0) {
                    return reject(&format!("group {group} must consume all its messages first"));
                }
            }
        }
        Ok(())
    }
}

fn fixed_layout(route: &TopicRoute) -> Result<&TopicLayout> {
    let text = "the topic is not fixed: use `ringmq topic alter --queues`";
    route.layout.as_ref().ok_or_else(|| Error::invalid(GROW, text).on(&*route.topic))
}

/// The end offsets of a topic's queues, sorted by broker and id. If they cannot order a replay, there
/// must be nothing to replay, and none is recorded.
fn ends_to_record(route: &TopicRoute, factor: u32, mut stats: Vec<QueueStats>) -> Result<Vec<u64>> {
    let (topic, layout) = (&*route.topic, fixed_layout(route)?);
    stats.retain(|it| it.queue.id < layout.queue_count_on(&it.queue.broker));
    if stats.len() != layout.queue_count() as usize {
        let text = "not all brokers have reported their queues";
        return Err(Error::new(ErrorKind::Unreachable, GROW, text).on(topic));
    }
    let ends = Vec::from_iter(stats.iter().map(|it| it.max_offset));
    let obstacle = match layout.with_growth(factor, ends.clone()) {
        Err(error) => error.to_string(),
        Ok(_)
            if route.ordering_layout_in_use().is_some_and(|it| it.grown_with(layout).is_none()) =>
        {
            "its queue count had changed before it became fixed".to_owned()
        }
        Ok(_) => return Ok(ends),
    };
    if stats.iter().all(|it| it.min_offset == it.max_offset) {
        return Ok(Vec::new());
    }
    let text = format!(
        "a group that replays the stored messages would get them out of order: {obstacle}. Delete \
         them first with `ringmq topic purge`, or use a new topic. Nothing was changed"
    );
    Err(Error::invalid(GROW, text).on(topic))
}

/// Whether every queue of a layout has been created.
fn has_all_layout_queues(route: &TopicRoute, layout: &TopicLayout) -> bool {
    layout.brokers().iter().all(|(name, count)| {
        route.places.created_queue_count(name).or(route.master(name).map(|on| on.read_queues))
            >= Some(*count)
    })
}
