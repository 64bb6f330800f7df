//! Shared subscriptions, `$share/NAME/FILTER`: each message goes to one of the clients. Each of them is a
//! group that pops, so the clients may be at different gateways.
//!
//! Invariants:
//! - a message is consumed when its client has acknowledged it, or when it was sent with quality of
//!   service 0;
//! - it stays with its client for as long as that is connected. Then others get it;
//! - it never becomes a dead letter: that its client left says nothing about the message;
//! - a group with QoS 0 skips only what was published before a moment without any member.

use super::Mqtt;
use super::mailbox::{Mailbox, Waiting};
use super::messages::Delivery;
use super::names;
use super::packet::{Reason, Refusal, Wanted};
use super::rules::Rules;
use futures_util::future::join_all;
use ring::digest::{SHA256, digest};
use ringmq::{
    ConnectedClient, ConsumeFrom, Error, ErrorKind, Filter, GroupSpec, Queue, Received,
    SimpleConsumer,
};
use ringmq_gateway_base::NAME;
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::invisible::{INVISIBLE, until_settled};
use ringmq_gateway_base::users::Identity;
use ringmq_schema::error::Status;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::AbortHandle;

/// Begins the filters of shared subscriptions.
const PREFIX: &str = "$share/";
/// Longest wait for messages.
const POLL: Duration = Duration::from_secs(30);
/// Pause after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a session waits for a subscription to continue, and the pause between attempts.
const RESUMING: Duration = Duration::from_secs(3);
/// How long a consumer may take to give back what no client got.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);
/// A client that takes no message for this long leaves those to others that were received in advance.
const BUSY: Duration = Duration::from_millis(100);
/// Most messages of a subscription that are with one client.
const HELD_MAX: usize = 32;
/// The note of a group that keeps nothing for its next member.
const NO_BACKLOG: &str = "MQTT shared subscription with QoS 0: new members skip its backlog";

/// The first offset of each queue that a member gets.
type Begin = HashMap<Queue, u64>;

/// Who waits until a client has a message. If this is dropped, somebody gets the message again.
#[derive(Debug)]
pub(crate) enum Done {
    /// The group of a shared subscription.
    Shared(oneshot::Sender<()>),
    /// The client's own session, which may outlive the connection.
    Owed(Arc<Mailbox>, Arc<Delivery>),
}

/// The name and the filter of a shared subscription. `None`: it is not shared.
pub(crate) fn parts(filter: &str) -> Option<(&str, &str)> {
    filter.strip_prefix(PREFIX).map(|rest| rest.split_once('/').unwrap_or((rest, "")))
}

/// The filter without the name of a shared subscription.
pub(crate) fn plain(filter: &str) -> &str {
    parts(filter).map_or(filter, |(_, plain)| plain)
}

