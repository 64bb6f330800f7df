//! The requests of clients, and the client that sent each.

use super::refusal::{Refusal, status};
use super::wire::messaging_service_server::MessagingService;
use super::wire::*;
use super::{held, receive, routes, send, settings};
use crate::RocketMq;
use crate::codec::signature::Signed;
use crate::signatures::{Sender, Senders, Unknown};
use futures_util::stream::BoxStream;
use ringmq::GroupAccess;
use ringmq_gateway_base::users::Agent;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response};

/// One connection.
pub(super) struct Service {
    pub(super) rocketmq: Arc<RocketMq>,
    pub(super) senders: Senders,
    /// The client's address.
    pub(super) peer: SocketAddr,
    /// Where the client reached the gateway.
    pub(super) host: SocketAddr,
    /// Bytes of messages that the client has not taken yet.
    pub(super) waiting: Arc<AtomicUsize>,
    /// A client that was refused as a consumer of lite topics. The Java client then asks for its route again,
    /// and reports only the last error.
    pub(super) lite_client: Arc<OnceLock<String>>,
}

/// The client that sent a request.
pub(super) struct Call {
    pub(super) rocketmq: Arc<RocketMq>,
    pub(super) sender: Sender,
    pub(super) peer: IpAddr,
    pub(super) host: SocketAddr,
    pub(super) waiting: Arc<AtomicUsize>,
    /// Empty if the client did not name itself.
    client: String,
    pub(super) language: String,
    pub(super) version: String,
    /// How long the client waits for the answer.
    pub(super) limit: Option<Duration>,
}

impl Call {
    /// Through which requests go to brokers, with the rights of the sender.
    pub(super) fn agent(&self) -> &Agent {
        &self.sender.agent
    }

    /// Reads and commits for a group, with the rights of the sender.
    pub(super) fn group(&self, name: &str) -> GroupAccess {
        self.rocketmq.group(&self.sender.agent, name)
    }

    /// The client's id.
    pub(super) fn client(&self) -> Result<&str, Refusal> {
        let text = "the request has no header x-mq-client-id";
        let refusal = || Refusal::new(Code::ClientIdRequired, text);
        Some(&*self.client).filter(|id| !id.is_empty()).ok_or_else(refusal)
    }
}

impl Service {
    async fn call(&self, metadata: &MetadataMap) -> Result<Call, Refusal> {
        let text = |name| metadata.get(name).and_then(|value| value.to_str().ok());
        let owned = |name| text(name).unwrap_or_default().to_owned();
        let signed = signed(text("authorization"), text("x-mq-date-time").unwrap_or_default());
        let sender = self.senders.find(&self.rocketmq, signed).await;
        let sender = sender.inspect_err(
            |error| tracing::info!(peer = %self.peer, %error, "a request is refused"),
        )?;
        if self.lite_client.get().is_some_and(|id| text("x-mq-client-id") == Some(id.as_str())) {
            return Err(Refusal::lite_topics());
        }
        Ok(Call {
            sender,
            rocketmq: Arc::clone(&self.rocketmq),
            peer: self.peer.ip(),
            host: self.host,
            waiting: Arc::clone(&self.waiting),
            client: owned("x-mq-client-id"),
            language: owned("x-mq-language"),
            version: owned("x-mq-client-version"),
            limit: text("grpc-timeout").and_then(limit),
        })
    }
}

impl From<Unknown> for Refusal {
    fn from(error: Unknown) -> Refusal {
        let code = match error {
            Unknown::Denied(_) => Code::Forbidden,
            _ if error.is_temporary() => Code::TooManyRequests,
            _ => Code::Unauthorized,
        };
        Refusal::new(code, error.to_string())
    }
}

/// Reads the header `authorization`: `MQv2-HMAC-SHA1 Credential=KEY, SignedHeaders=x-mq-date-time,
/// Signature=HEX`. Some clients without an access key send an empty one.
fn signed<'a>(authorization: Option<&'a str>, date: &'a str) -> Option<Signed<'a>> {
    let (_, parts) = authorization?.split_once(' ')?;
    let part = |name: &str| {
        let mut parts = parts.split(',').filter_map(|part| part.trim().split_once('='));
        parts.find(|(of, _)| *of == name).map(|(_, value)| value)
    };
    // Clients for Go add a region.
    let access_key = part("Credential")?.split('/').next().filter(|key| !key.is_empty())?;
    // A signature that cannot be read is wrong like any other.
    let signature = unhex(part("Signature").unwrap_or_default()).unwrap_or_default();
    Some(Signed { access_key, signature, parts: vec![date.as_bytes()] })
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let byte = |pair: &[u8]| Some((digit(*pair.first()?)? * 16 + digit(*pair.get(1)?)?) as u8);
    text.as_bytes().chunks(2).map(byte).collect()
}

