//! Shared subscriptions, `$share/NAME/FILTER`: each message goes to one of the clients. Each
//! subscription is a POP consumer group, so the clients may be at different gateways.
//!
//! Invariants:
//! - a message is consumed when its client has acknowledged it, or when it was sent with QoS 0;
//! - a message stays with its client for as long as that is connected. Then others get it;
//! - a message never becomes a dead letter: that its client left says nothing about the message;
//! - a group with QoS 0 skips only what was published before a moment without any member.

use super::MqttGateway;
use super::mailbox::{ClientMailbox, QueuedDelivery};
use super::messages::MqttDelivery;
use super::packet::{MqttRejection, MqttSubscription, ReasonCode};
use super::topic_mapping::TopicMappings;
use super::topic_names;
use data_encoding::HEXLOWER;
use futures_util::future::join_all;
use ring::digest::{SHA256, digest};
use ringmq::{
    ConnectedClient, ConsumeFrom, Error, ErrorKind, Filter, GroupSpec, Queue, Received,
    SimpleConsumer,
};
use ringmq_gateway_base::GATEWAY_NAME;
use ringmq_gateway_base::consumer_shares::ConsumerSlot;
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::invisible::{INVISIBLE_TIME, renew_until_settled};
use ringmq_gateway_base::prefetch::wait_releasing_prefetch;
use ringmq_gateway_base::users::AuthenticatedClient;
use ringmq_schema::error::Status;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::AbortHandle;

/// Prefix of the filters of shared subscriptions.
const PREFIX: &str = "$share/";
/// Longest wait for messages.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// How long a session waits for a subscription to resume, and the backoff between attempts.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a consumer may take to release what no client got.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of a subscription's messages in flight to one client.
const IN_FLIGHT_MAX: usize = 32;
/// The note of a group that keeps nothing for its next member.
const NO_BACKLOG_NOTE: &str = "MQTT shared subscription with QoS 0: new members skip its backlog";

/// The first offset of each queue that a member gets.
type MemberStartOffsets = HashMap<Queue, u64>;

/// Reports that a client has received a message. If it is dropped instead, the message is
/// redelivered.
#[derive(Debug)]
pub(crate) enum AckHandle {
    /// Notifies the task that supplies shared or retained messages.
    Feeder(oneshot::Sender<()>),
    /// The client's own session, which may outlive the connection.
    Session(Arc<ClientMailbox>, Arc<MqttDelivery>),
}

/// The name and the filter of a shared subscription. `None`: it is not shared.
pub(crate) fn split_filter(filter: &str) -> Option<(&str, &str)> {
    filter.strip_prefix(PREFIX).map(|rest| rest.split_once('/').unwrap_or((rest, "")))
}

/// The filter without the name of a shared subscription.
pub(crate) fn plain_filter(filter: &str) -> &str {
    split_filter(filter).map_or(filter, |(_, plain)| plain)
}

/// The group of a shared subscription.
pub(crate) fn group_name(name: &str, filter: &str) -> String {
    let hash = |text: &str| HEXLOWER.encode(&digest(&SHA256, text.as_bytes()).as_ref()[..8]);
    let readable = format!("MQTT-{name}-{}", hash(filter));
    // Group names have a smaller character set and a length limit.
    match ringmq_schema::names::check_group(&readable) {
        Ok(()) => readable,
        Err(_) => format!("MQTT-{}-{}", hash(name), hash(filter)),
    }
}

/// The broker-side filter for the group. Brokers match only complete tags.
pub(crate) fn broker_filter(mappings: &TopicMappings, filter: &str) -> Filter {
    let target = mappings.resolve(filter).filter(|_| topic_names::is_exact(filter));
    target.and_then(|target| target.tag).map_or_else(Filter::all, Filter::tag)
}

/// The groups that have members at this gateway. Brokers list a member for a moment after it has left.
#[derive(Default)]
pub(crate) struct GroupsWithLocalMembers(Mutex<HashMap<String, Weak<()>>>);

impl GroupsWithLocalMembers {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Weak<()>>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    fn has_members(&self, group: &str) -> bool {
        self.lock().get(group).is_some_and(|members| members.strong_count() > 0)
    }

    /// Adds a member until the result is dropped.
    fn add(&self, group: String) -> Arc<()> {
        let mut all = self.lock();
        all.retain(|_, members| members.strong_count() > 0);
        let membership = all.get(&group).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(group, Arc::downgrade(&membership));
        membership
    }
}

/// The task that supplies a subscription with shared or retained messages. Dropping this aborts it.
#[derive(Debug)]
pub(crate) struct SubscriptionFeederTask {
    task: AbortHandle,
    _membership_and_slot: Option<(Arc<()>, ConsumerSlot)>,
}

impl SubscriptionFeederTask {
    pub(crate) fn new(task: AbortHandle) -> SubscriptionFeederTask {
        SubscriptionFeederTask { task, _membership_and_slot: None }
    }
}

impl Drop for SubscriptionFeederTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Closes a consumer when its client has left: messages that nobody got go to others at once.
struct ConsumerCloseGuard(SimpleConsumer);

