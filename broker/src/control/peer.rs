//! A connection on which this broker sends requests to a broker, one after another.

use super::dial::connect;
use anyhow::{Context, bail};
use bytes::{Buf, BytesMut};
use ringmq_access::exchange::{self, Credentials, Exchange, Next};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloAnswer, HelloArgs, Refusal};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::{frame, limits};
use ringmq_service::tls::Dial;
use ringmq_tls::Stream;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// Longest wait for an answer. After it the connection is given up.
const ANSWER: Duration = Duration::from_secs(2);
/// Longest frame that is accepted: the answers are tables.
const FRAME_BYTES_MAX: u32 = (limits::TABLE_BYTES_MAX + (64 << 10)) as u32;

/// See the module.
#[derive(Debug)]
pub(super) struct Peer {
    stream: Stream,
    input: BytesMut,
    correlation: u64,
    /// Name, id and number of shards in its greeting.
    greeted: (String, u32, u16),
    cluster: String,
}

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
        let stream = connect(dial, address, known_as).await?;
        let greeted = (String::new(), 0, 0);
        let mut peer = Peer {
            stream,
            input: BytesMut::new(),
            correlation: 0,
            greeted,
            cluster: String::new(),
        };
        let client = format!("ringmq-broker {} {broker}", env!("CARGO_PKG_VERSION"));
        let hello = peer.ask(Opcode::Hello, |fbb| {
            let client = Some(fbb.create_string(&client));
            let version = u16::from(frame::VERSION);
            Hello::create(fbb, &HelloArgs { version, client, ..HelloArgs::default() })
        });
        let hello = hello.await?;
        let hello = frame::read_table::<HelloAnswer<'_>>(&hello)?;
        let name = hello.broker().unwrap_or_default().to_owned();
        peer.greeted = (name, hello.broker_id(), hello.shards());
        peer.cluster = hello.cluster().unwrap_or_default().to_owned();
        if let Some(credentials) = dial.credentials()
            && hello.features() & frame::FEATURE_AUTHENTICATE != 0
            && let Err(error) = peer.authenticate(credentials).await
            && hello.features() & frame::FEATURE_ACCESS != 0
        {
            return Err(error);
        }
        Ok(peer)
    }

    async fn authenticate(&mut self, credentials: &Credentials) -> anyhow::Result<()> {
        let (mut exchange, mut message) = Exchange::begin(credentials);
        loop {
            let answer = self.ask(Opcode::Authenticate, |fbb| exchange::write(fbb, &message));
            let answer = answer.await.context("cluster_key_file")?;
            match exchange.answered(credentials, &answer)? {
                Next::Done => return Ok(()),
                Next::Send(next, text) => (exchange, message) = (next, text),
            }
        }
    }

    /// Returns the broker's name, its id, and its number of shards.
    pub(super) fn greeted(&self) -> (&str, u32, u16) {
        let (name, id, shards) = &self.greeted;
        (name, *id, *shards)
    }

    /// Returns the name of its cluster.
    pub(super) fn cluster(&self) -> &str {
        &self.cluster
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
        let mut out = Vec::new();
        self.correlation += 1;
        let correlation = self.correlation;
        FrameBuilder::new().request(&mut out, opcode, shard, correlation, &[], build);
        self.exchange(opcode, &out).await
    }

    /// Sends a table that was built elsewhere. Returns the table of the answer.
    pub(super) async fn forward(
        &mut self,
        opcode: Opcode,
        table: &[u8],
    ) -> anyhow::Result<Vec<u8>> {
        let mut out = Vec::new();
        self.correlation += 1;
        FrameBuilder::forward(&mut out, opcode, self.correlation, table);
        self.exchange(opcode, &out).await
    }

    async fn exchange(&mut self, opcode: Opcode, out: &[u8]) -> anyhow::Result<Vec<u8>> {
        let exchange = async {
            self.stream.write_all(out).await.context("writing")?;
            self.stream.flush().await.context("writing")?;
            loop {
                if let Some(table) = self.answer(opcode)? {
                    return Ok(table);
                }
                if self.stream.read_buf(&mut self.input).await.context("reading")? == 0 {
                    bail!("it closed the connection");
                }
            }
        };
        timeout(ANSWER, exchange)
            .await
            .with_context(|| format!("no response to {} for {ANSWER:?}", opcode.name()))?
    }

    fn answer(&mut self, opcode: Opcode) -> anyhow::Result<Option<Vec<u8>>> {
        while let Some(frame) = frame::parse(&self.input, FRAME_BYTES_MAX)? {
            let (length, status) = (frame.header.length.get() as usize, frame.header.status());
            let table = frame.table.to_vec();
            let is_ours =
                frame.header.is_answer() && frame.header.correlation.get() == self.correlation;
            self.input.advance(length);
            if !is_ours {
                continue;
            }
            if status != Status::Ok {
                let refusal = frame::read_table::<Refusal>(&table).ok();
                let why =
                    refusal.and_then(|refusal| refusal.message()).unwrap_or("no reason given");
                bail!("{} was refused with {status}: {why}", opcode.name());
            }
            return Ok(Some(table));
        }
        Ok(None)
    }
}
