//! What the fuzz targets in `tests/fuzz` call.

use crate::amqp;
use crate::config::Config;
use crate::mqtt::{Asked, Limits as MqttLimits, Numbers, Refusal, Session, Welcome};
use crate::rocketmq::codec::frame::{self, Limits};
use crate::rocketmq::mirror::records;
use bytes::{Bytes, BytesMut};

/// Reads all frames.
pub fn read_frames(bytes: &[u8]) {
    let mut input = BytesMut::from(bytes);
    let limits = Limits { frame_bytes: 1 << 20, header_bytes: 4096 };
    while let Ok(Some(_)) = frame::take(&mut input, limits) {}
}

/// Reads all stored messages.
pub fn read_messages(bytes: &[u8]) {
    let mut input = Bytes::copy_from_slice(bytes);
    while let Ok(Some(_)) = records::take(&mut input) {}
}

/// Reads a message of a client with gRPC.
pub fn read_grpc(bytes: &[u8]) {
    crate::rocketmq::grpc::decode(bytes);
}

/// Serves a client of MQTT that sends these bytes: everything that it asks for succeeds, or is refused
/// where a bit of its own bytes says so.
pub fn converse(bytes: &[u8]) {
    let limits = MqttLimits::of(&Config { mqtt_packet_bytes_max: 1 << 16, ..Config::default() });
    let (mut session, mut input) = (Session::new(limits), BytesMut::from(bytes));
    let mut turn = 0;
    while let Some(asked) = session.take(&mut input) {
        turn += 1;
        let is_refused = bytes.get(turn).is_some_and(|byte| byte & 1 == 1);
        let ended = || if is_refused { Err(Refusal::quota()) } else { Ok(()) };
        match asked {
            Asked::Admit(_) => {
                let welcome = Welcome::default();
                session.admitted(ended().map(|()| (&welcome, Numbers::default())));
            }
            Asked::Note(step) => session.noted(step),
            Asked::Store(number, _) => session.stored(number, ended()),
            Asked::Subscribe(filters) => {
                let results = filters.into_iter().map(|wanted| Ok(wanted?.qos.min(1)));
                session.subscribed(&results.collect::<Vec<_>>());
            }
            Asked::Unsubscribe(filters) => session.unsubscribed(&vec![is_refused; filters.len()]),
        }
        session.output().clear();
    }
}

/// Serves a client of AMQP that sends these bytes after it was let in, as [`converse`] does.
pub fn converse_amqp(bytes: &[u8]) {
    amqp::converse(b"AMQP\0\x01\0\0", bytes);
    amqp::converse(b"", bytes);
    amqp::recode(bytes);
}
