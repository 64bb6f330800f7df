//! The telemetry stream, which carries settings and transaction check-backs, and clients'
//! heartbeats and termination.

use super::error::{GrpcError, ok};
use super::message::{self, resource_name};
use super::service::GrpcCall;
use super::wire::telemetry_command::Command;
use super::wire::{
    ClientType, Code, CustomizedBackoff, ExponentialBackoff, HeartbeatRequest, HeartbeatResponse,
    Metric, NotifyClientTerminationRequest, NotifyClientTerminationResponse,
    RecoverOrphanedTransactionCommand, Resource, RetryPolicy, Settings, Subscription,
    TelemetryCommand, retry_policy::Strategy, settings::PubSub,
};
use crate::clients::{ClientChannel, ClientHeartbeat, ClientIdentity};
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

/// Maximum number of commands queued for a client. Brokers repeat a check-back that did not fit.
const COMMANDS_MAX: usize = 1_024;
/// Settings are sent once more after this time: the client for Node.js forgets those that come
/// before it knows its last topic, and would wait for 5 minutes.
const SETTINGS_RESEND_DELAY: Duration = Duration::from_secs(1);
/// How long a push consumer's request for messages waits. The client for Java closes a consumer only
/// when its last one has ended.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a producer tries to send a message.
const SEND_ATTEMPTS: i32 = 3;
/// The client types of push and simple consumers for lite topics.
const LITE_CONSUMERS: [i32; 2] = [5, 6];

/// The stream on which the gateway sends commands to a gRPC client.
#[derive(Debug)]
pub(crate) struct TelemetrySender {
    out: mpsc::Sender<Result<TelemetryCommand, tonic::Status>>,
}

impl TelemetrySender {
    pub(crate) fn is_closed(&self) -> bool {
        self.out.is_closed()
    }

    fn send_command(&self, command: Command) {
        let command = TelemetryCommand { status: Some(ok()), command: Some(command) };
        if self.out.try_send(Ok(command)).is_err() {
            tracing::debug!("a client takes no commands");
        }
    }

    /// Sends a check-back for a half message. The client commits or rolls back with a separate
    /// request.
    pub(crate) fn send_check_back(&self, half: &Record) {
        let topic = Resource { name: half.topic().to_owned(), ..Resource::default() };
        let command = RecoverOrphanedTransactionCommand {
            message: Some(message::to_proto(half, topic)),
            transaction_id: half.stored_id().to_string(),
        };
        self.send_command(Command::RecoverOrphanedTransactionCommand(command));
    }
}

/// Exchanges commands with a client until either side ends it.
pub(super) fn serve_telemetry_stream(
    call: GrpcCall,
    lite_client: Arc<OnceLock<String>>,
    commands: Streaming<TelemetryCommand>,
) -> Result<BoxStream<'static, Result<TelemetryCommand, tonic::Status>>, tonic::Status> {
    call.client_id().map_err(|error| tonic::Status::invalid_argument(error.text))?;
    let (out, mut commands_out) = mpsc::channel(COMMANDS_MAX);
    // The task ends when the client closes the stream or its connection.
    tokio::spawn(read_commands(call, lite_client, commands, Arc::new(TelemetrySender { out })));
    Ok(poll_fn(move |context| commands_out.poll_recv(context)).boxed())
}

async fn read_commands(
    call: GrpcCall,
    lite_client: Arc<OnceLock<String>>,
    mut commands: Streaming<TelemetryCommand>,
    stream: Arc<TelemetrySender>,
) {
    let channel = ClientChannel::Grpc(Arc::clone(&stream));
    let mut resend: Option<(Instant, Settings)> = None;
    loop {
        let at = resend.as_ref().map_or_else(Instant::now, |(at, _)| *at);
        let command = tokio::select! {
            command = commands.message() => command,
            () = sleep_until(at), if resend.is_some() => {
                if let Some((_, settings)) = resend.take() {
                    stream.send_command(Command::Settings(settings));
                }
                continue;
            }
        };
        match command {
            Ok(Some(TelemetryCommand { command: Some(Command::Settings(settings)), .. })) => {
                match handle_settings(&call, &lite_client, &channel, settings).await {
                    Ok(settings) => {
                        stream.send_command(Command::Settings(settings.clone()));
                        resend = Some((Instant::now() + SETTINGS_RESEND_DELAY, settings));
                    }
                    Err(GrpcError { code, text }) => {
                        let status = match code {
                            Code::TooManyRequests => tonic::Status::resource_exhausted(text),
                            Code::Forbidden => tonic::Status::permission_denied(text),
                            Code::InternalServerError | Code::RequestTimeout => {
                                tonic::Status::unavailable(text)
                            }
                            _ => tonic::Status::invalid_argument(text),
                        };
                        // The client may no longer be reading.
                        let _ = stream.out.try_send(Err(status));
                        break;
                    }
                }
            }
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => break,
        }
    }
    call.rocketmq.clients.remove_channel(&channel);
}

