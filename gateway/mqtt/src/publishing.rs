//! Stores what clients publish.
//!
//! Invariant: a persistent session gets no error code for a message whose outcome is unknown. Its connection
//! ends instead, its later messages are not sent, and the client sends all of them again.

use super::MqttGateway;
use super::messages;
use super::packet::{MqttRejection, PublishPacket, ReasonCode, RejectionPermanence};
use super::permissions;
use super::retained_writes::RetainedWrite;
use super::session_writer::SessionWriter;
use futures_util::future::{BoxFuture, FutureExt, OptionFuture, Shared, TryFutureExt, ready};
use futures_util::stream::{self, StreamExt};
use ringmq::gateway::Fence;
use ringmq::{ErrorKind, Message, MessageId, Producer};
use ringmq_gateway_base::MqttOrder;
use ringmq_gateway_base::compacted::WriteFuture;
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_base::users::AuthenticatedClient;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Backoff before a failed lookup or will is retried.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum number of lookups in flight for a retransmitted message. Each reconnect adds about six
/// candidates.
const LOOKUPS_MAX: usize = 32;

/// Resolves when a message is stored.
pub(crate) type StoreFuture = BoxFuture<'static, Result<(), MqttRejection>>;

/// Resolves when the producer has all earlier messages of a connection. They may wait for their
/// retained copies.
#[derive(Clone, Default)]
pub(crate) struct PublishOrderBarrier(Option<Shared<oneshot::Receiver<()>>>);

impl PublishOrderBarrier {
    pub(crate) async fn wait(self) {
        OptionFuture::from(self.0).await;
    }

    fn is_ready(&self) -> bool {
        self.clone().wait().now_or_never().is_some()
    }
}

/// Maps a send error to an MQTT reason code.
fn to_rejection(error: ringmq::Error) -> MqttRejection {
    let reason = match error.kind() {
        ErrorKind::Denied => ReasonCode::NotAuthorized,
        ErrorKind::Invalid => ReasonCode::BadFormat,
        ErrorKind::NotFound => ReasonCode::BadName,
        _ if error.is_retryable() => ReasonCode::QuotaExceeded,
        _ => ReasonCode::Unspecified,
    };
    MqttRejection::from_error(reason, &error)
}

/// An error that ends the connection of a client, so that it sends its unacknowledged messages
/// again.
fn unknown_outcome(cause: impl Display) -> MqttRejection {
    MqttRejection::new(ReasonCode::Busy, format!("reconnect and send the message again: {cause}"))
}

/// Maps the result of a send to what the client is told, and reports a failure to the fence.
fn publish_result(
    fence: Option<&Fence>,
    qos: u8,
    sent: ringmq::Result<()>,
) -> Result<(), MqttRejection> {
    let Some(fence) = fence else { return sent.map_err(to_rejection) };
    match &sent {
        // After an error code, its packet id would name two stored messages.
        Err(error) if error.kind() == ErrorKind::StoredWeaker && qos > 1 => fence.revoke(),
        Err(error) => fence.fail(error),
        Ok(()) => {}
    }
    match sent {
        sent if !fence.is_revoked() => sent.map_err(to_rejection),
        Err(error) => Err(unknown_outcome(error)),
        Ok(()) => Err(unknown_outcome("another one has failed, or the session was taken over")),
    }
}

/// The message for the cluster, and the index of its topic mapping.
fn map_publish(
    mqtt: &MqttGateway,
    user: &str,
    client: &str,
    publish: PublishPacket,
) -> Result<(Message, usize), MqttRejection> {
    let name = publish.mqtt_topic.clone();
    let target = mqtt.mappings.resolve(&name).ok_or_else(|| {
        let text = format!("no mapping from MQTT topic {name} to a topic: see mqtt_topics");
        MqttRejection::permanent(ReasonCode::BadName, text)
    })?;
    let message = messages::to_message(publish, &target, client, now_ms())?;
    let message = match mqtt.config.mqtt_order {
        MqttOrder::Topic => message,
        MqttOrder::Publisher => ringmq::gateway::placed_by(message, format!("{user}/{client}")),
    };
    Ok((message, target.mapping_index))
}

