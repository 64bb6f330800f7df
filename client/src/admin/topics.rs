//! Creates, deletes, lists and describes topics.

use super::Admin;
use super::cluster::is_master;
use super::fan_out::{FanOutRequest, new_change_id};
use super::fixed::{brokers_hosting_queues, restrict_to_layout, uniform_layout};
use super::jumps::jumps_of;
use super::types::{QueueStats, TopicDescription};
use crate::boxed::BoxFuture;
use crate::connection::{RequestHeader, ResponseFrame, TableBuilder};
use crate::error::{Error, ErrorKind, Result};
use crate::route::{TopicRoute, unknown_topic};
use crate::types::{
    AutoCreateQueues, BrokerStatus, Flush, MessageType, Permission, TopicSpec, from_unix_ms,
};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ringmq_schema::admin as wire;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::ordering_layout::OrderingLayout;
use ringmq_schema::placement::{fnv1a, mix_bits};
use ringmq_schema::places::QueuePlaces;
use ringmq_schema::route::{QueryTopics, QueryTopicsAnswer, QueryTopicsArgs};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Longest wait until the name servers show a change.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the name servers are polled until they show a change.
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_millis(20);

const DELETE: &str = "delete topic";

impl Admin {
    /// Creates a topic on the brokers that it names, by default on all, and waits until the name
    /// servers show it. Succeeds if the topic already exists, unless a setting that `spec` names
    /// has another value. A topic for all brokers also propagates to brokers that are offline, when
    /// they return, and to new ones.
    ///
    /// Message groups go to the queues that the topic gets in this call, also after brokers or queues
    /// are added.
    ///
    /// A new FIFO or compacted topic is [fixed](Admin::fix_topic). It
    /// has queues only on the brokers that are online and not drained.
    pub async fn create_topic(&self, spec: TopicSpec) -> Result<()> {
        self.create_everywhere(spec, None).await
    }

    /// Like [`Admin::create_topic`], but a topic that exists stays as it is, whatever its settings. Use
    /// this when an application starts, so that operators can still alter the topic.
    pub async fn ensure_topic(&self, spec: TopicSpec) -> Result<()> {
        match self.create_topic(spec).await {
            Err(error) if error.kind() == ErrorKind::Exists => Ok(()),
            created => created,
        }
    }