impl Drop for ConsumerCloseGuard {
    fn drop(&mut self) {
        // Without a runtime, the process ends.
        let Ok(runtime) = Handle::try_current() else { return };
        let consumer = self.0.clone();
        runtime.spawn(async move {
            if let Err(error) = consumer.close(CLOSE_TIMEOUT).await {
                tracing::debug!(%error, "messages will be redelivered after their invisible time");
            }
        });
    }
}

/// Joins the group of a shared subscription, and starts to pop messages for the client.
pub(crate) async fn subscribe(
    mqtt: &Arc<MqttGateway>,
    identity: &AuthenticatedClient,
    mailbox: &Arc<ClientMailbox>,
    subscription: &MqttSubscription,
) -> Result<SubscriptionFeederTask, MqttRejection> {
    let reject = |error: Error| MqttRejection::new(ReasonCode::Unspecified, error.to_string());
    let (name, filter) = split_filter(&subscription.filter).unwrap_or_default();
    let group = group_name(name, filter);
    let mappings = &mqtt.mappings;
    let topics = mappings.topics_for_filter(filter);
    let topics = Vec::from_iter(topics.iter().map(|topic| &**topic));
    let slot = mqtt.acquire_consumer_slot(&identity.user, &topics).await;
    let slot = slot.map_err(|it| MqttRejection::new(ReasonCode::QuotaExceeded, it.to_string()))?;
    create_group(identity, &group, subscription.qos).await?;
    let start_offsets =
        join_group(mqtt, &group, &mappings.topics_for_filter(filter), subscription.qos)
            .await
            .map_err(reject)?;
    let selected = broker_filter(mappings, filter);
    let mut consumer = mqtt.client.simple_consumer(&*group).invisible_for(INVISIBLE_TIME);
    for topic in mappings.topics_for_filter(filter) {
        // Auto-creates the topic if the brokers allow it.
        match mqtt
            .own_client
            .ordered_producer(GATEWAY_NAME, &mqtt.config)
            .topic(&*topic)
            .build()
            .await
        {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(reject(error)),
            Ok(_) => consumer = consumer.subscribe(&*topic, selected.clone()),
        }
    }
    let consumer =
        ConsumerCloseGuard(consumer.from(ConsumeFrom::Last).build().await.map_err(reject)?);
    let _membership_and_slot = Some((mqtt.shared_group_members.add(group), slot));
    let mqtt = Arc::downgrade(mqtt);
    let mailbox = Arc::downgrade(mailbox);
    let task =
        tokio::spawn(feed_mailbox(mqtt, mailbox, consumer, subscription.clone(), start_offsets))
            .abort_handle();
    Ok(SubscriptionFeederTask { task, _membership_and_slot })
}

/// Resumes a shared subscription of a session. The session goes on without it while its brokers are
/// offline, or its user may have no further group.
pub(crate) async fn resume(
    mqtt: &Arc<MqttGateway>,
    identity: AuthenticatedClient,
    mailbox: &Arc<ClientMailbox>,
    subscription: MqttSubscription,
) -> SubscriptionFeederTask {
    let mqtt = Arc::clone(mqtt);
    let mailbox = Arc::clone(mailbox);
    let (ready_sender, ready) = oneshot::channel::<()>();
    let task = tokio::spawn(async move {
        let _feeder = loop {
            match subscribe(&mqtt, &identity, &mailbox, &subscription).await {
                Ok(feeder) => break feeder,
                Err(rejection) => {
                    tracing::info!(client = mailbox.client_id(), refusal = %rejection, "a shared subscription waits");
                }
            }
            tokio::time::sleep(RESUME_TIMEOUT).await;
        };
        drop((mqtt, identity, mailbox, ready_sender));
        std::future::pending::<()>().await;
    });
    let feeder = SubscriptionFeederTask::new(task.abort_handle());
    let _ = tokio::time::timeout(RESUME_TIMEOUT, ready).await;
    feeder
}

/// The group for a member with this QoS.
fn group_spec(group: &str, qos: u8) -> GroupSpec {
    let spec = GroupSpec::new(group).max_attempts(u16::MAX);
    if qos == 0 { spec.note(NO_BACKLOG_NOTE) } else { spec }
}

/// Creates the group if it is new. The user does that, so that brokers apply its limit on groups.
async fn create_group(
    identity: &AuthenticatedClient,
    group: &str,
    qos: u8,
) -> Result<(), MqttRejection> {
    let admin = &identity.user_client.admin;
    match ringmq::gateway::create_subscription_group(admin, group_spec(group, qos)).await {
        Err(error) if error.kind() == ErrorKind::Denied => {
            Err(MqttRejection::new(ReasonCode::NotAuthorized, error.to_string()))
        }
        Err(error) if error.status() == Some(Status::TooMany) => {
            Err(MqttRejection::new(ReasonCode::QuotaExceeded, error.to_string()))
        }
        Err(error) if error.kind() != ErrorKind::Exists => {
            Err(MqttRejection::new(ReasonCode::Unspecified, error.to_string()))
        }
        _ => Ok(()),
    }
}