/// Reads a time limit as gRPC writes it: a number and the letter of its unit.
pub(super) fn limit(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    // The protocol allows 8 digits.
    let number = u64::from(number.parse::<u32>().ok()?);
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

type Answered<T> = Result<Response<T>, tonic::Status>;

/// An answer with a status.
trait Answer: Default {
    fn set(&mut self, status: Option<Status>);
}

macro_rules! answers {
    ($($name:ident)*) => {$(impl Answer for $name {
        fn set(&mut self, status: Option<Status>) {
            self.status = status;
        }
    })*};
}

answers! {
    QueryRouteResponse HeartbeatResponse SendMessageResponse QueryAssignmentResponse AckMessageResponse
    ForwardMessageToDeadLetterQueueResponse EndTransactionResponse NotifyClientTerminationResponse
    ChangeInvisibleDurationResponse RecallMessageResponse
}

impl Service {
    /// The answer to what was done, or refused.
    fn answer<T: Answer>(&self, done: Result<T, Refusal>) -> Answered<T> {
        let refused = |refusal: Refusal| {
            let Refusal { code, text } = &refusal;
            tracing::debug!(?code, text, peer = %self.peer, "refused");
            let mut answer = T::default();
            answer.set(status(Err(refusal)));
            answer
        };
        Ok(Response::new(done.unwrap_or_else(refused)))
    }
}

/// Methods that hand each request to its subject.
macro_rules! service {
    ($($name:ident($request:ident) -> $response:ident: $subject:path;)*) => {
        #[tonic::async_trait]
        impl MessagingService for Service {
            type ReceiveMessageStream =
                BoxStream<'static, Result<ReceiveMessageResponse, tonic::Status>>;
            type TelemetryStream = BoxStream<'static, Result<TelemetryCommand, tonic::Status>>;

            $(async fn $name(&self, request: Request<$request>) -> Answered<$response> {
                let done = match self.call(request.metadata()).await {
                    Ok(call) => $subject(&call, request.into_inner()).await,
                    Err(refusal) => Err(refusal),
                };
                self.answer(done)
            })*

            async fn receive_message(
                &self,
                request: Request<ReceiveMessageRequest>,
            ) -> Answered<Self::ReceiveMessageStream> {
                let call = self.call(request.metadata()).await;
                Ok(Response::new(receive::messages(call, request.into_inner()).await))
            }

            async fn telemetry(
                &self,
                request: Request<tonic::Streaming<TelemetryCommand>>,
            ) -> Answered<Self::TelemetryStream> {
                let call = self.call(request.metadata()).await;
                let call = call.map_err(|refusal| match refusal.code {
                    Code::Unauthorized => tonic::Status::unauthenticated(refusal.text),
                    _ => tonic::Status::unavailable(refusal.text),
                })?;
                let lite_client = Arc::clone(&self.lite_client);
                Ok(Response::new(settings::exchange(call, lite_client, request.into_inner())?))
            }
        }
    };
}

service! {
    query_route(QueryRouteRequest) -> QueryRouteResponse: routes::of_topic;
    query_assignment(QueryAssignmentRequest) -> QueryAssignmentResponse: routes::for_consumer;
    heartbeat(HeartbeatRequest) -> HeartbeatResponse: settings::heartbeat;
    notify_client_termination(NotifyClientTerminationRequest) -> NotifyClientTerminationResponse:
        settings::leave;
    send_message(SendMessageRequest) -> SendMessageResponse: send::messages;
    end_transaction(EndTransactionRequest) -> EndTransactionResponse: send::end_transaction;
    recall_message(RecallMessageRequest) -> RecallMessageResponse: send::take_back;
    ack_message(AckMessageRequest) -> AckMessageResponse: held::acknowledge;
    change_invisible_duration(ChangeInvisibleDurationRequest) -> ChangeInvisibleDurationResponse:
        held::hide;
    forward_message_to_dead_letter_queue(ForwardMessageToDeadLetterQueueRequest)
        -> ForwardMessageToDeadLetterQueueResponse: held::bury;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_of_each_client_is_read() {
        let read = |text: &'static str| {
            signed(Some(text), "now").map(|signed| (signed.access_key, signed.signature))
        };
        let rest = "SignedHeaders=x-mq-date-time, Signature=";
        let java = "MQv2-HMAC-SHA1 Credential=AK, SignedHeaders=x-mq-date-time, Signature=0AFF";
        assert_eq!(read(java), Some(("AK", vec![0x0a, 0xff])), "{rest}");
        let go =
            "MQv2-HMAC-SHA1 Credential=AK//Rocketmq, SignedHeaders=x-mq-date-time, Signature=0aff";
        assert_eq!(read(go), Some(("AK", vec![0x0a, 0xff])));
        let python = "MQv2-HMAC-SHA1 Credential=, SignedHeaders=x-mq-date-time, Signature=0aff";
        assert_eq!(read(python), None);
        assert_eq!(read("MQv2-HMAC-SHA1 Credential=AK, Signature=é"), Some(("AK", vec![])));
        assert_eq!(read("MQv2-HMAC-SHA1 Credential=AK"), Some(("AK", vec![])));
        assert_eq!((read(""), read("Basic")), (None, None));
    }
}
