//! A connection on which this broker sends requests to another server, one at a time.

use super::dial::connect;
use anyhow::Context;
use ringmq_access::handshake::{ClientHello, ServerHello};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::{frame, limits};
use ringmq_service::connection::{PeerConnection, with_timeout};
use ringmq_service::tls::PeerDialer;
use std::time::Duration;

/// Timeout for a response, after which the connection is abandoned.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest frame that is accepted: responses are FlatBuffers tables.
const FRAME_BYTES_MAX: u32 = (limits::TABLE_BYTES_MAX + (64 << 10)) as u32;

/// A connection to another broker or to a name server.
#[derive(Debug)]
pub(super) struct ServerConnection(PeerConnection);

impl ServerConnection {
    /// Connects and performs the handshake.
    pub(super) async fn connect(
        dial: &PeerDialer,
        address: &str,
        broker: &str,
    ) -> anyhow::Result<ServerConnection> {
        ServerConnection::connect_as(dial, address, address, broker).await
    }

    /// As [`ServerConnection::connect`], to a broker whose advertised address, `server_name`, differs from
    /// `address`.
    pub(super) async fn connect_as(
        dial: &PeerDialer,
        address: &str,
        server_name: &str,
        broker: &str,
    ) -> anyhow::Result<ServerConnection> {
        ServerConnection::connect_shard(dial, address, server_name, broker, frame::ANY_SHARD).await
    }

    /// As [`ServerConnection::connect_as`]. The connection is served by this shard, and can carry its messages.
    pub(super) async fn connect_shard(
        dial: &PeerDialer,
        address: &str,
        server_name: &str,
        broker: &str,
        shard: u16,
    ) -> anyhow::Result<ServerConnection> {
        let stream = connect(dial, address, server_name).await?;
        let client = format!("ringmq-broker {} {broker}", env!("CARGO_PKG_VERSION"));
        let hello = ClientHello { client: &client, shard };
        let record_bytes =
            if shard == frame::ANY_SHARD { 0 } else { limits::FETCH_BYTES_MAX as u32 };
        let frame_bytes_max = FRAME_BYTES_MAX + record_bytes;
        let key = dial.credentials();
        let opened = PeerConnection::open(stream, hello, key, frame_bytes_max, RESPONSE_TIMEOUT);
        Ok(ServerConnection(opened.await?))
    }

    /// Sends an encoded frame, and returns the response frame. The caller applies the timeout.
    pub(super) async fn round_trip(&mut self, frame: &[u8]) -> std::io::Result<Vec<u8>> {
        self.0.exchange_raw_frame(frame).await
    }

    /// Returns the server's identity from the handshake.
    pub(super) fn server(&self) -> &ServerHello {
        self.0.server()
    }

    /// Sends a request. Returns the table of the response.
    pub(super) async fn request<T>(
        &mut self,
        opcode: Opcode,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> anyhow::Result<Vec<u8>> {
        self.request_shard(opcode, frame::ANY_SHARD, build).await
    }

    /// As [`ServerConnection::request`], for a request to this shard.
    pub(super) async fn request_shard<T>(
        &mut self,
        opcode: Opcode,
        shard: u16,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> anyhow::Result<Vec<u8>> {
        let response = self.0.call(|out, correlation| {
            FrameBuilder::new().request(out, opcode, shard, correlation, &[], build);
        });
        with_timeout(RESPONSE_TIMEOUT, response).await.context(opcode.name())
    }
}
