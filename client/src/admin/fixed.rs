//! Makes topics fixed: pins their queue layout, so that message groups and keys keep their queues.
//!
//! Invariant: a topic gets the queues that accept messages or have message groups, so no message group
//! moves.

use super::Admin;
use super::fan_out::FanOutRequest;
use crate::boxed::BoxFuture;
use crate::error::{Error, ErrorKind, Result};
use crate::retry::RetryDeadline;
use crate::route::{TopicRoute, no_master_message};
use crate::types::TopicSpec;
use ringmq_schema::admin as wire;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeSet;
use std::time::Instant;

const FIX: &str = "fix topic";
const CREATE: &str = "create topic";

impl Admin {
    /// Makes a topic fixed: it keeps the queues that accept messages at this moment, so that each
    /// message group and key stays in its queue whichever brokers are added, drained or offline. No
    /// message group changes its queue by this call. Succeeds if the topic is already fixed.
    ///
    /// This cannot be undone, and only [`Admin::grow_topic`] adds queues. A drained broker still
    /// accepts the topic's messages, and a new broker gets no queues of it. The topic's brokers must
    /// be online.
    pub async fn fix_topic(&self, topic: &str) -> Result<()> {
        self.pin_existing_layout(topic, false).await
    }

    /// Pins the layout of an existing topic. With `allow_read_only`, also if it accepts no messages at the
    /// moment.
    pub(super) fn pin_existing_layout<'a>(
        &'a self,
        topic: &'a str,
        allow_read_only: bool,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Some(route) =
                self.route_if_not_fixed(topic).await.map_err(|error| error.during(FIX))?
            else {
                return Ok(());
            };
            let unregistered = self
                .routes()
                .sets_with_unregistered_master(Instant::now() + self.rpc().timeout)
                .await?;
            if !unregistered.is_empty() {
                let text = format!(
                    "{}, and may have queues of the topic",
                    no_master_message(&unregistered)
                );
                return Err(Error::new(ErrorKind::Unreachable, FIX, text).on(topic));
            }
            let layout = current_layout(&route, allow_read_only)?;
            let brokers: Vec<&str> = route.masters().map(|master| &*master.broker).collect();
            self.send_layout(Opcode::AlterTopic, FIX, topic, &layout, &brokers).await?;
            self.wait_until_route_matches(FIX, topic, |route| route.layout.is_some()).await
        })
    }

    /// The route of a topic without a layout. `None`: it is fixed on all online brokers. If only some have
    /// a layout, it may be that of a deleted incarnation, and only the brokers can tell.
    async fn route_if_not_fixed(&self, topic: &str) -> Result<Option<TopicRoute>> {
        let mut retry = RetryDeadline::new(self.rpc().timeout);
        loop {
            let route = self.route(topic).await?;
            if route.layout.is_none() {
                return Ok(Some(route));
            }
            if self.describe_topic(topic).await?.iter().all(|on| on.fixed) {
                return Ok(None);
            }
            let text =
                "it is fixed on only some brokers: start those that are offline, and try again";
            retry.back_off(Error::new(ErrorKind::Unreachable, FIX, text).on(topic)).await?;
        }
    }

    /// Pins the layout of a topic that was just created on these brokers. Returns whether it is fixed.
    ///
    /// System topics stay as they are. Gateways put each on one broker, so its keys never move.
    pub(super) async fn pin_new_layout(&self, spec: &TopicSpec, brokers: &[&str]) -> Result<bool> {
        let name = spec.name.as_str();
        if names::is_reserved(name) {
            return Ok(false);
        }
        let layout = uniform_layout(spec, brokers)?;
        // Whoever may create the topic need not have the permission to alter it.
        match self.send_layout(Opcode::CreateTopic, CREATE, name, &layout, brokers).await {
            // Another client created it at the same moment, and saw other brokers.
            Err(error) if error.kind() == ErrorKind::Exists => Ok(true),
            sent => sent.map(|()| true),
        }
    }

    /// Replaces the brokers that a creation names by those to which their queues have moved.
    pub(super) async fn resolve_moved_brokers(&self, mut spec: TopicSpec) -> TopicSpec {
        if !spec.brokers.is_empty()
            && let Ok(Some(route)) =
                self.routes().query_route_once(self.impersonated_user().as_ref(), &spec.name).await
        {
            let follow = |named: String| match brokers_hosting_queues(&route, Some(&named)) {
                hosts if hosts.is_empty() => BTreeSet::from([named]),
                hosts => hosts,
            };
            spec.brokers = spec.brokers.into_iter().flat_map(follow).collect();
        }
        spec
    }

    async fn send_layout(
        &self,
        opcode: Opcode,
        operation: &'static str,
        name: &str,
        layout: &TopicLayout,
        brokers: &[&str],
    ) -> Result<()> {
        let change = FanOutRequest::new(opcode, operation, name);
        let sent = self.fan_out(change, brokers, |fbb| {
            let args = wire::TopicArgs {
                name: Some(fbb.create_string(name)),
                layout: Some(fbb.create_vector(&layout.to_bytes())),
                ..wire::TopicArgs::default()
            };
            // `CreateTopic` has the same table.
            let topic = Some(wire::Topic::create(fbb, &args));
            wire::AlterTopic::create(fbb, &wire::AlterTopicArgs { topic })
        });
        sent.await.map(drop)
    }
}

