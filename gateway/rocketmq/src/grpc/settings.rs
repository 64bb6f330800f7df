//! What clients say of themselves, and what the gateway says to them: settings, and questions how
//! transactions ended.

use super::message::{self, name};
use super::refusal::{Refusal, ok};
use super::service::Call;
use super::wire::telemetry_command::Command;
use super::wire::{
    ClientType, Code, CustomizedBackoff, ExponentialBackoff, HeartbeatRequest, HeartbeatResponse,
    Metric, NotifyClientTerminationRequest, NotifyClientTerminationResponse,
    RecoverOrphanedTransactionCommand, Resource, RetryPolicy, Settings, Subscription,
    TelemetryCommand, retry_policy::Strategy, settings::PubSub,
};
use crate::clients::{Line, Said};
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, poll_fn};
use prost_types::Duration as Time;
use ringmq::{ErrorKind, GroupSettings, Message, Record, RetryPauses};
use ringmq_schema::limits::{DELAY_LEVELS_MS, POP_RECORDS_MAX};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tonic::Streaming;

/// Most commands that wait until a client takes them. Brokers ask again for a transaction whose
/// question got no place.
const COMMANDS_MAX: usize = 1_024;
/// Settings are sent once more after this time: the client for Node.js forgets those that come
/// before it knows its last topic, and would wait for 5 minutes.
const AGAIN: Duration = Duration::from_secs(1);
/// How long a push consumer's request for messages waits. The client for Java closes a consumer only
/// when its last one has ended.
const POLL: Duration = Duration::from_secs(5);
/// How often a producer tries to send a message.
const SENDS: i32 = 3;
/// The client types of push and simple consumers for lite topics.
const LITE_CONSUMERS: [i32; 2] = [5, 6];

/// What the gateway says to a client.
#[derive(Debug)]
pub(crate) struct Stream {
    out: mpsc::Sender<Result<TelemetryCommand, tonic::Status>>,
}

impl Stream {
    pub(crate) fn is_closed(&self) -> bool {
        self.out.is_closed()
    }

    fn say(&self, command: Command) {
        let command = TelemetryCommand { status: Some(ok()), command: Some(command) };
        if self.out.try_send(Ok(command)).is_err() {
            tracing::debug!("a client takes no commands");
        }
    }

    /// Asks how the transaction of a half message ended. The client ends it with a request.
    pub(crate) fn ask_for_transaction(&self, half: &Record) {
        let topic = Resource { name: half.topic().to_owned(), ..Resource::default() };
        let asked = RecoverOrphanedTransactionCommand {
            message: Some(message::write(half, topic)),
            transaction_id: half.stored_id().to_string(),
        };
        self.say(Command::RecoverOrphanedTransactionCommand(asked));
    }
}

/// Exchanges commands with a client until either side ends it.
pub(super) fn exchange(
    call: Call,
    lite_client: Arc<OnceLock<String>>,
    commands: Streaming<TelemetryCommand>,
) -> Result<BoxStream<'static, Result<TelemetryCommand, tonic::Status>>, tonic::Status> {
    call.client().map_err(|refusal| tonic::Status::invalid_argument(refusal.text))?;
    let (out, mut commands_out) = mpsc::channel(COMMANDS_MAX);
    // It ends when the client closes the stream or its connection.
    tokio::spawn(listen(call, lite_client, commands, Arc::new(Stream { out })));
    Ok(poll_fn(move |context| commands_out.poll_recv(context)).boxed())
}

async fn listen(
    call: Call,
    lite_client: Arc<OnceLock<String>>,
    mut commands: Streaming<TelemetryCommand>,
    stream: Arc<Stream>,
) {
    let line = Line::Grpc(Arc::clone(&stream));
    let mut again: Option<(Instant, Settings)> = None;
    loop {
        let at = again.as_ref().map_or_else(Instant::now, |(at, _)| *at);
        let command = tokio::select! {
            command = commands.message() => command,
            () = sleep_until(at), if again.is_some() => {
                if let Some((_, settings)) = again.take() {
                    stream.say(Command::Settings(settings));
                }
                continue;
            }
        };
        match command {
            Ok(Some(TelemetryCommand { command: Some(Command::Settings(settings)), .. })) => {
                match heard(&call, &lite_client, &line, settings).await {
                    Ok(settings) => {
                        stream.say(Command::Settings(settings.clone()));
                        again = Some((Instant::now() + AGAIN, settings));
                    }
                    Err(Refusal { code, text }) => {
                        let status = match code {
                            Code::TooManyRequests => tonic::Status::resource_exhausted(text),
                            Code::Forbidden => tonic::Status::permission_denied(text),
                            Code::InternalServerError | Code::RequestTimeout => {
                                tonic::Status::unavailable(text)
                            }
                            _ => tonic::Status::invalid_argument(text),
                        };
                        // The client may take nothing any more.
                        let _ = stream.out.try_send(Err(status));
                        break;
                    }
                }
            }
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => break,
        }
    }
    call.rocketmq.clients.disconnected(&line);
}

