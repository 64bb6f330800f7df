//! Stores what clients publish.

use super::Mqtt;
use super::keeper::Keeper;
use super::messages;
use super::packet::{Publish, Reason, Refusal};
use super::retained;
use crate::base::socket::now_ms;
use crate::base::users::Identity;
use crate::config::MqttOrder;
use futures_util::future::{BoxFuture, FutureExt, OptionFuture, Shared, ready};
use futures_util::stream::{self, StreamExt};
use ringmq::{ErrorKind, Message};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Pause before a broker is asked again for a message.
const PAUSE: Duration = Duration::from_secs(1);
/// Look-ups in flight for a message that is sent again. Each reconnect adds about six, and a client that
/// waits too long for them reconnects.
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
    Refusal::new(reason, error.to_string())
}

/// The message for the cluster.
fn message(mqtt: &Mqtt, user: &str, client: &str, publish: Publish) -> Result<Message, Refusal> {
    let name = publish.name.clone();
    let place = mqtt.rules.place(&name).ok_or_else(|| {
        let text = format!("no mapping from MQTT topic {name} to a topic: see mqtt_topics");
        Refusal::new(Reason::BadName, text)
    })?;
    let message = messages::stored(publish, &place, client, now_ms())?;
    Ok(match mqtt.config.mqtt_order {
        MqttOrder::Topic => message,
        MqttOrder::Publisher => ringmq::gateway::placed_by(message, format!("{user}/{client}")),
    })
}

/// Gives a message to the producer, and keeps it if its publisher wants that. Messages are stored
/// in the order of their turns. Returns the next one.
pub(crate) async fn take(
    mqtt: &Mqtt,
    identity: &Identity,
    client: &str,
    (keeper, turn): (Option<Arc<Keeper>>, Turn),
    publish: Publish,
) -> Result<(Storing, Turn), Refusal> {
    let once = keeper.zip(publish.id.filter(|_| publish.qos > 1));
    let is_repeat = publish.is_repeat;
    let keeping = retained::check(mqtt, identity, client, &publish).await?;
    let mut message = message(mqtt, &identity.user, client, publish)?;
    let mut was_stored = false;
    if let Some((keeper, id)) = &once {
        was_stored = is_repeat && is_stored(mqtt, keeper, &message, *id).await?;
        if !was_stored {
            // The client may have sent it again elsewhere, while this gateway was frozen.
            keeper.confirm(mqtt).await?;
            message = message.id(keeper.message_id(*id, is_repeat).to_string());
        }
    }
    if was_stored {
        return Ok((ready(Ok(())).boxed(), turn));
    }
    let producer = identity.agent.patient(&mqtt.config).await.map_err(refused)?;
    let kept = OptionFuture::from(keeping.map(retained::Keeping::begin))
        .await
        .transpose()
        .map_err(refused)?;
    if kept.is_none() && turn.clone().come().now_or_never().is_some() {
        let stored = producer.enqueue(message).await.map_err(refused)?;
        return Ok((
            stored.map(|stored| stored.map(drop).map_err(refused)).boxed(),
            Turn::default(),
        ));
    }
    let (producer, (passed, next)) = (producer.clone(), oneshot::channel());
    let storing = async move {
        turn.come().await;
        let reading = OptionFuture::from(kept).await.transpose()?;
        let stored = producer.enqueue(message).await?;
        drop(passed);
        drop(stored.await?);
        // The next message of its client is checked against the limit with this one.
        OptionFuture::from(reading).await;
        Ok(())
    };
    Ok((storing.map(|stored| stored.map_err(refused)).boxed(), Turn(Some(next.shared()))))
}

/// Publishes the will of a client.
pub(crate) async fn will(mqtt: &Mqtt, identity: &Identity, client: &str, will: Publish) {
    let published =
        async { take(mqtt, identity, client, Default::default(), will).await?.0.await }.await;
    let figures = &mqtt.figures;
    let count = if published.is_ok() { &figures.mqtt_in } else { &figures.mqtt_refused };
    count.fetch_add(1, Relaxed);
    if let Err(refusal) = published {
        tracing::warn!(client, %refusal, "the will of an MQTT client is lost");
    }
}

/// Whether a message with quality of service 2, which its client sends again, was stored on an
/// earlier connection. Waits while the broker is away that may have it.
async fn is_stored(mqtt: &Mqtt, keeper: &Keeper, sent: &Message, id: u16) -> Result<bool, Refusal> {
    let begun = Instant::now();
    let look_up = |(number, message)| async move {
        loop {
            match mqtt.admin.message(Some(sent.topic()), message).await {
                // A message that was refused after a timeout may be stored, and its packet id used again.
                Ok(found) => return Ok((found.body() == sent.body()).then_some(number)),
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                Err(error) if begun.elapsed() > mqtt.config.mqtt_send_timeout => {
                    return Err(refused(error));
                }
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    };
    let mut looked_up = stream::iter(keeper.candidates(id)).map(look_up).buffered(LOOK_UPS_MAX);
    while let Some(found) = looked_up.next().await {
        if let Some(number) = found? {
            keeper.found(id, number);
            return Ok(true);
        }
    }
    Ok(false)
}
