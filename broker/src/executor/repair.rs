//! What a shard asks for to repair its log: ranges of other replicas, writes over damage, and lines in the
//! broker's log.

use super::deadline::Operation;
use super::executor::Executor;
use super::link::{FRAME_BYTES_MAX, check_member, greet};
use super::state::BrokerState;
use crate::config::Role;
use crate::control::set::other_replicas;
use crate::disk::memory::LogBlock;
use anyhow::{Context as _, anyhow, bail};
use ringmq_access::exchange::reason;
use ringmq_core::seam::Awaited;
use ringmq_core::{DamagedRange, DiskError, Finding, Input, OtherReplicas};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame, HEADER_BYTES};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::replicate::{ReplicateRead, ReplicateReadArgs};
use ringmq_service::tls::explained;
use ringmq_tls::BlockingStream;
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A replica that does not connect, or sends nothing for this long, cannot help at present.
const PATIENCE: Duration = Duration::from_secs(3);
/// Pause before a master that starts asks offline replicas again.
const PAUSE: Duration = Duration::from_millis(200);

/// A replica does not have a range, or cannot read it. Waiting does not change that.
#[derive(Debug, thiserror::Error)]
#[error("it rejected the request: {0}")]
struct Unavailable(String);

/// The other replicas, for a shard that is being opened.
pub(super) struct ReplicaSet<'a> {
    state: &'a BrokerState,
    shard: u16,
    /// When the broker began to open its shards.
    begun: Instant,
    /// In this round, a replica was offline, or none was known.
    lacks_response: bool,
    has_waited: bool,
    has_controller: bool,
}

impl ReplicaSet<'_> {
    pub(super) fn new(state: &BrokerState, shard: u16, begun: Instant) -> ReplicaSet<'_> {
        ReplicaSet {
            state,
            shard,
            begun,
            lacks_response: false,
            has_waited: false,
            has_controller: false,
        }
    }
}

impl OtherReplicas for ReplicaSet<'_> {
    fn addresses(&mut self) -> Vec<String> {
        let (config, dial) = (&self.state.config, &self.state.dial);
        // It needs a runtime of its own, and this thread has one.
        let found = std::thread::scope(|scope| scope.spawn(|| other_replicas(config, dial)).join());
        let (found, has_controller) = found.ok().and_then(Result::ok).unwrap_or_default();
        (self.lacks_response, self.has_controller) = (found.is_empty(), has_controller);
        found.into_iter().collect()
    }

    fn has_controller(&self) -> bool {
        self.has_controller
    }

    fn read(&mut self, address: &str, position: u64, bytes: u32) -> Result<Vec<u8>, String> {
        ask(self.state, self.shard, address, (position, bytes)).map_err(|error| {
            self.lacks_response |= !error.is::<Unavailable>();
            format!("{error:#}")
        })
    }

    fn wait(&mut self, awaited: Awaited) -> Result<bool, DiskError> {
        let config = &self.state.config;
        let (may_help, what) = match awaited {
            // Only a controller knows all replicas: name servers forget slaves.
            Awaited::Range => (
                self.lacks_response || self.state.term.elected.is_none(),
                "the log has a corrupt range",
            ),
            // Without name servers, no slave would ever be found.
            Awaited::LastWrite => (
                self.lacks_response && (!config.namesrv.is_empty() || config.namesrv_url.is_some()),
                "the last write of the log is torn or corrupt",
            ),
        };
        if !may_help || config.skip_unrepaired && self.begun.elapsed() >= config.repair_wait {
            return Ok(false);
        }
        if !std::mem::replace(&mut self.has_waited, true) {
            tracing::warn!(
                shard = self.shard,
                "{what}, and no online replica has it intact. This master \
                 waits: start the other replicas. If none has the range or will return with its \
                 disk, restart this broker with --skip-unrepaired=true, and it serves without the \
                 range after repair_wait"
            );
        }
        std::thread::sleep(PAUSE);
        Ok(true)
    }

    fn report(&mut self, finding: Finding) {
        report(self.shard, finding);
    }
}

impl Executor {
    /// Has the broker start again, so that its shards are opened again.
    pub(super) fn reopen(&self, shard: u16, why: &str) {
        tracing::info!(shard, "the broker starts again: {why}");
        // With a controller, only an election makes a master.
        let is_governed = self.state.control.is_governed() || self.state.term.elected.is_some();
        self.state.change_role(if is_governed { Role::Slave } else { self.state.config.role });
    }