/// Notes what a client does. Returns its settings with what the gateway decides.
async fn heard(
    call: &Call,
    lite_client: &OnceLock<String>,
    line: &Line,
    mut settings: Settings,
) -> Result<Settings, Refusal> {
    if settings.client_type.is_some_and(|number| LITE_CONSUMERS.contains(&number)) {
        let client = call.client()?;
        lite_client.get_or_init(|| client.to_owned());
        return Err(Refusal::lite_topics());
    }
    let (mut said, is_push) = (Said::default(), settings.client_type() == ClientType::PushConsumer);
    match &mut settings.pub_sub {
        None => {
            let text =
                "the settings say neither what the client publishes nor to what it subscribes";
            return Err(Refusal::new(Code::BadRequest, text));
        }
        Some(PubSub::Publishing(publishing)) => {
            for topic in &publishing.topics {
                said.producers.insert(name(Some(topic), Code::IllegalTopic)?);
            }
            publishing.max_body_size = Message::BODY_BYTES_MAX as i32;
            publishing.validate_message_type = true;
            settings.backoff_policy = Some(growing());
        }
        Some(PubSub::Subscription(subscription)) => {
            let group = name(subscription.group.as_ref(), Code::IllegalConsumerGroup)?;
            if !call.sender.may_consume(&group) {
                let text = format!(
                    "the user may not consume as group {group}: `ringmq acl create` allows it"
                );
                return Err(Refusal::new(Code::Forbidden, text));
            }
            let subscriptions = said.consumers.entry(group.clone()).or_default();
            for entry in &subscription.subscriptions {
                let topic = name(entry.topic.as_ref(), Code::IllegalTopic)?;
                let filter = super::receive::filter(entry.expression.as_ref());
                subscriptions.insert(topic, (filter, 0));
            }
            if is_push {
                complete(subscription);
                settings.backoff_policy = Some(pauses(call, &group).await?);
            }
        }
    }
    settings.metric = Some(Metric::default());
    let from = (&*call.language, format!("grpc {}", call.version));
    let heard = call.rocketmq.clients.heard((call.client()?, &call.sender), line, said, from);
    heard.map_err(|error| Refusal::new(Code::TooManyRequests, error))?;
    if is_push && let Some(policy) = &settings.backoff_policy {
        call.rocketmq.held.set_attempts_max(call.client()?, policy.max_attempts as u32);
    }
    Ok(settings)
}

fn complete(subscription: &mut Subscription) {
    // Brokers keep the order: they hand out a message only when the one before it is done. A client in FIFO
    // mode works through each response sequentially, so a failing message would stop unrelated ones.
    subscription.fifo = Some(false);
    subscription.receive_batch_size = Some(POP_RECORDS_MAX as i32);
    subscription.long_polling_timeout = Some(time(POLL));
}

/// Pauses of a producer. Clients take no others than growing ones.
fn growing() -> RetryPolicy {
    let (initial, max) = (time(Duration::from_millis(10)), time(Duration::from_secs(1)));
    let growing = ExponentialBackoff { initial: Some(initial), max: Some(max), multiplier: 2.0 };
    RetryPolicy { max_attempts: SENDS, strategy: Some(Strategy::ExponentialBackoff(growing)) }
}

/// Pauses after which a group gets a message again.
async fn pauses(call: &Call, group: &str) -> Result<RetryPolicy, Refusal> {
    let settings = match call.agent().admin.describe_group(group).await {
        Ok(group) => group.settings,
        Err(error) if error.kind() == ErrorKind::NotFound => GroupSettings::default(),
        Err(error) => return Err(error.into()),
    };
    let strategy = match settings.retry {
        RetryPauses::Growing { first, factor_percent, longest } => {
            Strategy::ExponentialBackoff(ExponentialBackoff {
                initial: Some(time(first)),
                max: Some(time(longest)),
                multiplier: factor_percent as f32 / 100.0,
            })
        }
        RetryPauses::List(pauses) => Strategy::CustomizedBackoff(CustomizedBackoff {
            next: pauses.into_iter().map(time).collect(),
        }),
        _ => Strategy::CustomizedBackoff(CustomizedBackoff {
            // As the retries of RingMQ's own consumers.
            next: DELAY_LEVELS_MS[2..].iter().map(|ms| time(Duration::from_millis(*ms))).collect(),
        }),
    };
    Ok(RetryPolicy { max_attempts: settings.max_attempts.into(), strategy: Some(strategy) })
}

fn time(time: Duration) -> Time {
    Time { seconds: time.as_secs() as i64, nanos: time.subsec_nanos() as i32 }
}

pub(super) async fn heartbeat(
    call: &Call,
    _request: HeartbeatRequest,
) -> Result<HeartbeatResponse, Refusal> {
    // A client that is not known yet sends its settings soon.
    call.rocketmq.clients.touch((call.client()?, &call.sender));
    call.rocketmq.held.touch(call.client()?);
    Ok(HeartbeatResponse { status: Some(ok()) })
}

pub(super) async fn leave(
    call: &Call,
    _request: NotifyClientTerminationRequest,
) -> Result<NotifyClientTerminationResponse, Refusal> {
    let (client, rocketmq) = (call.client()?, &call.rocketmq);
    for group in rocketmq.clients.gone((client, &call.sender)) {
        if !rocketmq.clients.has_group(&group) {
            rocketmq.receivers.close_group(&group);
        }
    }
    rocketmq.held.give_back(rocketmq, client);
    Ok(NotifyClientTerminationResponse { status: Some(ok()) })
}
