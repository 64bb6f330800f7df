//! The requests of clients, and the client that sent each.

use super::error::{GrpcError, status};
use super::wire::messaging_service_server::MessagingService;
use super::wire::*;
use super::{leases, receive, routes, send, telemetry};
use crate::RocketMqGateway;
use crate::authentication::{ConnectionAuthenticator, RequestAuthError, RequestPrincipal};
use crate::codec::signature::SignedRequest;
use data_encoding::HEXLOWER_PERMISSIVE;
use futures_util::stream::BoxStream;
use ringmq::GroupAccess;
use ringmq_gateway_base::users::UserClient;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response};

/// The gRPC service of one connection.
pub(super) struct GrpcService {
    pub(super) rocketmq: Arc<RocketMqGateway>,
    pub(super) authenticator: Arc<ConnectionAuthenticator>,
    /// The client's address.
    pub(super) peer: SocketAddr,
    /// Where the client reached the gateway.
    pub(super) gateway_address: SocketAddr,
    /// Bytes of messages that the client has not read yet.
    pub(super) unsent_bytes: Arc<AtomicUsize>,
    /// A client that was rejected as a consumer of lite topics. The Java client then asks for its
    /// route again, and reports only the last error.
    pub(super) rejected_lite_client_id: Arc<OnceLock<String>>,
}

/// The context of a request: its authenticated user, client and timeout.
pub(super) struct GrpcCall {
    pub(super) rocketmq: Arc<RocketMqGateway>,
    pub(super) sender: RequestPrincipal,
    pub(super) peer: IpAddr,
    pub(super) gateway_address: SocketAddr,
    pub(super) unsent_bytes: Arc<AtomicUsize>,
    /// Empty if the request has no client id.
    client_id: String,
    pub(super) language: String,
    pub(super) version: String,
    /// How long the client waits for the response.
    pub(super) timeout: Option<Duration>,
}

impl GrpcCall {
    /// The RingMQ client that acts with the sender's permissions.
    pub(super) fn user_client(&self) -> &UserClient {
        &self.sender.user_client
    }

    /// Reads and commits for a group, with the rights of the sender.
    pub(super) fn group_access(&self, name: &str) -> GroupAccess {
        self.rocketmq.group_access(&self.sender.user_client, name)
    }

    /// The client id, or an error if the request has none.
    pub(super) fn client_id(&self) -> Result<&str, GrpcError> {
        let text = "the request has no header x-mq-client-id";
        let error = || GrpcError::new(Code::ClientIdRequired, text);
        Some(&*self.client_id).filter(|id| !id.is_empty()).ok_or_else(error)
    }
}

impl GrpcService {
    async fn call(&self, metadata: &MetadataMap) -> Result<GrpcCall, GrpcError> {
        let text = |name| metadata.get(name).and_then(|value| value.to_str().ok());
        let owned = |name| text(name).unwrap_or_default().to_owned();
        let signed =
            parse_authorization(text("authorization"), text("x-mq-date-time").unwrap_or_default());
        let sender = self.authenticator.authenticate(&self.rocketmq, signed).await;
        let sender = sender.inspect_err(
            |error| tracing::info!(peer = %self.peer, %error, "a request is refused"),
        )?;
        if self
            .rejected_lite_client_id
            .get()
            .is_some_and(|id| text("x-mq-client-id") == Some(id.as_str()))
        {
            return Err(GrpcError::lite_topics_unsupported());
        }
        Ok(GrpcCall {
            sender,
            rocketmq: Arc::clone(&self.rocketmq),
            peer: self.peer.ip(),
            gateway_address: self.gateway_address,
            unsent_bytes: Arc::clone(&self.unsent_bytes),
            client_id: owned("x-mq-client-id"),
            language: owned("x-mq-language"),
            version: owned("x-mq-client-version"),
            timeout: text("grpc-timeout").and_then(parse_timeout),
        })
    }
}

impl From<RequestAuthError> for GrpcError {
    fn from(error: RequestAuthError) -> GrpcError {
        let code = match error {
            RequestAuthError::Denied(_) => Code::Forbidden,
            _ if error.is_temporary() => Code::TooManyRequests,
            _ => Code::Unauthorized,
        };
        GrpcError::new(code, error.to_string())
    }
}

/// Reads the header `authorization`: `MQv2-HMAC-SHA1 Credential=KEY, SignedHeaders=x-mq-date-time,
/// Signature=HEX`. Some clients without an access key send an empty one.
fn parse_authorization<'a>(
    authorization: Option<&'a str>,
    date: &'a str,
) -> Option<SignedRequest<'a>> {
    let (_, parts) = authorization?.split_once(' ')?;
    let part = |name: &str| {
        let mut parts = parts.split(',').filter_map(|part| part.trim().split_once('='));
        parts.find(|(key, _)| *key == name).map(|(_, value)| value)
    };
    // Clients for Go add a region.
    let access_key = part("Credential")?.split('/').next().filter(|key| !key.is_empty())?;
    // Invalid hex is treated as a wrong signature.
    let signature = part("Signature").unwrap_or_default().as_bytes();
    let signature = HEXLOWER_PERMISSIVE.decode(signature).unwrap_or_default();
    Some(SignedRequest { access_key, signature, signed_parts: vec![date.as_bytes()] })
}

