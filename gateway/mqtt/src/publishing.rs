//! Stores what clients publish.
//!
//! Invariant: a persistent session gets no error code for a message whose outcome is unknown. Its connection
//! ends instead, its later messages are not sent, and the client sends all of them again.

use super::Mqtt;
use super::keeper::Keeper;
use super::messages;
use super::packet::{Permanence, Publish, Reason, Refusal};
use super::permissions;
use super::retaining::RetainedWrite;
use futures_util::future::{BoxFuture, FutureExt, OptionFuture, Shared, TryFutureExt, ready};
use futures_util::stream::{self, StreamExt};
use ringmq::gateway::Fence;
use ringmq::{ErrorKind, Message, MessageId, Producer};
use ringmq_gateway_base::MqttOrder;
use ringmq_gateway_base::compacted::Writing;
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_base::users::Identity;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Pause before a broker is asked again for a message.
const PAUSE: Duration = Duration::from_secs(1);
/// Look-ups in flight for a message that is sent again. Each reconnect adds about six.
const LOOK_UPS_MAX: usize = 32;

/// Ends when a message is stored.
pub(crate) type Storing = BoxFuture<'static, Result<(), Refusal>>;

/// Ends when the producer has all earlier messages of a connection. They may wait for their retained copies.
#[derive(Clone, Default)]
pub(crate) struct Turn(Option<Shared<oneshot::Receiver<()>>>);

impl Turn {
    pub(crate) async fn come(self) {
        OptionFuture::from(self.0).await;
    }

    fn has_come(&self) -> bool {
        self.clone().come().now_or_never().is_some()
    }
}

/// Why the cluster does not store a message.
fn refused(error: ringmq::Error) -> Refusal {
    let reason = match error.kind() {
        ErrorKind::Denied => Reason::NotAuthorized,
        ErrorKind::Invalid => Reason::BadFormat,
        ErrorKind::NotFound => Reason::BadName,
        _ if error.is_retryable() => Reason::QuotaExceeded,
        _ => Reason::Unspecified,
    };
    Refusal::of(reason, &error)
}

/// Ends the connection of a client, so that it sends its unacknowledged messages again.
fn undecided(cause: impl Display) -> Refusal {
    Refusal::new(Reason::Busy, format!("reconnect and send the message again: {cause}"))
}

/// What a client hears of a message with this QoS.
fn outcome(fence: Option<&Fence>, qos: u8, sent: ringmq::Result<()>) -> Result<(), Refusal> {
    let Some(fence) = fence else { return sent.map_err(refused) };
    match &sent {
        // After an error code, its packet id would name two stored messages.
        Err(error) if error.kind() == ErrorKind::StoredWeaker && qos > 1 => fence.revoke(),
        Err(error) => fence.fail(error),
        Ok(()) => {}
    }
    match sent {
        sent if !fence.is_revoked() => sent.map_err(refused),
        Err(error) => Err(undecided(error)),
        Ok(()) => Err(undecided("another one has failed, or the session was taken over")),
    }
}

/// The message for the cluster, and the index of its rule.
fn message(
    mqtt: &Mqtt,
    user: &str,
    client: &str,
    publish: Publish,
) -> Result<(Message, usize), Refusal> {
    let name = publish.name.clone();
    let place = mqtt.rules.place(&name).ok_or_else(|| {
        let text = format!("no mapping from MQTT topic {name} to a topic: see mqtt_topics");
        Refusal::permanent(Reason::BadName, text)
    })?;
    let message = messages::stored(publish, &place, client, now_ms())?;
    let message = match mqtt.config.mqtt_order {
        MqttOrder::Topic => message,
        MqttOrder::Publisher => ringmq::gateway::placed_by(message, format!("{user}/{client}")),
    };
    Ok((message, place.rule))
}

/// Gives a message to the producer, and keeps it if its publisher wants that. Messages are stored
/// in the order of their turns. Returns the next one.
///
/// This future is allocated and copied for each message, so it boxes the steps that most do not need.
pub(crate) async fn take(
    mqtt: &Mqtt,
    identity: &Identity,
    client: &str,
    (keeper, turn): (Option<Arc<Keeper>>, Turn),
    publish: Publish,
) -> Result<(Storing, Turn), Refusal> {
    if !identity.user.is_empty() {
        permissions::check_name(mqtt, (identity, client), &publish.name).await?;
    }
    let (qos, is_repeat) = (publish.qos, publish.is_repeat);
    let fence = keeper.as_ref().filter(|_| qos > 0).map(|keeper| keeper.fence());
    if let Some(keeper) = keeper.as_ref().filter(|_| publish.retain && qos < 2) {
        // After a freeze, this may be older than what the client has retained through another gateway.
        keeper.confirm(mqtt).boxed().await.map_err(|refusal| undecided(refusal.text))?;
    }
    let once = keeper.zip(publish.id.filter(|_| qos > 1));
    let copy =
        (publish.retain && !mqtt.config.mqtt_forget_retained).then(|| Box::new(publish.clone()));
    let (mut message, rule) = message(mqtt, &identity.user, client, publish)?;
    let producer = identity
        .agent
        .for_mapping(rule, mqtt.rules.count(), &mqtt.config)
        .await
        .map_err(refused)?;
    if let Some((keeper, id)) = &once {
        if is_repeat && is_stored(mqtt, producer, keeper, &message, *id).boxed().await? {
            return Ok((ready(Ok(())).boxed(), turn));
        }
        // This gateway may have been frozen for longer than brokers remember a fence.
        keeper.confirm(mqtt).boxed().await.map_err(|refusal| undecided(refusal.text))?;
        message = message.id(keeper.message_id(*id, is_repeat).to_string());
    }
    if let Some(fence) = &fence {
        message = ringmq::gateway::fenced(message, fence);
    }
    let outcome = move |sent| outcome(fence.as_deref(), qos, sent);
    if copy.is_none() && turn.has_come() {
        let storing = match producer.enqueue(message).await {
            Ok(delivery) => delivery.map_ok(drop).map(outcome).boxed(),
            Err(error) => ready(outcome(Err(error))).boxed(),
        };
        return Ok((storing, Turn::default()));
    }
    let retaining = match copy {
        Some(copy) => {
            Some(RetainedWrite::begin(mqtt, &identity.user, client, *copy).boxed().await?)
        }
        None => None,
    };
    let (passed, next) = oneshot::channel();
    let storing = send_in_turn(producer.clone(), message, retaining, turn, passed, outcome);
    Ok((storing.boxed(), Turn(Some(next.shared()))))
}

