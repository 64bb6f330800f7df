//! A stub cluster that responds at once: for the fuzz target, and for tests of the state machine.

use super::codec;
use super::error::{AmqpCondition, AmqpError};
use super::messages::{self, MessageOrigin};
use super::outcome::DispositionState;
use super::outgoing::OutgoingDelivery;
use super::peer::{ClusterRequest, ConnectionLimits, ConnectionMachine, LinkTermini};
use super::sections::MessageSections;
use super::session::IncomingStoreResult;
use super::terminus::{LinkTarget, Terminus};
use super::value::{AmqpValueExt, Value};
use bytes::{Bytes, BytesMut};
use ringmq_gateway_base::Config;
use std::sync::Arc;

/// Serves a client that sends `prefix` and then `bytes`. A bit of `bytes` decides for each request
/// whether it succeeds or is rejected.
pub(crate) fn serve_with_rejections(prefix: &[u8], bytes: &[u8]) {
    let config = Config { amqp_message_bytes_max: 1 << 16, ..Config::default() };
    let mut peer = ConnectionMachine::new(ConnectionLimits::from_config(&config));
    let mut input = BytesMut::from(prefix);
    input.extend_from_slice(bytes);
    let mut request_count = 0;
    while let Some(request) = peer.next_request(&mut input) {
        request_count += 1;
        let is_rejected = bytes.get(request_count).is_some_and(|byte| byte & 1 == 1);
        respond(&mut peer, request, is_rejected);
        peer.send_queued();
        peer.output().clear();
    }
}

/// Serves a client whose bytes arrive in pieces of this size. Fails at the first rejection.
pub(crate) fn serve_in_pieces(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    let mut peer = ConnectionMachine::new(ConnectionLimits::from_config(&Config::default()));
    let mut input = BytesMut::new();
    for piece in bytes.chunks(piece_bytes) {
        input.extend_from_slice(piece);
        while let Some(request) = peer.next_request(&mut input) {
            if let Some(error) = respond(&mut peer, request, false) {
                return Err(error.to_string());
            }
            peer.output().clear();
        }
    }
    peer.close_error().map_or(Ok(()), |error| Err(error.to_string()))
}

/// Reads these bytes as a value and as a message, and writes them again, as the gateway does with
/// what it stores.
pub(crate) fn decode_and_encode(bytes: &[u8]) {
    let _ = codec::decode::<Value>(bytes).map(|value| value.encode());
    let _ = MessageSections::decode(Bytes::copy_from_slice(bytes)).map(MessageSections::encode);
}

/// Responds to a connection's request. Returns the error if a message is not stored.
pub(super) fn respond(
    peer: &mut ConnectionMachine,
    request: ClusterRequest,
    is_rejected: bool,
) -> Option<AmqpError> {
    let error = || AmqpError::new(AmqpCondition::NotAllowed, "a bit says so");
    let done = || if is_rejected { Err(error()) } else { Ok(()) };
    match request {
        ClusterRequest::Authenticate(_) => peer.complete_authentication(done()),
        ClusterRequest::Open(_) => peer.complete_open(done()),
        ClusterRequest::Attach(id, attach) => {
            // Source and target are parsed as they are with a real cluster.
            let _ = attach.source.as_deref().map(Terminus::from_source);
            let _ = attach.target.as_deref().map(LinkTarget::from_wire);
            let terminals = done().map(|()| LinkTermini {
                source: attach.source,
                target: attach.target,
                offered_capabilities: Vec::new(),
            });
            peer.complete_attach(id, terminals);
        }
        ClusterRequest::CreditChanged(id, demand) => {
            let payload = Bytes::from(vec![0; 1_000]);
            for _ in 0..demand.total_delivery_limit.min(10) {
                peer.deliver(id, OutgoingDelivery { payload: payload.clone(), settler: None });
            }
            if demand.drain {
                peer.mark_drained(id, demand.total_delivery_limit);
            }
        }
        ClusterRequest::Store(id, incoming) => {
            let bytes = incoming.payload.len();
            let origin = MessageOrigin {
                container_id: "c",
                default_message_group: "g",
                queue_selection_key: "s".into(),
                user: "",
                temporary_destination_tag: None,
            };
            let stored = MessageSections::decode(incoming.payload).map_err(AmqpError::from);
            let stored = stored.and_then(|it| messages::from_amqp(it, &Arc::from("t"), &origin, 1));
            let error = stored.and_then(|_| done()).err();
            let state = error
                .clone()
                .map_or(DispositionState::Accepted, |it| DispositionState::Rejected(Some(it)));
            let delivery = incoming.delivery_id;
            let is_settled = incoming.is_presettled;
            peer.complete_store(
                id,
                IncomingStoreResult {
                    delivery_id: delivery,
                    is_presettled: is_settled,
                    bytes,
                    state,
                },
            );
            return error;
        }
        ClusterRequest::FailTransaction(..) => {}
        ClusterRequest::EnlistSettlement(_, ending, done) => {
            OutgoingDelivery { payload: Bytes::new(), settler: done }.settle(ending)
        }
        ClusterRequest::Detach(id, _) => peer.complete_detach(id, done()),
        ClusterRequest::EndSession(channel) => peer.complete_session_end(channel),
        ClusterRequest::Close => peer.complete_close(),
    }
    None
}