/// Passes a message to the producer, and retains it if it has the retain flag. Barriers keep
/// messages in order; this returns the one for the next message.
///
/// This future is allocated and copied for each message, so it boxes the steps that most do not need.
pub(crate) async fn submit_publish(
    mqtt: &MqttGateway,
    identity: &AuthenticatedClient,
    client: &str,
    writer: Option<Arc<SessionWriter>>,
    barrier: PublishOrderBarrier,
    publish: PublishPacket,
) -> Result<(StoreFuture, PublishOrderBarrier), MqttRejection> {
    if !identity.user.is_empty() {
        permissions::check_publish(mqtt, identity, client, &publish.mqtt_topic).await?;
    }
    let qos = publish.qos;
    let is_duplicate = publish.is_duplicate;
    let fence = writer.as_ref().filter(|_| qos > 0).map(|writer| writer.producer_fence());
    if let Some(writer) = writer.as_ref().filter(|_| publish.retain && qos < 2) {
        // After a freeze, this may be older than what the client has retained through another gateway.
        writer
            .ensure_lease(mqtt)
            .boxed()
            .await
            .map_err(|rejection| unknown_outcome(rejection.text))?;
    }
    let qos2 = writer.zip(publish.packet_id.filter(|_| qos > 1));
    let copy =
        (publish.retain && !mqtt.config.mqtt_forget_retained).then(|| Box::new(publish.clone()));
    let (mut message, mapping) = map_publish(mqtt, &identity.user, client, publish)?;
    let producer = identity
        .user_client
        .producer_for_mqtt_mapping(mapping, mqtt.mappings.count(), &mqtt.config)
        .await
        .map_err(to_rejection)?;
    if let Some((writer, id)) = &qos2 {
        if is_duplicate
            && is_qos2_retransmit_stored(mqtt, producer, writer, &message, *id).boxed().await?
        {
            return Ok((ready(Ok(())).boxed(), barrier));
        }
        // This gateway may have been frozen for longer than brokers remember a fence.
        writer
            .ensure_lease(mqtt)
            .boxed()
            .await
            .map_err(|rejection| unknown_outcome(rejection.text))?;
        message = message.id(writer.qos2_message_id(*id, is_duplicate).to_string());
    }
    if let Some(fence) = &fence {
        message = ringmq::gateway::fenced(message, fence);
    }
    let outcome = move |sent| publish_result(fence.as_deref(), qos, sent);
    if copy.is_none() && barrier.is_ready() {
        let storing = match producer.enqueue(message).await {
            Ok(delivery) => delivery.map_ok(drop).map(outcome).boxed(),
            Err(error) => ready(outcome(Err(error))).boxed(),
        };
        return Ok((storing, PublishOrderBarrier::default()));
    }
    let retaining = match copy {
        // An undo needs this gateway to survive, so what is sure to be rejected is never retained.
        Some(copy) => match ringmq::gateway::check_send(producer, &message).await {
            Ok(()) => {
                Ok(Some(RetainedWrite::begin(mqtt, &identity.user, client, *copy).boxed().await?))
            }
            Err(error) => Err(error),
        },
        None => Ok(None),
    };
    let (passed, next) = oneshot::channel();
    let storing = send_in_order(producer.clone(), message, retaining, barrier, passed, outcome);
    Ok((storing.boxed(), PublishOrderBarrier(Some(next.shared()))))
}