/// Sends a message after its retained copy and after earlier messages. Dropping `passed` begins the next turn.
async fn send_in_turn(
    producer: Producer,
    message: Message,
    retaining: Option<(RetainedWrite, ringmq::Result<Writing>)>,
    turn: Turn,
    passed: oneshot::Sender<()>,
    outcome: impl FnOnce(ringmq::Result<()>) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    turn.come().await;
    let mut retained = None;
    let sending = async {
        if let Some((write, writing)) = retaining {
            retained = Some((write, writing?.await?));
        }
        let delivery = producer.enqueue(message).await?;
        drop(passed);
        delivery.await.map(drop)
    };
    let sent: ringmq::Result<()> = sending.await;
    let may_be_stored = sent.as_ref().is_err_and(|error| {
        matches!(error.kind(), ErrorKind::Unknown | ErrorKind::StoredWeaker | ErrorKind::Closed)
    });
    let outcome = outcome(sent);
    let is_undecided = may_be_stored || outcome.as_ref().is_err_and(|it| it.reason == Reason::Busy);
    if let Some((write, reading)) = retained.filter(|_| !is_undecided) {
        // The next message of its client is checked against the limit with this one.
        let position = reading.await;
        if outcome.is_err() {
            write.undo(position).boxed().await;
        }
    }
    outcome
}

/// Publishes the will of a client. Nobody else sends it again, so this waits out an outage while `is_due`.
pub(crate) async fn will(
    mqtt: &Mqtt,
    identity: &Identity,
    client: &str,
    will: Publish,
    is_due: &(dyn Fn() -> bool + Sync),
) {
    let published = loop {
        let taken = take(mqtt, identity, client, Default::default(), will.clone());
        match async { taken.await?.0.await }.await {
            Err(refusal) if refusal.permanence == Permanence::Temporary && is_due() => {
                tracing::warn!(client, %refusal, "the will of an MQTT client waits");
            }
            published => break published,
        }
        tokio::time::sleep(PAUSE).await;
        if !is_due() {
            return;
        }
    };
    let figures = &mqtt.figures;
    let count = if published.is_ok() { &figures.mqtt_in } else { &figures.mqtt_refused };
    count.fetch_add(1, Relaxed);
    if let Err(refusal) = published {
        figures.drops.record(Protocol::Mqtt, DropReason::Rejected, 1, &client);
        let fate = if mqtt.is_stopping() { "is left to the next gateway" } else { "is lost" };
        tracing::warn!(client, %refusal, "the will of an MQTT client {fate}");
    }
}

/// Whether a message with quality of service 2, which its client sends again, was stored on an
/// earlier connection. Waits while the broker is away that may have it.
async fn is_stored(
    mqtt: &Mqtt,
    producer: &Producer,
    keeper: &Keeper,
    sent: &Message,
    id: u16,
) -> Result<bool, Refusal> {
    let fence = keeper.fence();
    let raised = outcome(Some(&fence), 2, ringmq::gateway::raise(producer, &fence, sent).await);
    if fence.is_revoked() {
        raised.clone()?;
    }
    let (begun, has_topic) = (Instant::now(), raised.is_ok());
    let look_up = |(number, message): (u64, MessageId)| async move {
        // Name servers that have just started may not know the topic.
        let is_missing = |error: &ringmq::Error| {
            error.kind() == ErrorKind::NotFound
                && (!has_topic || error.target() == message.to_string())
        };
        loop {
            match mqtt.admin.message(Some(sent.topic()), message).await {
                // A gateway of 0.2.0 may have refused a stored message, whose packet id is used again.
                Ok(found) => return Ok((number, found.body() == sent.body())),
                Err(error) if is_missing(&error) => return Ok((number, false)),
                // The topic is write-only, and no later connection would learn more.
                Err(error) if error.kind() == ErrorKind::Invalid => return Err(refused(error)),
                Err(error) if begun.elapsed() > mqtt.config.mqtt_send_timeout => {
                    return Err(undecided(error));
                }
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    };
    let mut looked_up = stream::iter(keeper.candidates(id)).map(look_up).buffered(LOOK_UPS_MAX);
    while let Some(found) = looked_up.next().await {
        let (number, is_found) = found?;
        if is_found {
            keeper.found(id, number);
            return Ok(true);
        }
        // Without the fence, an earlier connection may still store it.
        if has_topic {
            keeper.missed(id, number);
        }
    }
    raised.map(|()| false)
}
