//! A cluster that answers at once: for the fuzz target, and for tests of the state machine.

use super::codec;
use super::messages::{self, Origin};
use super::outcome::State;
use super::outgoing::Outgoing;
use super::peer::{Asked, Limits, Peer, Terminals};
use super::refusal::{Condition, Refusal};
use super::sections::Sections;
use super::session::Answer;
use super::terminus::{Target, Terminus};
use super::value::{Value, ValueExt};
use bytes::{Bytes, BytesMut};
use ringmq_gateway_base::Config;
use std::sync::Arc;

/// Serves a client that sends these bytes after the others. Everything that it asks for succeeds, or is
/// refused where a bit of its own bytes says so.
pub(crate) fn converse(first: &[u8], bytes: &[u8]) {
    let config = Config { amqp_message_bytes_max: 1 << 16, ..Config::default() };
    let mut peer = Peer::new(Limits::of(&config));
    let mut input = BytesMut::from(first);
    input.extend_from_slice(bytes);
    let mut turn = 0;
    while let Some(asked) = peer.take(&mut input) {
        turn += 1;
        let is_refused = bytes.get(turn).is_some_and(|byte| byte & 1 == 1);
        answer(&mut peer, asked, is_refused);
        peer.pump();
        peer.output().clear();
    }
}

/// Serves a client whose bytes arrive in pieces of this size. Fails at the first thing that is refused.
pub(crate) fn read(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    let (mut peer, mut input) = (Peer::new(Limits::of(&Config::default())), BytesMut::new());
    for piece in bytes.chunks(piece_bytes) {
        input.extend_from_slice(piece);
        while let Some(asked) = peer.take(&mut input) {
            if let Some(refusal) = answer(&mut peer, asked, false) {
                return Err(refusal.to_string());
            }
            peer.output().clear();
        }
    }
    peer.refusal().map_or(Ok(()), |refusal| Err(refusal.to_string()))
}

/// Reads these bytes as a value and as a message, and writes them again, as the gateway does with
/// what it stores.
pub(crate) fn recode(bytes: &[u8]) {
    let _ = codec::read::<Value>(bytes).map(|value| value.bytes());
    let _ = Sections::read(Bytes::copy_from_slice(bytes)).map(Sections::bytes);
}

/// Answers what a connection asks for. Returns why a message is not stored.
pub(super) fn answer(peer: &mut Peer, asked: Asked, is_refused: bool) -> Option<Refusal> {
    let refusal = || Refusal::new(Condition::NotAllowed, "a bit says so");
    let done = || if is_refused { Err(refusal()) } else { Ok(()) };
    match asked {
        Asked::Admit(_) => peer.admitted(done()),
        Asked::Open(_) => peer.opened(done()),
        Asked::Attach(id, attach) => {
            // Both are read as they are for the cluster.
            let _ = attach.source.as_deref().map(Terminus::source);
            let _ = attach.target.as_deref().map(Target::of);
            let terminals = done().map(|()| Terminals {
                source: attach.source,
                target: attach.target,
                offered: Vec::new(),
            });
            peer.attached(id, terminals);
        }
        Asked::Demand(id, demand) => {
            let payload = Bytes::from(vec![0; 1_000]);
            for _ in 0..demand.limit.min(10) {
                peer.deliver(id, Outgoing { payload: payload.clone(), done: None });
            }
            if demand.drain {
                peer.dry(id, demand.limit);
            }
        }
        Asked::Store(id, incoming) => {
            let bytes = incoming.payload.len();
            let origin =
                Origin { container: "c", group: "g", sender: "s".into(), user: "", tag: None };
            let stored = Sections::read(incoming.payload).map_err(Refusal::from);
            let stored = stored.and_then(|it| messages::stored(it, &Arc::from("t"), &origin, 1));
            let refusal = stored.and_then(|_| done()).err();
            let state = refusal.clone().map_or(State::Accepted, |it| State::Rejected(Some(it)));
            let (delivery, is_settled) = (incoming.delivery, incoming.is_settled);
            peer.stored(id, Answer { delivery, is_settled, bytes, state });
            return refusal;
        }
        Asked::Spoil(..) => {}
        Asked::Promise(_, ending, done) => Outgoing { payload: Bytes::new(), done }.end(ending),
        Asked::Detach(id, _) => peer.detached(id, done()),
        Asked::End(channel) => peer.ended(channel),
        Asked::Close => peer.closed(),
    }
    None
}
