//! Changes the ordering layouts of topics: the queues over which their message groups are hashed.
//!
//! Invariant: a message group leaves its queue only if the queue's broker is forgotten or retired, or has
//! refused the new topic. The topic's settings record that, so no state of the name servers moves one.

use super::Admin;
use super::fan_out::FanOutRequest;
use super::fixed::current_layout;
use crate::boxed::BoxFuture;
use crate::error::{Error, ErrorKind, Result};
use crate::route::TopicRoute;
use ringmq_schema::admin as wire;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::ordering_layout::OrderingLayout;

impl Admin {
    /// Makes the present queues the layout of the message groups, in each topic that has no layout.
    pub(super) async fn pin_ordering_layouts(&self, operation: &'static str) -> Result<()> {
        for topic in self.topics("").await?.iter().filter(|topic| !names::is_reserved(topic)) {
            let route = match self.route(topic).await {
                Ok(route) if route.layout.is_none() && route.ordering_layout.is_none() => route,
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(error.during(operation));
                }
                _ => continue,
            };
            let layout = current_layout(&route, true).map_err(|error| error.during(operation))?;
            let layout = OrderingLayout::new(layout)
                .map_err(|error| Error::invalid(operation, error).on(topic.as_str()))?;
            let brokers: Vec<&str> = route.masters().map(|master| &*master.broker).collect();
            self.send_ordering_layout(operation, topic, &layout, &brokers).await?;
        }
        Ok(())
    }

    /// Gives the message groups of a broker to the others for good, in each topic that is not fixed to
    /// it. Returns whether it had any.
    pub(super) fn vacate_broker<'a>(
        &'a self,
        operation: &'static str,
        broker: &'a str,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let acts_for = self.impersonated_user();
            let mut changed = Vec::new();
            for topic in self.topics("").await? {
                if names::is_reserved(&topic) {
                    continue;
                }
                let route = self.routes().query_route_once(acts_for.as_ref(), &topic).await;
                let Some(route) = route.map_err(|error| error.during(operation))? else { continue };
                let Some(layout) = layout_to_vacate(&route, broker) else { continue };
                let others = Vec::from_iter(route.masters().filter(|on| *on.broker != *broker));
                if others.is_empty() {
                    continue;
                }
                let is_any_writable = others.iter().any(|on| on.is_writable());
                let mut successors = Vec::new();
                for on in &others {
                    if on.write_queues > 0 && (on.is_writable() || !is_any_writable) {
                        successors.push((on.broker.clone(), on.write_queues));
                    }
                }
                let layout = layout
                    .with_vacated(broker, &successors)
                    .map_err(|error| Error::invalid(operation, error).on(topic.as_str()))?;
                let brokers: Vec<&str> = route.masters().map(|on| &*on.broker).collect();
                self.send_ordering_layout(operation, &topic, &layout, &brokers).await?;
                changed.push(topic);
            }
            for topic in &changed {
                let is_shown = |route: &TopicRoute| layout_to_vacate(route, broker).is_none();
                self.wait_until_route_matches(operation, topic, is_shown).await?;
            }
            Ok(!changed.is_empty())
        })
    }

    /// Vacates the brokers that have refused a new topic because they are drained. Returns the resulting
    /// layout. If the user may not alter the topic, their message groups wait for them instead.
    pub(super) async fn vacate_drained_brokers(
        &self,
        topic: &str,
        layout: OrderingLayout,
        created_on: &[&str],
    ) -> Result<Option<OrderingLayout>> {
        let operation = "create topic";
        let mut vacated = layout.clone();
        for (broker, _) in layout.brokers() {
            if !created_on.contains(&&**broker) {
                vacated = vacated
                    .with_vacated(broker, &[])
                    .map_err(|error| Error::invalid(operation, error).on(topic))?;
            }
        }
        if vacated == layout {
            return Ok(None);
        }
        match self.send_ordering_layout(operation, topic, &vacated, created_on).await {
            Err(error) if error.kind() == ErrorKind::Denied => Ok(None),
            sent => sent.map(|()| Some(vacated)),
        }
    }

    async fn send_ordering_layout(
        &self,
        operation: &'static str,
        topic: &str,
        layout: &OrderingLayout,
        brokers: &[&str],
    ) -> Result<()> {
        let change = FanOutRequest::new(Opcode::AlterTopic, operation, topic);
        let sent = self.fan_out(change, brokers, |fbb| {
            let args = wire::TopicArgs {
                name: Some(fbb.create_string(topic)),
                ordering_layout: Some(fbb.create_vector(&layout.to_bytes())),
                // The counts must be valid, although the request names no setting.
                read_queues: 1,
                write_queues: 1,
                named: Some(0),
                ..wire::TopicArgs::default()
            };
            let topic = Some(wire::Topic::create(fbb, &args));
            wire::AlterTopic::create(fbb, &wire::AlterTopicArgs { topic })
        });
        sent.await.map(drop)
    }
}

/// The ordering layout of a topic, if it has message groups on this broker that can leave it.
fn layout_to_vacate<'a>(route: &'a TopicRoute, broker: &str) -> Option<&'a OrderingLayout> {
    let layout = route.ordering_layout_in_use()?;
    let is_occupied = layout.occupied_brokers().any(|(name, _)| **name == *broker);
    (is_occupied && route.layout_queue_count_on(broker) == 0).then_some(layout)
}