    /// Creates a topic. With an `only_queue_host`, the topic is fixed and only that broker has queues. The
    /// others learn of it, so that it is not taken for missing while the owner is offline.
    fn create_everywhere<'a>(
        &'a self,
        spec: TopicSpec,
        only_queue_host: Option<&'a str>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let operation = "create topic";
            let spec = self.resolve_moved_brokers(spec).await;
            let name = spec.name.as_str();
            names::check_new_topic(name)
                .map_err(|error| Error::invalid(operation, error).on(name))?;
            check_queue_counts(operation, &spec)?;
            let brokers = self.target_masters(operation, &spec).await?;
            let mut targets: Vec<_> = brokers.iter().map(|b| &*b.broker).collect();
            targets.retain(|target| {
                only_queue_host.is_none_or(|only_queue_host| only_queue_host == *target)
            });
            let before =
                self.routes().query_route_once(self.impersonated_user().as_ref(), name).await;
            // Creating needs no permission to see the route.
            let (is_new, route) = match before {
                Ok(None) => (true, None),
                Ok(Some(route)) => {
                    restrict_to_layout(&route, &spec, &mut targets)?;
                    (false, Some(route))
                }
                Err(error) if error.kind() == ErrorKind::Denied => (false, None),
                Err(error) => return Err(error.during(operation)),
            };
            let is_ordered = spec.message_type == MessageType::Fifo
                || spec.latest_per_key
                || only_queue_host.is_some();
            let ordering = (route.is_none() && !is_ordered && !names::is_reserved(name))
                .then(|| {
                    OrderingLayout::new(uniform_layout(&spec, &targets)?)
                        .map_err(|error| Error::invalid(operation, error).on(name))
                })
                .transpose()?;
            let created =
                self.send_creation(&spec, &targets, route.as_deref(), ordering.as_ref()).await?;
            let vacated = match ordering.filter(|_| is_new) {
                Some(layout) => self.vacate_drained_brokers(name, layout, &created).await?,
                None => None,
            };
            let is_fixed = is_new && is_ordered && self.pin_new_layout(&spec, &created).await?;
            self.wait_until_route_matches(operation, &spec.name, |route| {
                created.iter().all(|broker| route.master(broker).is_some())
                    && (route.layout.is_some() || !is_fixed)
                    // Brokers store no ordering layout before the upgrade is finalized.
                    && (route.ordering_layout.is_none() || route.ordering_layout >= vacated)
            })
            .await
        })
    }

    /// Sends `CreateTopic`, and returns the brokers that have the topic afterwards. Those that have
    /// it already validate the request first. On the others it must not count as a second creation,
    /// whose safer defaults would apply everywhere.
    async fn send_creation<'a>(
        &self,
        spec: &TopicSpec,
        brokers: &[&'a str],
        route: Option<&TopicRoute>,
        ordering_layout: Option<&OrderingLayout>,
    ) -> Result<Vec<&'a str>> {
        let propagates = spec.brokers.is_empty();
        let change = FanOutRequest::new(Opcode::CreateTopic, "create topic", spec.name.as_str())
            .propagates(propagates);
        let stamp = new_change_id();
        let (having, lacking): (Vec<&str>, Vec<&str>) = brokers
            .iter()
            .copied()
            .partition(|broker| propagates && route.is_some_and(|it| it.master(broker).is_some()));
        let mut created = Vec::new();
        for brokers in [having, lacking] {
            let provisional = !created.is_empty();
            let sent = self.fan_out(change, &brokers, |fbb| {
                let topic = Some(encode_topic(fbb, spec, stamp, provisional, ordering_layout));
                wire::CreateTopic::create(fbb, &wire::CreateTopicArgs { topic })
            });
            match sent.await {
                // The remaining brokers are all drained.
                Err(error) if provisional && error.status() == Some(Status::NotWritable) => {}
                done => created.extend(done?),
            }
        }
        Ok(created)
    }

    /// Whether every broker allows producers to create topics by sending to them
    /// (`auto_create_topics`).
    pub async fn brokers_want_topics(&self) -> Result<bool> {
        let rpc = self.rpc();
        let connect =
            async |broker: BrokerStatus| rpc.control_connection(&broker.broker.into()).await;
        let brokers = self.masters("send").await?;
        let mut connecting: FuturesUnordered<_> = brokers.into_iter().map(connect).collect();
        let mut last_error = None;
        while let Some(connection) = connecting.next().await {
            match connection {
                Ok(connection) if connection.auto_creates_topics() => {}
                // One broker that disallows it decides.
                Ok(_) => return Ok(false),
                Err(error) => last_error = Some(error),
            }
        }
        last_error.map_or(Ok(true), Err)
    }

    /// Creates a topic to which a message is sent, unless a broker is offline: it may have the
    /// topic.
    pub(crate) async fn auto_create_topic(
        &self,
        topic: &str,
        queues: AutoCreateQueues,
    ) -> Result<()> {
        let mut offline = self.brokers_away().await?;
        offline.retain(|broker| broker.broker_id == 0);
        if !offline.is_empty() {
            let offline: Vec<&str> = offline.iter().map(|broker| &*broker.broker).collect();
            let text = format!(
                "no connected broker has the topic, and it cannot be created while brokers that \
                 may have it are offline: {}. `ringmq cluster forget` removes a broker that will \
                 not return",
                offline.join(", ")
            );
            return Err(Error::new(ErrorKind::Unreachable, "send", text).on(topic));
        }
        let spec = TopicSpec::new(topic).message_type(MessageType::Unspecified);
        let created = match queues {
            AutoCreateQueues::OnEachBroker(count) => self.create_topic(spec.queues(count)).await,
            AutoCreateQueues::OnOneBroker(count) => {
                self.create_on_one_broker(spec.queues(count)).await
            }
        };
        match created {
            // Another client created it at the same moment, with its own settings.
            Err(error) if error.kind() == ErrorKind::Exists => Ok(()),
            created => created.map_err(|error| error.during("send")),
        }
    }

    /// Creates a fixed topic on a broker that is not drained. A hash of the topic's name selects
    /// the broker: topics spread, and all clients choose the same.
    async fn create_on_one_broker(&self, spec: TopicSpec) -> Result<()> {
        let mut brokers: Vec<String> =
            self.masters("send").await?.into_iter().map(|master| master.broker).collect();
        brokers.sort_by_key(|broker| mix_bits(fnv1a(format!("{}/{broker}", spec.name).as_bytes())));
        loop {
            let owner = brokers.pop();
            match self.create_everywhere(spec.clone(), owner.as_deref()).await {
                Err(error)
                    if error.status() == Some(Status::NotWritable) && !brokers.is_empty() => {}
                created => return created,
            }
        }
    }

    /// Deletes a topic and its messages on every broker. One that is offline moves them to its
    /// [trash](Admin::trash) when it returns, and keeps messages that it has accepted since.
    pub async fn delete_topic(&self, topic: &str) -> Result<()> {
        self.send_deletion(topic, false).await
    }

    /// Like [`Admin::delete_topic`], but offline brokers keep none of the deleted messages in their trash,
    /// unless some are less than a minute old: with clock skew, these may be newer than the deletion.
    pub async fn delete_topic_without_trash(&self, topic: &str) -> Result<()> {
        self.send_deletion(topic, true).await
    }

    async fn send_deletion(&self, topic: &str, no_trash: bool) -> Result<()> {
        let operation = DELETE;
        let route = self.route(topic).await.map_err(|error| error.during(operation))?;
        let targets: Vec<_> = route.masters().map(|m| &*m.broker).collect();
        let change = new_change_id();
        let request = FanOutRequest::new(Opcode::DeleteTopic, operation, topic);
        self.fan_out(request, &targets, |fbb| {
            let name = Some(fbb.create_string(topic));
            wire::DeleteTopic::create(fbb, &wire::DeleteTopicArgs { name, no_trash, change })
        })
        .await?;
        self.wait_until_route_matches(operation, topic, |route| route.brokers.is_empty()).await
    }

    /// Returns the names of all topics that start with `prefix`, sorted. Name servers learn topics
    /// from masters, so this waits until they know one, and otherwise fails with
    /// [`ErrorKind::Unreachable`]. [`Admin::brokers_away`] shows whether other masters are missing.
    pub async fn topics(&self, prefix: &str) -> Result<Vec<String>> {
        let operation = "list topics";
        let (connected, offline) =
            self.online_and_offline_brokers().await.map_err(|e| e.during(operation))?;
        if !connected.iter().chain(&offline).any(is_master) {
            self.masters(operation).await?;
        }
        let request = RequestHeader::new(Opcode::QueryTopics, operation);
        let routes = self.routes();
        let acts_for = self.impersonated_user();
        // One name server may have just started.
        let responses = routes.call_each(acts_for.as_ref(), request, |fbb| {
            let prefix = Some(fbb.create_string(prefix));
            QueryTopics::create(fbb, &QueryTopicsArgs { prefix })
        });
        let mut topics = BTreeSet::new();
        for response in responses.await? {
            let table = response.read::<QueryTopicsAnswer<'_>>(operation)?;
            topics.extend(table.topics().into_iter().flatten().map(str::to_owned));
        }
        Ok(Vec::from_iter(topics))
    }

    /// Returns a topic's settings on each broker that has it.
    pub async fn describe_topic(&self, topic: &str) -> Result<Vec<TopicDescription>> {
        let operation = "describe topic";
        let route = self.route(topic).await.map_err(|error| error.during(operation))?;
        let mut descriptions = Vec::new();
        for master in route.masters() {
            let request = RequestHeader::new(Opcode::DescribeTopic, operation);
            let response = self.call_broker(&master.broker, request, |fbb| {
                let name = Some(fbb.create_string(topic));
                wire::DescribeTopic::create(fbb, &wire::DescribeTopicArgs { name })
            });
            let response =
                response.await.map_err(|error| annotate_error(error, topic, &master.broker))?;
            let table = response.read::<wire::TopicAnswer<'_>>(operation)?;
            if let Some(topic) = table.topic() {
                descriptions.push(read_topic(&topic, &master.broker));
            }
        }
        Ok(descriptions)
    }

    /// Returns the settings of all topics on one broker, sorted by name.
    pub async fn topics_of(&self, broker: &str) -> Result<Vec<TopicDescription>> {
        let operation = "list topics";
        self.online_master(operation, broker).await?;
        let response = self.list_topics(operation, broker, "");
        let response = response.await.map_err(|error| error.on(broker))?;
        let table = response.read::<wire::ListTopicsAnswer<'_>>(operation)?;
        let topics = table.topics().into_iter().flatten();
        let mut topics: Vec<_> = topics.map(|topic| read_topic(&topic, broker)).collect();
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(topics)
    }

    /// Queries a broker for its topics with this prefix. The response is a `ListTopicsAnswer`.
    pub(super) fn list_topics<'a>(
        &'a self,
        operation: &'static str,
        broker: &'a str,
        prefix: &'a str,
    ) -> BoxFuture<'a, Result<ResponseFrame>> {
        Box::pin(async move {
            let request = RequestHeader::new(Opcode::ListTopics, operation);
            let response = self.call_broker(broker, request, |fbb| {
                let prefix = Some(fbb.create_string(prefix));
                wire::ListTopics::create(fbb, &wire::ListTopicsArgs { prefix })
            });
            response.await
        })
    }

    /// Returns a topic's route, as the name servers know it at the moment.
    pub async fn route(&self, topic: &str) -> Result<TopicRoute> {
        names::check_topic(topic).map_err(|e| Error::invalid("query route", e).on(topic))?;
        let found =
            self.routes().query_online_route(self.impersonated_user().as_ref(), topic).await?;
        found.ok_or_else(|| unknown_topic(topic))
    }

    /// Returns the route for an operation that needs the topic's queues.
    pub(super) async fn route_with_online_queues(
        &self,
        operation: &'static str,
        topic: &str,
    ) -> Result<TopicRoute> {
        let route = self.route(topic).await.map_err(|error| error.during(operation))?;
        route.check_any_queue_online(operation)?;
        Ok(route)
    }

    /// Returns statistics of each queue of a topic.
    pub async fn topic_stats(&self, topic: &str) -> Result<Vec<QueueStats>> {
        let route = self.route_with_online_queues("query queues", topic).await?;
        self.queue_stats(topic, &route).await
    }

    /// Statistics of the queues that are online in this route.
    pub(super) async fn queue_stats(
        &self,
        topic: &str,
        route: &TopicRoute,
    ) -> Result<Vec<QueueStats>> {
        let operation = "query queues";
        let mut all = Vec::new();
        for master in route.masters() {
            let clock = self.rpc().clock(&master.broker).await?;
            for shard in 0..master.shards {
                let request = RequestHeader::new(Opcode::QueryQueues, operation).shard(shard);
                let response = self.call_broker(&master.broker, request, |fbb| {
                    let args = wire::QueryQueuesArgs { topic: master.topic_id };
                    wire::QueryQueues::create(fbb, &args)
                });
                let response =
                    response.await.map_err(|error| annotate_error(error, topic, &master.broker))?;
                let table = response.read::<wire::QueryQueuesAnswer<'_>>(operation)?;
                all.extend(table.queues().into_iter().flatten().filter_map(|stat| {
                    Some(QueueStats {
                        queue: route.queue_by_host_number(&master.broker, stat.queue())?,
                        shard,
                        min_offset: stat.min_offset(),
                        max_offset: stat.max_offset(),
                        last_stored_at: (stat.last_store_ms() > 0)
                            .then(|| from_unix_ms(stat.last_store_ms())),
                        last_stored_age: (stat.last_store_ms() > 0)
                            .then(|| clock.age(stat.last_store_ms())),
                        bytes: stat.bytes(),
                        jumps: jumps_of(&table, stat.queue()),
                    })
                }));
            }
        }
        all.sort_by(|a, b| a.queue.cmp(&b.queue));
        Ok(all)
    }

    /// The masters that the settings name, or all.
    fn target_masters<'a>(
        &'a self,
        operation: &'static str,
        spec: &'a TopicSpec,
    ) -> BoxFuture<'a, Result<Vec<BrokerStatus>>> {
        Box::pin(async move {
            let mut masters = self.masters(operation).await?;
            for named in &spec.brokers {
                if !masters.iter().any(|master| master.broker == *named) {
                    let acts_for = self.impersonated_user();
                    let route = self.routes().query_route_once(acts_for.as_ref(), &spec.name).await;
                    if route
                        .ok()
                        .flatten()
                        .is_some_and(|route| brokers_hosting_queues(&route, None).contains(named))
                    {
                        let text = format!("the topic exists, and its broker {named} is offline");
                        let error = Error::new(ErrorKind::Unreachable, operation, text);
                        return Err(error.on(spec.name.as_str()));
                    }
                    let known: Vec<&str> = masters.iter().map(|master| &*master.broker).collect();
                    let text = format!(
                        "no master broker has this name; the masters are: {}",
                        known.join(", ")
                    );
                    return Err(Error::new(ErrorKind::NotFound, operation, text).on(named.as_str()));
                }
            }
            if !spec.brokers.is_empty() {
                masters.retain(|master| spec.brokers.contains(&master.broker));
            }
            Ok(masters)
        })
    }

    /// Waits until the name servers show the change.
    pub(super) async fn wait_until_route_matches(
        &self,
        operation: &'static str,
        topic: &str,
        visible: impl Fn(&TopicRoute) -> bool,
    ) -> Result<()> {
        let deadline = tokio::time::Instant::now() + VISIBILITY_TIMEOUT;
        let is_deletion = operation == DELETE;
        let gone = TopicRoute::unknown(topic.into());
        let routes = self.routes();
        let acts_for = self.impersonated_user();
        loop {
            // A deletion does not wait for replica sets that might have the topic: they learn of it.
            let route = match is_deletion {
                true => routes.query_route_once(acts_for.as_ref(), topic).await,
                false => {
                    routes.query_route(acts_for.as_ref(), topic).await.map(|it| it.map(Arc::new))
                }
            };
            match route {
                Ok(Some(route)) if visible(&route) => break,
                Ok(None) if visible(&gone) => break,
                Err(error) if !error.is_retryable() => return Err(error.during(operation)),
                _ => {}
            }
            if tokio::time::Instant::now() >= deadline {
                let text = format!(
                    "the brokers did it, but no name server showed it within {VISIBILITY_TIMEOUT:?}"
                );
                return Err(Error::new(ErrorKind::Timeout, operation, text).on(topic));
            }
            tokio::time::sleep(VISIBILITY_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

pub(super) fn check_queue_counts(operation: &'static str, spec: &TopicSpec) -> Result<()> {
    let max = ringmq_schema::limits::QUEUES_PER_TOPIC_MAX;
    let allowed = 1..=max;
    if !allowed.contains(&spec.read_queues) || !allowed.contains(&spec.write_queues) {
        let read = spec.read_queues;
        let write = spec.write_queues;
        let text = format!("{read} read and {write} write queues; 1 to {max} of each are allowed");
        return Err(Error::invalid(operation, text).on(spec.name.as_str()));
    }
    Ok(())
}

pub(super) fn annotate_error(error: Error, topic: &str, broker: &str) -> Error {
    error.on(format!("{topic} on broker {broker}"))
}

pub(super) fn encode_topic(
    fbb: &mut TableBuilder,
    spec: &TopicSpec,
    change: u64,
    provisional: bool,
    ordering_layout: Option<&OrderingLayout>,
) -> WIPOffset<wire::Topic<'static>> {
    let name = Some(fbb.create_string(&spec.name));
    let retention = spec.retention.map_or(0, |retention| retention.as_millis());
    let args = wire::TopicArgs {
        name,
        read_queues: spec.read_queues,
        write_queues: spec.write_queues,
        permission: spec.permission.code(),
        message_type: wire::MessageType(spec.message_type.code()),
        retention_ms: u64::try_from(retention).unwrap_or(u64::MAX),
        retention_bytes: spec.retention_bytes,
        flush: spec.flush.code(),
        closes_from: if spec.first_closed_queue < spec.read_queues {
            spec.first_closed_queue
        } else {
            0
        },
        latest_per_key: spec.latest_per_key,
        max_send_rate: spec.max_send_rate,
        max_consume_rate: spec.max_consume_rate,
        shared: spec.brokers.is_empty(),
        change,
        named: Some(spec.explicit_fields.0),
        provisional,
        ordering_layout: ordering_layout.map(|layout| fbb.create_vector(&layout.to_bytes())),
        ..wire::TopicArgs::default()
    };
    wire::Topic::create(fbb, &args)
}

fn read_topic(topic: &wire::Topic<'_>, broker: &str) -> TopicDescription {
    let retention_ms = topic.retention_ms();
    let places = QueuePlaces::read(topic.places())
        .ok()
        .filter(|it| it.created_queue_count(broker).is_some());
    let hosted = places.map(|it| it.hosted_queues(&broker.into(), 0).count() as u32);
    let ordering = topic.ordering_layout().filter(|_| topic.layout().is_none());
    let ordering = ordering.and_then(|bytes| OrderingLayout::from_bytes(bytes.bytes()).ok());
    TopicDescription {
        name: topic.name().to_owned(),
        broker: broker.to_owned(),
        id: topic.id(),
        version: topic.version(),
        read_queues: hosted.unwrap_or(topic.read_queues()),
        write_queues: hosted.unwrap_or(topic.write_queues()),
        permission: Permission::from_code(topic.permission()),
        message_type: MessageType::from_code(topic.message_type().0),
        retention: (retention_ms > 0).then(|| Duration::from_millis(retention_ms)),
        retention_bytes: topic.retention_bytes(),
        flush: Flush::from_code(topic.flush()),
        latest_per_key: topic.latest_per_key(),
        fixed: topic.layout().is_some(),
        message_group_queues: ordering
            .map(|it| if it.is_vacated(broker) { 0 } else { it.queue_count_on(broker) }),
        max_send_rate: topic.max_send_rate(),
        max_consume_rate: topic.max_consume_rate(),
    }
}
