//! A connection on which this broker sends requests to a broker, one after another.

use super::dial::connect;
use anyhow::Context;
use ringmq_access::exchange::{ClientHello, ServerHello};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::{frame, limits};
use ringmq_service::connection::{Connection, within};
use ringmq_service::tls::Dial;
use std::time::Duration;

/// Longest wait for an answer. After it the connection is given up.
const ANSWER: Duration = Duration::from_secs(2);
/// Longest frame that is accepted: the answers are tables.
const FRAME_BYTES_MAX: u32 = (limits::TABLE_BYTES_MAX + (64 << 10)) as u32;

/// Another broker, or a name server.
#[derive(Debug)]
pub(super) struct Peer(Connection);

impl Peer {
    /// Connects and greets.
    pub(super) async fn connect(dial: &Dial, address: &str, broker: &str) -> anyhow::Result<Peer> {
        Peer::connect_as(dial, address, address, broker).await
    }

    /// As [`Peer::connect`], to a broker that others know by another address.
    pub(super) async fn connect_as(
        dial: &Dial,
        address: &str,
        known_as: &str,
        broker: &str,
    ) -> anyhow::Result<Peer> {
        Peer::connect_shard(dial, (address, known_as), broker, frame::ANY_SHARD).await
    }

    /// As [`Peer::connect_as`]. The connection is served by this shard, and can carry its messages.
    pub(super) async fn connect_shard(
        dial: &Dial,
        (address, known_as): (&str, &str),
        broker: &str,
        shard: u16,
    ) -> anyhow::Result<Peer> {
        let stream = connect(dial, address, known_as).await?;
        let client = format!("ringmq-broker {} {broker}", env!("CARGO_PKG_VERSION"));
        let hello = ClientHello { client: &client, shard, features: frame::FEATURE_MOVES };
        let run_bytes = if shard == frame::ANY_SHARD { 0 } else { limits::FETCH_BYTES_MAX as u32 };
        let most = FRAME_BYTES_MAX + run_bytes;
        Ok(Peer(Connection::open(stream, hello, dial.credentials(), most, ANSWER).await?))
    }

    /// Sends a whole frame, and returns that of the response. The caller limits the time.
    pub(super) async fn exchange(&mut self, frame: &[u8]) -> std::io::Result<Vec<u8>> {
        self.0.exchange(frame).await
    }

    /// Returns who it is.
    pub(super) fn server(&self) -> &ServerHello {
        self.0.server()
    }

    /// Sends a request. Returns the table of the answer.
    pub(super) async fn ask<T>(
        &mut self,
        opcode: Opcode,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> anyhow::Result<Vec<u8>> {
        self.ask_shard(opcode, frame::ANY_SHARD, build).await
    }

    /// As [`Peer::ask`], for a request to this shard.
    pub(super) async fn ask_shard<T>(
        &mut self,
        opcode: Opcode,
        shard: u16,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> anyhow::Result<Vec<u8>> {
        self.call(opcode, |out, correlation| {
            FrameBuilder::new().request(out, opcode, shard, correlation, &[], build);
        })
        .await
    }

    async fn call(
        &mut self,
        opcode: Opcode,
        encode: impl FnOnce(&mut Vec<u8>, u64),
    ) -> anyhow::Result<Vec<u8>> {
        within(ANSWER, self.0.call(encode)).await.context(opcode.name())
    }
}