/// Registers a client's groups and subscriptions. Returns its settings, completed by the gateway.
async fn handle_settings(
    call: &GrpcCall,
    lite_client: &OnceLock<String>,
    channel: &ClientChannel,
    mut settings: Settings,
) -> Result<Settings, GrpcError> {
    if settings.client_type.is_some_and(|number| LITE_CONSUMERS.contains(&number)) {
        let client = call.client_id()?;
        lite_client.get_or_init(|| client.to_owned());
        return Err(GrpcError::lite_topics_unsupported());
    }
    let mut heartbeat = ClientHeartbeat::default();
    let is_push = settings.client_type() == ClientType::PushConsumer;
    match &mut settings.pub_sub {
        None => {
            let text =
                "the settings say neither what the client publishes nor to what it subscribes";
            return Err(GrpcError::new(Code::BadRequest, text));
        }
        Some(PubSub::Publishing(publishing)) => {
            for topic in &publishing.topics {
                heartbeat.producer_groups.insert(resource_name(Some(topic), Code::IllegalTopic)?);
            }
            publishing.max_body_size = Message::BODY_BYTES_MAX as i32;
            publishing.validate_message_type = true;
            settings.backoff_policy = Some(producer_retry_policy());
        }
        Some(PubSub::Subscription(subscription)) => {
            let group = resource_name(subscription.group.as_ref(), Code::IllegalConsumerGroup)?;
            if !call.sender.may_consume(&group) {
                let text = format!(
                    "the user may not consume as group {group}: `ringmq acl create` allows it"
                );
                return Err(GrpcError::new(Code::Forbidden, text));
            }
            let subscriptions = heartbeat.subscriptions_by_group.entry(group.clone()).or_default();
            for entry in &subscription.subscriptions {
                let topic = resource_name(entry.topic.as_ref(), Code::IllegalTopic)?;
                let filter = super::receive::filter(entry.expression.as_ref());
                subscriptions.insert(topic, (filter, 0));
            }
            if is_push {
                apply_push_settings(subscription);
                settings.backoff_policy = Some(group_retry_policy(call, &group).await?);
            }
        }
    }
    settings.metric = Some(Metric::default());
    let language = &*call.language;
    let version = format!("grpc {}", call.version);
    let registered = call.rocketmq.clients.handle_heartbeat(
        ClientIdentity { id: call.client_id()?, sender: &call.sender },
        channel,
        heartbeat,
        language,
        version,
    );
    registered.map_err(|error| GrpcError::new(Code::TooManyRequests, error))?;
    if is_push && let Some(policy) = &settings.backoff_policy {
        call.rocketmq.leases.set_attempts_max(&call.lease_owner()?, policy.max_attempts as u32);
    }
    Ok(settings)
}

fn apply_push_settings(subscription: &mut Subscription) {
    // Brokers keep the order: they hand out a message only when the one before it is done. A client in FIFO
    // mode works through each response sequentially, so a failing message would stop unrelated ones.
    subscription.fifo = Some(false);
    subscription.receive_batch_size = Some(POP_RECORDS_MAX as i32);
    subscription.long_polling_timeout = Some(to_proto_duration(LONG_POLL_TIMEOUT));
}

/// The retry policy of producers. Clients accept only exponential backoff.
fn producer_retry_policy() -> RetryPolicy {
    let initial = to_proto_duration(Duration::from_millis(10));
    let max = to_proto_duration(Duration::from_secs(1));
    let backoff = ExponentialBackoff { initial: Some(initial), max: Some(max), multiplier: 2.0 };
    RetryPolicy {
        max_attempts: SEND_ATTEMPTS,
        strategy: Some(Strategy::ExponentialBackoff(backoff)),
    }
}

/// A group's redelivery backoff and maximum number of attempts.
async fn group_retry_policy(call: &GrpcCall, group: &str) -> Result<RetryPolicy, GrpcError> {
    let settings = match call.user_client().admin.describe_group(group).await {
        Ok(group) => group.settings,
        Err(error) if error.kind() == ErrorKind::NotFound => GroupSettings::default(),
        Err(error) => return Err(error.into()),
    };
    let strategy = match settings.retry {
        RetryPauses::Growing { first, factor_percent, longest } => {
            Strategy::ExponentialBackoff(ExponentialBackoff {
                initial: Some(to_proto_duration(first)),
                max: Some(to_proto_duration(longest)),
                multiplier: factor_percent as f32 / 100.0,
            })
        }
        RetryPauses::List(pauses) => Strategy::CustomizedBackoff(CustomizedBackoff {
            next: pauses.into_iter().map(to_proto_duration).collect(),
        }),
        _ => Strategy::CustomizedBackoff(CustomizedBackoff {
            // The same backoff as for RingMQ's own consumers.
            next: DELAY_LEVELS_MS[2..]
                .iter()
                .map(|ms| to_proto_duration(Duration::from_millis(*ms)))
                .collect(),
        }),
    };
    Ok(RetryPolicy { max_attempts: settings.max_attempts.into(), strategy: Some(strategy) })
}

fn to_proto_duration(time: Duration) -> Time {
    Time { seconds: time.as_secs() as i64, nanos: time.subsec_nanos() as i32 }
}

pub(super) async fn handle_heartbeat(
    call: &GrpcCall,
    _request: HeartbeatRequest,
) -> Result<HeartbeatResponse, GrpcError> {
    // A client that is not known yet sends its settings soon.
    call.rocketmq.clients.touch(ClientIdentity { id: call.client_id()?, sender: &call.sender });
    call.rocketmq.leases.touch(&call.lease_owner()?);
    Ok(HeartbeatResponse { status: Some(ok()) })
}

pub(super) async fn handle_termination(
    call: &GrpcCall,
    _request: NotifyClientTerminationRequest,
) -> Result<NotifyClientTerminationResponse, GrpcError> {
    let client = call.client_id()?;
    let rocketmq = &call.rocketmq;
    for group in rocketmq.clients.remove_client(ClientIdentity { id: client, sender: &call.sender })
    {
        if !rocketmq.clients.has_consumers_in_group(&group) {
            rocketmq.consumer_pool.close_group(&group);
        }
    }
    rocketmq.leases.release_client(rocketmq, &call.lease_owner()?);
    Ok(NotifyClientTerminationResponse { status: Some(ok()) })
}