/// Sends a message after its retained copy and after earlier messages. Dropping `passed` opens the
/// next message's barrier.
async fn send_in_order(
    producer: Producer,
    message: Message,
    retaining: ringmq::Result<Option<(RetainedWrite, ringmq::Result<WriteFuture>)>>,
    barrier: PublishOrderBarrier,
    passed: oneshot::Sender<()>,
    outcome: impl FnOnce(ringmq::Result<()>) -> Result<(), MqttRejection>,
) -> Result<(), MqttRejection> {
    barrier.wait().await;
    let mut retained = None;
    let sending = async {
        if let Some((write, writing)) = retaining? {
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
    let is_in_doubt =
        may_be_stored || outcome.as_ref().is_err_and(|it| it.reason == ReasonCode::Busy);
    if let Some((write, reading)) = retained.filter(|_| !is_in_doubt) {
        // Waits until this copy counts toward the limit that the client's next message is checked
        // against.
        let position = reading.await;
        if outcome.is_err() {
            write.undo_rejected_publish(position).boxed().await;
        }
    }
    outcome
}

/// Publishes the will of a client. Nobody else sends it again, so this waits out an outage while `is_due`.
pub(crate) async fn publish_will(
    mqtt: &MqttGateway,
    identity: &AuthenticatedClient,
    client: &str,
    will: PublishPacket,
    is_due: &(dyn Fn() -> bool + Sync),
) {
    let published = loop {
        let submitted = submit_publish(
            mqtt,
            identity,
            client,
            None,
            PublishOrderBarrier::default(),
            will.clone(),
        );
        match async { submitted.await?.0.await }.await {
            Err(rejection)
                if rejection.permanence == RejectionPermanence::Temporary && is_due() =>
            {
                tracing::warn!(client, refusal = %rejection, "the will of an MQTT client waits");
            }
            published => break published,
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
        if !is_due() {
            return;
        }
    };
    let metrics = &mqtt.metrics;
    let count = if published.is_ok() { &metrics.mqtt_in } else { &metrics.mqtt_rejected };
    count.fetch_add(1, Relaxed);
    if let Err(rejection) = published {
        metrics.drops.record(Protocol::Mqtt, DropReason::Rejected, 1, &client);
        let fate = if mqtt.is_stopping() { "is left to the next gateway" } else { "is lost" };
        tracing::warn!(client, refusal = %rejection, "the will of an MQTT client {fate}");
    }
}

/// Whether a retransmitted QoS 2 message was stored on an earlier connection. Waits while the
/// broker that may have it is offline.
async fn is_qos2_retransmit_stored(
    mqtt: &MqttGateway,
    producer: &Producer,
    writer: &SessionWriter,
    sent: &Message,
    packet_id: u16,
) -> Result<bool, MqttRejection> {
    let fence = writer.producer_fence();
    let raised =
        publish_result(Some(&fence), 2, ringmq::gateway::raise(producer, &fence, sent).await);
    if fence.is_revoked() {
        raised.clone()?;
    }
    let started = Instant::now();
    let has_topic = raised.is_ok();
    let look_up = |(number, message): (u64, MessageId)| async move {
        // Name servers that have just started may not know the topic.
        let is_missing = |error: &ringmq::Error| {
            error.kind() == ErrorKind::NotFound
                && (!has_topic || error.target() == message.to_string())
        };
        loop {
            match mqtt.admin.message(Some(sent.topic()), message).await {
                // A message that was rejected may be stored, and its packet id be used again.
                Ok(found) => return Ok((number, found.body() == sent.body())),
                Err(error) if is_missing(&error) => return Ok((number, false)),
                // The topic is write-only, and no later connection would learn more.
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    return Err(to_rejection(error));
                }
                Err(error) if started.elapsed() > mqtt.config.mqtt_send_timeout => {
                    return Err(unknown_outcome(error));
                }
                Err(_) => tokio::time::sleep(RETRY_BACKOFF).await,
            }
        }
    };
    let mut looked_up =
        stream::iter(writer.candidate_message_ids(packet_id)).map(look_up).buffered(LOOKUPS_MAX);
    while let Some(found) = looked_up.next().await {
        let (number, is_found) = found?;
        if is_found {
            writer.record_lookup_hit(packet_id, number);
            return Ok(true);
        }
        // Without the fence, an earlier connection may still store it.
        if has_topic {
            writer.record_lookup_miss(packet_id, number);
        }
    }
    raised.map(|()| false)
}