/// Parses a timeout as gRPC writes it: a number and the letter of its unit.
pub(super) fn parse_timeout(text: &str) -> Option<Duration> {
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

type TonicResult<T> = Result<Response<T>, tonic::Status>;

/// A response message with a status field.
trait StatusResponse: Default {
    fn set(&mut self, status: Option<Status>);
}

macro_rules! status_responses {
    ($($name:ident)*) => {$(impl StatusResponse for $name {
        fn set(&mut self, status: Option<Status>) {
            self.status = status;
        }
    })*};
}

status_responses! {
    QueryRouteResponse HeartbeatResponse SendMessageResponse QueryAssignmentResponse AckMessageResponse
    ForwardMessageToDeadLetterQueueResponse EndTransactionResponse NotifyClientTerminationResponse
    ChangeInvisibleDurationResponse RecallMessageResponse
}

impl GrpcService {
    /// Converts a handler's result to a response. An error becomes its status.
    fn respond<T: StatusResponse>(&self, result: Result<T, GrpcError>) -> TonicResult<T> {
        let error_response = |error: GrpcError| {
            let GrpcError { code, text } = &error;
            tracing::debug!(?code, text, peer = %self.peer, "refused");
            let mut response = T::default();
            response.set(status(Err(error)));
            response
        };
        Ok(Response::new(result.unwrap_or_else(error_response)))
    }
}

/// Implements the service by dispatching each request to its handler.
macro_rules! service {
    ($($name:ident($request:ident) -> $response:ident: $subject:path;)*) => {
        #[tonic::async_trait]
        impl MessagingService for GrpcService {
            type ReceiveMessageStream =
                BoxStream<'static, Result<ReceiveMessageResponse, tonic::Status>>;
            type TelemetryStream = BoxStream<'static, Result<TelemetryCommand, tonic::Status>>;

            $(async fn $name(&self, request: Request<$request>) -> TonicResult<$response> {
                let done = match self.call(request.metadata()).await {
                    Ok(call) => $subject(&call, request.into_inner()).await,
                    Err(error) => Err(error),
                };
                self.respond(done)
            })*

            async fn receive_message(
                &self,
                request: Request<ReceiveMessageRequest>,
            ) -> TonicResult<Self::ReceiveMessageStream> {
                let call = self.call(request.metadata()).await;
                Ok(Response::new(receive::handle_receive(call, request.into_inner()).await))
            }

            async fn telemetry(
                &self,
                request: Request<tonic::Streaming<TelemetryCommand>>,
            ) -> TonicResult<Self::TelemetryStream> {
                let call = self.call(request.metadata()).await;
                let call = call.map_err(|error| match error.code {
                    Code::Unauthorized => tonic::Status::unauthenticated(error.text),
                    _ => tonic::Status::unavailable(error.text),
                })?;
                let lite_client = Arc::clone(&self.rejected_lite_client_id);
                Ok(Response::new(telemetry::serve_telemetry_stream(call, lite_client, request.into_inner())?))
            }
        }
    };
}

service! {
    query_route(QueryRouteRequest) -> QueryRouteResponse: routes::query_route;
    query_assignment(QueryAssignmentRequest) -> QueryAssignmentResponse: routes::query_assignment;
    heartbeat(HeartbeatRequest) -> HeartbeatResponse: telemetry::handle_heartbeat;
    notify_client_termination(NotifyClientTerminationRequest) -> NotifyClientTerminationResponse:
        telemetry::handle_termination;
    send_message(SendMessageRequest) -> SendMessageResponse: send::handle_send;
    end_transaction(EndTransactionRequest) -> EndTransactionResponse: send::end_transaction;
    recall_message(RecallMessageRequest) -> RecallMessageResponse: send::handle_recall;
    ack_message(AckMessageRequest) -> AckMessageResponse: leases::acknowledge;
    change_invisible_duration(ChangeInvisibleDurationRequest) -> ChangeInvisibleDurationResponse:
        leases::change_invisible_duration;
    forward_message_to_dead_letter_queue(ForwardMessageToDeadLetterQueueRequest)
        -> ForwardMessageToDeadLetterQueueResponse: leases::forward_to_dead_letters;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_of_each_client_is_read() {
        let read = |text: &'static str| {
            parse_authorization(Some(text), "now")
                .map(|signed| (signed.access_key, signed.signature))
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
