//! Adds queues to a fixed topic.
//!
//! Invariant: the layout grows only when the route has a place for each new queue, so no producer
//! sends to a queue that consumers cannot find.

use super::Admin;
use super::fan_out::FanOutRequest;
use super::fixed::brokers_hosting_queues;
use crate::boxed::BoxFuture;
use crate::error::{Error, ErrorKind, Result};
use crate::route::TopicRoute;
use crate::types::{MessageType, Permission};
use ringmq_schema::frame::FEATURE_METADATA;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::moves::{GrowTopic, GrowTopicArgs};
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

const GROW: &str = "grow topic";

impl Admin {
    /// Multiplies the queues of a [fixed](Admin::fix_topic) topic by `factor`. Each broker gets
    /// `factor - 1` new queues for every one that it has, and existing consumer groups read them from
    /// their first message. This cannot be undone.
    ///
    /// Message groups change their queues. So the topic must be read-only, and its consumer groups
    /// must have no lag. Compacted and priority topics cannot grow. The topic's brokers must be online,
    /// none of its queues may be moving, and all servers must be of 0.4.0 or later. With access control,
    /// only an administrator may call this.
    ///
    /// The brokers record where the queues end, so that a replay keeps its order. If they
    /// cannot, as before [`Admin::finalize_upgrade`], the topic still grows, and a warning is logged.
    ///
    /// After an error, repeat the call only if [`TopicRoute::layout`] has not grown.
    pub async fn grow_topic(&self, topic: &str, factor: u32) -> Result<()> {
        if let Some(warning) = self.multiply_queues(topic, factor).await? {
            tracing::warn!("{warning}");
        }
        Ok(())
    }

    /// Returns a warning if a replay will not keep the topic's order.
    pub(crate) fn multiply_queues<'a>(
        &'a self,
        topic: &'a str,
        factor: u32,
    ) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(async move {
            let invalid = |text: &str| Error::invalid(GROW, text).on(topic);
            if factor < 2 {
                return Err(invalid("the factor must be 2 or more"));
            }
            let route = self.route(topic).await.map_err(|error| error.during(GROW))?;
            let text = "the topic is not fixed: use `ringmq topic alter --queues`";
            let before = route.layout.as_ref().ok_or_else(|| invalid(text))?;
            let after = before
                .with_queues_multiplied(factor)
                .map_err(|error| invalid(&error.to_string()))?;
            let hosts = brokers_hosting_queues(&route, None);
            let hosts = Vec::from_iter(hosts.iter().map(String::as_str));
            if let Some(offline) = hosts.iter().find(|host| route.master(host).is_none()) {
                let text = format!("broker {offline} has queues of the topic, and is offline");
                return Err(Error::new(ErrorKind::Unreachable, GROW, text).on(topic));
            }
            self.check_feature(GROW, FEATURE_METADATA).await.map_err(|error| error.on(topic))?;
            self.check_read_only_and_consumed(topic, &hosts).await?;
            let mut ends = Vec::new();
            let mut obstacle = None;
            let has_ends = AtomicBool::new(false);
            for opens in [false, true] {
                if opens {
                    ends = self.end_offsets(topic, before).await?;
                    obstacle =
                        before.with_growth(factor, ends.clone()).err().map(|it| it.to_string());
                    let ordering = route.ordering_layout_in_use();
                    if obstacle.is_none()
                        && ordering.is_some_and(|it| it.grown_with(before).is_none())
                    {
                        obstacle =
                            Some("its queue count had changed before it became fixed".to_owned());
                    }
                    ends.retain(|_| obstacle.is_none());
                }
                let change = FanOutRequest {
                    opcode: Opcode::GrowTopic,
                    operation: GROW,
                    topic_or_group: topic,
                    spreads_between_brokers: opens,
                };
                let sent = self.fan_out(change, &hosts, |fbb| {
                    let topic = Some(fbb.create_string(topic));
                    let layout = Some(fbb.create_vector(&before.to_bytes()));
                    let ends = Some(fbb.create_vector(&ends));
                    GrowTopic::create(fbb, &GrowTopicArgs { topic, layout, factor, opens, ends })
                });
                sent.await?;
                let has_grown = |it: &TopicLayout| it.has_same_queues(&after) || *it > after;
                let is_shown = |route: &TopicRoute| {
                    has_ends.store(
                        route.layout.iter().any(|it| it.has_ends_of(before)),
                        Ordering::Relaxed,
                    );
                    has_all_layout_queues(route, &after)
                        && (!opens || route.layout.as_ref().is_some_and(has_grown))
                };
                self.wait_until_route_matches(GROW, topic, is_shown).await?;
            }
            let old = "a server is older than 0.5.0, or `ringmq cluster finalize` has not run";
            let reason = obstacle.unwrap_or_else(|| old.to_owned());
            Ok((!has_ends.into_inner()).then(|| {
                format!(
                    "a group that reads {topic} from before this growth may get messages out of \
                     order: {reason}"
                )
            }))
        })
    }

    /// The end offsets of the queues of a layout, sorted by broker and id.
    async fn end_offsets(&self, topic: &str, layout: &TopicLayout) -> Result<Vec<u64>> {
        let stats = self.topic_stats(topic).await?;
        let stats = stats.iter().filter(|it| it.queue.id < layout.queue_count_on(&it.queue.broker));
        let ends = Vec::from_iter(stats.map(|it| it.max_offset));
        if ends.len() != layout.brokers().iter().map(|(_, count)| *count as usize).sum() {
            let text = "not all brokers have reported their queues";
            return Err(Error::new(ErrorKind::Unreachable, GROW, text).on(topic));
        }
        Ok(ends)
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
        let mut masters = self.masters(GROW).await?;
        masters.retain(|it| hosts.contains(&&*it.broker));
        let mut groups = BTreeSet::new();
        for master in &masters {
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

/// Whether every queue of a layout has been created.
fn has_all_layout_queues(route: &TopicRoute, layout: &TopicLayout) -> bool {
    layout.brokers().iter().all(|(name, count)| {
        route.places.created_queue_count(name).or(route.master(name).map(|on| on.read_queues))
            >= Some(*count)
    })
}