    /// Asks another replica for a range of its log, on a connection of its own. Damage is rare.
    pub(super) fn ask_replica(
        self: &Rc<Self>,
        at: usize,
        address: String,
        position: u64,
        bytes: u32,
    ) {
        let executor = Rc::clone(self);
        self.tasks.spawn(async move {
            let (state, shard) = (Arc::clone(&executor.state), executor.slots[at].number);
            let address = if address.is_empty() { state.master() } else { Some(address) };
            let ask = move || {
                let address = address.context("no name server knows the master")?;
                ask(&state, shard, &address, (position, bytes))
            };
            // An answer may take long, and others need the executor's own threads.
            let asked = executor.runtime.with_threads(1).blocking(ask).await;
            let result = asked.as_deref().map_err(|error| format!("{error:#}"));
            executor.complete(at, Input::ReplicaAnswered { result });
        });
    }

    /// Writes over a damaged range.
    pub(super) fn mend(self: &Rc<Self>, at: usize, position: u64, block: Rc<LogBlock>) {
        let executor = Rc::clone(self);
        let ticket = self.slots[at].deadlines.begin(Instant::now(), Operation::Mend);
        self.tasks.spawn(async move {
            let result = executor.slots[at].disk.mend(position, &block).await;
            executor.ended(at, ticket, Input::Mended { result });
        });
    }
}

/// Logs what a shard found out about damage.
pub(super) fn report(shard: u16, finding: Finding) {
    match finding {
        Finding::Damaged(DamagedRange { from, to, what }) => tracing::error!(
            shard,
            from,
            to,
            what,
            "corrupt range in the log. It is requested from another replica, if there is one, and \
             its consumers wait for that: start any offline replica, or accept the loss with \
             skip_unrepaired. Otherwise reads of these messages fail \
             with Corrupt; all others are served"
        ),
        Finding::Repaired { from, to, replica, was_replayed } => {
            let replica = if replica.is_empty() { "the master" } else { &replica };
            tracing::info!(shard, from, to, replica, "repaired a corrupt range in the log");
            if was_replayed {
                tracing::warn!(
                    shard,
                    from,
                    to,
                    "the broker started without this range. Its messages are served again, but its \
                     changes to topics, groups and offsets, and delayed messages that were due \
                     meanwhile, may be lost"
                );
            }
        }
        Finding::NotRepaired { from, to, why } => {
            tracing::error!(
                shard,
                from,
                to,
                why,
                "a corrupt range in the log cannot be repaired at present"
            );
        }
    }
}

/// Asks a replica for a range of a shard's log. This blocks.
fn ask(
    state: &BrokerState,
    shard: u16,
    address: &str,
    (position, bytes): (u64, u32),
) -> anyhow::Result<Vec<u8>> {
    let target = address.to_socket_addrs()?.next().ok_or_else(|| anyhow!("it has no address"))?;
    let socket = TcpStream::connect_timeout(&target, PATIENCE)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    socket.set_write_timeout(Some(PATIENCE))?;
    let session = state.dial.connector().map(|connector| connector.session(address)).transpose()?;
    let mut stream = BlockingStream::new(socket, session).map_err(explained)?;
    let (mut request, mut buffer) = (Vec::new(), Vec::new());
    let mut handshake = greet(state, shard, &mut request);
    while !handshake.is_done() {
        stream.write_all(&std::mem::take(&mut request))?;
        stream.flush()?;
        let server = handshake.take(&receive(&mut stream, &mut buffer)?, &mut request)?;
        check_member(state, server).map_err(anyhow::Error::msg)?;
    }
    FrameBuilder::new().request(&mut request, Opcode::ReplicateRead, shard, 1, &[], |fbb| {
        ReplicateRead::create(fbb, &ReplicateReadArgs { position, bytes })
    });
    stream.write_all(&request)?;
    stream.flush()?;
    let answer = receive(&mut stream, &mut buffer)?;
    if answer.header.status() != Status::Ok {
        let message = reason(&answer);
        if matches!(answer.header.status(), Status::OffsetOutOfRange | Status::ReadFailed) {
            return Err(Unavailable(message.to_owned()).into());
        }
        bail!("it rejected the request: {message}");
    }
    if answer.run.len() != bytes as usize {
        bail!("it sent {} bytes instead of {bytes}", answer.run.len());
    }
    Ok(answer.run.to_vec())
}

/// Receives one frame.
fn receive<'a>(stream: &mut BlockingStream, buffer: &'a mut Vec<u8>) -> anyhow::Result<Frame<'a>> {
    buffer.resize(HEADER_BYTES, 0);
    stream.read_exact(buffer)?;
    let header =
        frame::parse_header(buffer, FRAME_BYTES_MAX)?.context("its response is truncated")?;
    buffer.resize(header.length.get() as usize, 0);
    stream.read_exact(&mut buffer[HEADER_BYTES..])?;
    frame::parse(buffer, FRAME_BYTES_MAX)?.context("its response is truncated")
}