/// The layout of a new topic on these brokers.
pub(super) fn uniform_layout(spec: &TopicSpec, brokers: &[&str]) -> Result<TopicLayout> {
    let brokers = BTreeSet::from_iter(brokers);
    TopicLayout::new(brokers.into_iter().map(|&it| (it.into(), spec.write_queues)).collect())
        .map_err(|error| Error::invalid(CREATE, error).on(spec.name.as_str()))
}

/// The queues that accept messages while the topic is not fixed, and those of drained brokers that have
/// message groups.
pub(super) fn current_layout(route: &TopicRoute, allow_read_only: bool) -> Result<TopicLayout> {
    let topic = &*route.topic;
    // An offline broker's queues may have changed since it last reported them.
    let occupied = || route.ordering_layout.iter().flat_map(|layout| layout.occupied_brokers());
    let offline = route.away.iter().filter(|on| on.broker_id == 0).map(|on| &on.broker);
    let unknown = occupied().map(|(name, _)| name).filter(|name| route.master(name).is_none());
    if let Some(offline) = offline.chain(unknown).next() {
        let text = format!(
            "broker {offline} has the topic and is offline: start it, or remove it with `ringmq \
             cluster forget`"
        );
        return Err(Error::new(ErrorKind::Unreachable, FIX, text).on(topic));
    }
    let mut writable = route.write_queue_counts();
    if writable.is_empty() && allow_read_only {
        writable.extend(route.masters().map(|on| (on.broker.clone(), on.write_queues)));
    }
    if writable.is_empty() {
        let text = "no queue accepts messages: the topic is read-only, or its brokers are drained";
        return Err(Error::invalid(FIX, text).on(topic));
    }
    for on in occupied().filter_map(|(name, _)| route.master(name)) {
        writable.push((on.broker.clone(), on.write_queues));
    }
    writable.sort();
    writable.dedup();
    TopicLayout::new(writable).map_err(|error| Error::invalid(FIX, error).on(topic))
}

/// The brokers that have the queues of a layout: all of them, or those that were created on one broker.
pub(super) fn brokers_hosting_queues(
    route: &TopicRoute,
    created_on: Option<&str>,
) -> BTreeSet<String> {
    let names = route.layout().into_iter().flatten();
    let names = names.filter(|(name, _)| created_on.is_none_or(|it| *it == **name));
    let places = names.flat_map(|(name, count)| (0..*count).map(|id| route.places.place(name, id)));
    places.map(|place| place.host.to_string()).collect()
}

/// Removes the brokers on which creating an existing fixed topic would add queues.
pub(super) fn restrict_to_layout(
    route: &TopicRoute,
    spec: &TopicSpec,
    brokers: &mut Vec<&str>,
) -> Result<()> {
    let Some(layout) = &route.layout else { return Ok(()) };
    let hosts = brokers_hosting_queues(route, None);
    brokers.retain(|broker| hosts.contains(*broker));
    let (kind, text) = match spec.brokers.iter().find(|named| !hosts.contains(*named)) {
        Some(named) => (ErrorKind::Exists, format!("it cannot get queues on {named}")),
        None if brokers.is_empty() => {
            (ErrorKind::Unreachable, "its brokers are offline".to_owned())
        }
        None => return Ok(()),
    };
    let text = format!("the topic exists with fixed queues ({layout}); {text}");
    Err(Error::new(kind, CREATE, text).on(&*route.topic))
}