/// The group of a shared subscription.
pub(crate) fn group(name: &str, filter: &str) -> String {
    let hash = |text: &str| {
        let digest = digest(&SHA256, text.as_bytes());
        digest.as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    let whole = format!("MQTT-{name}-{}", hash(filter));
    // Groups allow fewer characters, and fewer of them.
    match ringmq_schema::names::check_group(&whole) {
        Ok(()) => whole,
        Err(_) => format!("MQTT-{}-{}", hash(name), hash(filter)),
    }
}

/// What brokers select for the group: they know only whole tags.
pub(crate) fn selected(rules: &Rules, filter: &str) -> Filter {
    let place = rules.place(filter).filter(|_| names::is_exact(filter));
    place.and_then(|place| place.tag).map_or_else(Filter::all, Filter::tag)
}

/// The groups that have members at this gateway. Brokers list a member for a moment after it has left.
#[derive(Default)]
pub(crate) struct Members(Mutex<HashMap<String, Weak<()>>>);

impl Members {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Weak<()>>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    fn has(&self, group: &str) -> bool {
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

/// Takes messages from the group for as long as it exists.
#[derive(Debug)]
pub(crate) struct Feeder {
    task: AbortHandle,
    _membership: Option<Arc<()>>,
}

impl Feeder {
    pub(crate) fn new(task: AbortHandle) -> Feeder {
        Feeder { task, _membership: None }
    }
}

impl Drop for Feeder {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Closes a consumer when its client has left: messages that nobody got go to others at once.
struct Closing(SimpleConsumer);

impl Drop for Closing {
    fn drop(&mut self) {
        // Without a runtime, the process ends.
        let Ok(runtime) = Handle::try_current() else { return };
        let consumer = self.0.clone();
        runtime.spawn(async move {
            if let Err(error) = consumer.close(CLOSE_LIMIT).await {
                tracing::debug!(%error, "messages will be redelivered after their invisible time");
            }
        });
    }
}

/// Begins to take messages for a client.
pub(crate) async fn subscribe(
    mqtt: &Arc<Mqtt>,
    identity: &Identity,
    mailbox: &Arc<Mailbox>,
    wanted: &Wanted,
) -> Result<Feeder, Refusal> {
    let refused = |error: Error| Refusal::new(Reason::Unspecified, error.to_string());
    let (name, filter) = parts(&wanted.filter).unwrap_or_default();
    let group = group(name, filter);
    let rules = &mqtt.rules;
    create(mqtt, identity, &group, wanted.qos).await?;
    let begin = join(mqtt, &group, &rules.topics(filter), wanted.qos).await.map_err(refused)?;
    let selected = selected(rules, filter);
    let mut consumer = mqtt.client.simple_consumer(&*group).invisible_for(INVISIBLE);
    for topic in rules.topics(filter) {
        // Creates the topic if the brokers want that.
        match mqtt.own.ordered(NAME, &mqtt.config).topic(&*topic).build().await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(refused(error)),
            Ok(_) => consumer = consumer.subscribe(&*topic, selected.clone()),
        }
    }
    let consumer = Closing(consumer.from(ConsumeFrom::Last).build().await.map_err(refused)?);
    let _membership = Some(mqtt.members.add(group));
    let (mqtt, mailbox) = (Arc::downgrade(mqtt), Arc::downgrade(mailbox));
    let task = tokio::spawn(feed(mqtt, mailbox, consumer, wanted.clone(), begin)).abort_handle();
    Ok(Feeder { task, _membership })
}

/// Continues the subscription of a session. The session goes on without it while its brokers are offline, or
/// its user may have no further group.
pub(crate) async fn resume(
    mqtt: &Arc<Mqtt>,
    identity: Identity,
    mailbox: &Arc<Mailbox>,
    wanted: Wanted,
) -> Feeder {
    let (mqtt, mailbox, (tell, told)) =
        (Arc::clone(mqtt), Arc::clone(mailbox), oneshot::channel::<()>());
    let task = tokio::spawn(async move {
        let _feeder = loop {
            match subscribe(&mqtt, &identity, &mailbox, &wanted).await {
                Ok(feeder) => break feeder,
                Err(refusal) => {
                    tracing::info!(client = mailbox.client(), %refusal, "a shared subscription waits");
                }
            }
            tokio::time::sleep(RESUMING).await;
        };
        drop((mqtt, identity, mailbox, tell));
        std::future::pending::<()>().await;
    });
    let feeder = Feeder::new(task.abort_handle());
    let _ = tokio::time::timeout(RESUMING, told).await;
    feeder
}

/// The group for a member with this QoS.
fn spec(group: &str, qos: u8) -> GroupSpec {
    let spec = GroupSpec::new(group).max_attempts(u16::MAX);
    if qos == 0 { spec.note(NO_BACKLOG) } else { spec }
}

/// Creates the group if it is new. The user does that, so that brokers apply its limit on groups.
async fn create(mqtt: &Mqtt, identity: &Identity, group: &str, qos: u8) -> Result<(), Refusal> {
    let mut created = identity.agent.admin.create_group(spec(group, qos)).await;
    // Brokers of 0.2.0 deny it. They have no limits, and the gateway has checked the ACLs.
    if created.as_ref().is_err_and(|error| error.status() == Some(Status::Denied)) {
        created = mqtt.admin.create_group(spec(group, qos)).await;
    }
    match created {
        Err(error) if error.status() == Some(Status::TooMany) => {
            Err(Refusal::new(Reason::QuotaExceeded, error.to_string()))
        }
        Err(error) if error.kind() != ErrorKind::Exists => {
            Err(Refusal::new(Reason::Unspecified, error.to_string()))
        }
        _ => Ok(()),
    }
}

/// Returns the offsets before which a new member gets nothing.
async fn join(mqtt: &Mqtt, group: &str, topics: &[Arc<str>], qos: u8) -> ringmq::Result<Begin> {
    // Before the note and the members are read: a member that joins afterwards is owed only later messages.
    let ends = join_all(topics.iter().map(|topic| mqtt.admin.topic_stats(topic))).await;
    let settings = mqtt.admin.group_settings(group).await?;
    if settings.get(group).is_none_or(|settings| settings.note != NO_BACKLOG) {
        return Ok(Begin::new());
    }
    if qos > 0 {
        mqtt.admin.update_group(GroupSpec::new(group).note("")).await?;
    }
    if may_have_members(mqtt, group).await {
        return Ok(Begin::new());
    }
    Ok(ends.into_iter().flatten().flatten().map(|of| (of.queue, of.max_offset)).collect())
}

async fn may_have_members(mqtt: &Mqtt, group: &str) -> bool {
    if mqtt.members.has(group) {
        return true;
    }
    let Ok(clients) = mqtt.admin.clients().await else { return true };
    let is_other =
        |it: &&ConnectedClient| it.through.is_none() && it.id.as_deref() != Some(mqtt.client.id());
    clients.iter().filter(is_other).any(|client| client.belongs_to(group))
}

async fn feed(
    mqtt: Weak<Mqtt>,
    mailbox: Weak<Mailbox>,
    consumer: Closing,
    wanted: Wanted,
    begin: Begin,
) {
    let takes = mailbox.upgrade().map_or(1, |mailbox| mailbox.room.unacknowledged);
    let room = Arc::new(Semaphore::new(takes.clamp(1, HELD_MAX)));
    loop {
        if tokio::time::timeout(BUSY, room.acquire()).await.is_err() {
            consumer.0.rest().await;
            // The semaphore is never closed.
            drop(room.acquire().await);
        }
        let received = match consumer.0.receive(room.available_permits(), POLL).await {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "messages of a shared subscription cannot be received");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let (Some(mqtt), Some(mailbox)) = (mqtt.upgrade(), mailbox.upgrade()) else { return };
        let mut unwanted = Vec::new();
        for one in received {
            let name = mqtt.name(one.record());
            let Some(name) = name.filter(|name| names::matches(plain(&wanted.filter), name)) else {
                unwanted.push(one.ack());
                continue;
            };
            if begin.get(one.queue()).is_some_and(|begin| one.offset() < *begin) {
                mqtt.figures.drops.record(Protocol::Mqtt, DropReason::NoMember, 1, &wanted.filter);
                unwanted.push(one.ack());
                continue;
            }
            let delivery = Arc::new(Delivery::read(one.record(), name));
            let (done, consumed) = oneshot::channel();
            let place = Arc::clone(&room).try_acquire_owned();
            tokio::spawn(async move {
                keep(one, consumed).await;
                drop(place);
            });
            let qos = wanted.qos.min(delivery.qos).min(1);
            let numbers = wanted.number.into_iter().collect();
            let done = Some(Done::Shared(done));
            mailbox.push(Waiting { delivery, qos, numbers, retain: false, is_repeat: false, done });
        }
        // What the filter leaves out counts as consumed: all clients of the group have the same filter.
        for error in join_all(unwanted).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "a message that matches no filter will be redelivered");
        }
    }
}

/// Keeps a message with its client, until that has it or leaves.
async fn keep(mut message: Received, consumed: oneshot::Receiver<()>) {
    let done = match until_settled(&mut message, consumed).await {
        Some(()) => message.ack().await,
        None => message.give_back().await,
    };
    if let Err(error) = done {
        tracing::debug!(%error, "a message of a shared subscription will be redelivered");
    }
}

/// A client has a message.
pub(crate) fn finish(done: Option<Done>) {
    match done {
        // Whoever waits may have given up.
        Some(Done::Shared(done)) => drop(done.send(())),
        Some(Done::Owed(mailbox, delivery)) => {
            mailbox.acknowledged(&delivery.queue, delivery.offset);
        }
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_has_a_name_that_groups_allow() {
        assert_eq!(parts("$share/billing/a/+"), Some(("billing", "a/+")));
        assert_eq!((parts("a/b"), plain("a/b"), plain("$share/x/a")), (None, "a/b", "a"));
        let (billing, other) = (group("billing", "a"), group("billing", "b"));
        assert!(billing.starts_with("MQTT-billing-") && billing != other, "{billing} {other}");
        for name in ["übung", "a b", &"x".repeat(200)] {
            let group = group(name, "a");
            ringmq_schema::names::check_group(&group).unwrap();
        }
    }
}