/// Returns the offsets before which a new member gets nothing.
async fn join_group(
    mqtt: &MqttGateway,
    group: &str,
    topics: &[Arc<str>],
    qos: u8,
) -> ringmq::Result<MemberStartOffsets> {
    // Before the note and the members are read: a member that joins afterwards is owed only later messages.
    let ends = join_all(topics.iter().map(|topic| mqtt.admin.topic_stats(topic))).await;
    let settings = mqtt.admin.group_settings(group).await?;
    if settings.get(group).is_none_or(|settings| settings.note != NO_BACKLOG_NOTE) {
        return Ok(MemberStartOffsets::new());
    }
    if qos > 0 {
        mqtt.admin.update_group(GroupSpec::new(group).note("")).await?;
    }
    if may_have_members(mqtt, group).await {
        return Ok(MemberStartOffsets::new());
    }
    Ok(ends.into_iter().flatten().flatten().map(|stats| (stats.queue, stats.max_offset)).collect())
}

async fn may_have_members(mqtt: &MqttGateway, group: &str) -> bool {
    if mqtt.shared_group_members.has_members(group) {
        return true;
    }
    let Ok(clients) = mqtt.admin.clients().await else { return true };
    let is_other =
        |it: &&ConnectedClient| it.through.is_none() && it.id.as_deref() != Some(mqtt.client.id());
    clients.iter().filter(is_other).any(|client| client.belongs_to(group))
}

async fn feed_mailbox(
    mqtt: Weak<MqttGateway>,
    mailbox: Weak<ClientMailbox>,
    consumer: ConsumerCloseGuard,
    subscription: MqttSubscription,
    start_offsets: MemberStartOffsets,
) {
    let receive_max = mailbox.upgrade().map_or(1, |mailbox| mailbox.limits.unacknowledged);
    let permits = Arc::new(Semaphore::new(receive_max.clamp(1, IN_FLIGHT_MAX)));
    loop {
        // The semaphore is never closed.
        drop(wait_releasing_prefetch(Some(&consumer.0), permits.acquire()).await);
        let received = match consumer.0.receive(permits.available_permits(), POLL_TIMEOUT).await {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "messages of a shared subscription cannot be received");
                tokio::time::sleep(RETRY_BACKOFF).await;
                continue;
            }
        };
        let (Some(mqtt), Some(mailbox)) = (mqtt.upgrade(), mailbox.upgrade()) else { return };
        let mut skipped = Vec::new();
        for one in received {
            let name = mqtt.mqtt_topic(one.record());
            let Some(name) =
                name.filter(|name| topic_names::matches(plain_filter(&subscription.filter), name))
            else {
                skipped.push(one.ack());
                continue;
            };
            if start_offsets
                .get(one.queue())
                .is_some_and(|start_offsets| one.offset() < *start_offsets)
            {
                mqtt.metrics.drops.record(
                    Protocol::Mqtt,
                    DropReason::NoMember,
                    1,
                    &subscription.filter,
                );
                skipped.push(one.ack());
                continue;
            }
            let delivery = Arc::new(MqttDelivery::from_record(one.record(), name));
            let (done, consumed) = oneshot::channel();
            let permit = Arc::clone(&permits).try_acquire_owned();
            tokio::spawn(async move {
                hold_until_acked(one, consumed).await;
                drop(permit);
            });
            let qos = subscription.qos.min(delivery.qos).min(1);
            mailbox.push_shared_delivery(QueuedDelivery {
                delivery,
                qos,
                subscription_ids: subscription.number.into_iter().collect(),
                retain: false,
                is_duplicate: false,
                ack_handle: Some(AckHandle::Feeder(done)),
            });
        }
        // What the filter leaves out counts as consumed: all clients of the group have the same filter.
        for error in join_all(skipped).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "a message that matches no filter will be redelivered");
        }
    }
}

/// Keeps a message invisible until its client acknowledges it or leaves, then acknowledges or
/// releases it.
async fn hold_until_acked(mut message: Received, consumed: oneshot::Receiver<()>) {
    let result = match renew_until_settled(&mut message, consumed).await {
        Some(()) => message.ack().await,
        None => message.give_back().await,
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a message of a shared subscription will be redelivered");
    }
}

/// Reports that the client has received a message.
pub(crate) fn confirm_delivery(done: Option<AckHandle>) {
    match done {
        // The receiver may have been dropped.
        Some(AckHandle::Feeder(done)) => drop(done.send(())),
        Some(AckHandle::Session(mailbox, delivery)) => {
            mailbox.mark_acked(&delivery.queue, delivery.offset);
        }
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_subscriptions_get_valid_group_names() {
        assert_eq!(split_filter("$share/billing/a/+"), Some(("billing", "a/+")));
        assert_eq!(
            (split_filter("a/b"), plain_filter("a/b"), plain_filter("$share/x/a")),
            (None, "a/b", "a")
        );
        let billing = group_name("billing", "a");
        let other = group_name("billing", "b");
        assert!(billing.starts_with("MQTT-billing-") && billing != other, "{billing} {other}");
        for name in ["übung", "a b", &"x".repeat(200)] {
            let group = group_name(name, "a");
            ringmq_schema::names::check_group(&group).unwrap();
        }
    }
}
