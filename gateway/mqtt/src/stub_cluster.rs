//! A stub cluster that responds at once: for the fuzz target, and for counting instructions.

use super::messages;
use super::packet::MqttRejection;
use super::session::{ClusterRequest, MqttSession, ResumedPacketIds, SessionLimits};
use super::topic_mapping::MappedTopic;
use super::websocket;
use super::wire::ConnAck;
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use ringmq_gateway_base::Config;
use ringmq_gateway_base::socket::READ_BYTES_MAX;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};

/// One client's connection to the stub cluster.
pub(crate) struct StubConnection<'a> {
    session: MqttSession,
    input: BytesMut,
    topic: Arc<str>,
    /// A byte for each request: an odd one rejects it.
    rejection_decisions: std::slice::Iter<'a, u8>,
}

impl<'a> StubConnection<'a> {
    pub(crate) fn new(config: &Config, decisions: &'a [u8]) -> StubConnection<'a> {
        let session = MqttSession::new(SessionLimits::from_config(config));
        let input = BytesMut::new();
        StubConnection { session, input, topic: "t".into(), rejection_decisions: decisions.iter() }
    }

    /// Processes these bytes, and responds to all requests in them. Fails if some of them were
    /// invalid.
    pub(crate) fn process_input(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.input.extend_from_slice(bytes);
        let mut invalid = None;
        while let Some(request) = self.session.handle_input(&mut self.input) {
            invalid = self.respond(request).or(invalid);
            self.session.output().clear();
        }
        invalid
            .as_ref()
            .or(self.session.disconnect_reason())
            .map_or(Ok(()), |error| Err(error.to_string()))
    }

    /// Responds to a request. Returns the error if the request is invalid.
    fn respond(&mut self, request: ClusterRequest) -> Option<MqttRejection> {
        let is_rejected = self.rejection_decisions.next().is_some_and(|byte| byte & 1 == 1);
        let outcome = || if is_rejected { Err(MqttRejection::cluster_busy()) } else { Ok(()) };
        match request {
            ClusterRequest::Admit(_) => {
                let conn_ack = ConnAck::default();
                self.session
                    .finish_connect(outcome().map(|()| (&conn_ack, ResumedPacketIds::default())));
            }
            ClusterRequest::PersistQos2Step(step) => self.session.finish_qos2_step(step),
            ClusterRequest::Store(number, publish) => {
                let place = MappedTopic {
                    mapping_index: 0,
                    topic: &self.topic,
                    tag: None,
                    needs_mqtt_topic_property: false,
                };
                let invalid = messages::to_message(publish, &place, "c", 1).err();
                self.session.finish_publish(number, invalid.clone().map_or_else(outcome, Err));
                return invalid;
            }
            ClusterRequest::Subscribe(filters) => {
                let results = filters.into_iter().map(|subscription| Ok(subscription?.qos.min(1)));
                let results: Vec<_> = results.collect();
                self.session.finish_subscribe(&results);
                return results.into_iter().find_map(Result::err);
            }
            ClusterRequest::Unsubscribe(filters) => {
                self.session.finish_unsubscribe(&vec![is_rejected; filters.len()]);
            }
        }
        None
    }
}

/// Serves a client that sends a request for an upgrade and frames, in pieces of this size.
pub(crate) fn serve_over_websocket(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    let config = Config::default();
    let bytes = bytes.strip_prefix(&[websocket::FIRST_BYTE]).ok_or("it is no GET request")?;
    // A client waits for the response before it sends frames.
    let end = bytes.windows(4).position(|it| it == b"\r\n\r\n").map_or(bytes.len(), |at| at + 4);
    let pieces = |bytes| ChunkedReader { rest: Bytes::copy_from_slice(bytes), piece_bytes };
    let reader = pieces(&bytes[..end]).chain(pieces(&bytes[end..]));
    let socket = Box::new(tokio::io::join(reader, tokio::io::sink()));
    let served = async {
        let mut stream = websocket::accept(&config, socket, &mut [127, 0, 0, 1].into()).await?;
        let mut connection = StubConnection::new(&config, &[]);
        let mut read = vec![0; READ_BYTES_MAX];
        while let count @ 1.. = stream.read(&mut read).await? {
            connection.process_input(&read[..count]).map_err(io::Error::other)?;
        }
        io::Result::Ok(())
    };
    served.now_or_never().ok_or("nothing waits")?.map_err(|error| error.to_string())
}

/// A socket that is always ready, and returns at most `piece_bytes` per read.
struct ChunkedReader {
    rest: Bytes,
    piece_bytes: usize,
}

impl AsyncRead for ChunkedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let count = self.rest.len().min(self.piece_bytes).min(into.remaining());
        into.put_slice(&self.rest.split_to(count));
        Poll::Ready(Ok(()))
    }
}
