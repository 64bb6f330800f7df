//! Executes a shard's repair actions: fetches ranges from other replicas, overwrites corrupt
//! ranges, and logs findings.

use super::deadline::DiskOperation;
use super::executor::Executor;
use super::master_link::{FRAME_BYTES_MAX, begin_handshake, check_same_replica_set};
use super::state::BrokerState;
use crate::config::BrokerRole;
use crate::control::replica_set::{OtherReplicas, block_on, other_replicas, report_wait};
use anyhow::{Context as _, anyhow, bail};
use ringmq_access::handshake::error_message;
use ringmq_core::interface::{LogBlock, StartupRepairNeed};
use ringmq_core::{
    CorruptRange, CorruptionEvent, DiskError, Input, REPLICA_MAY_HAVE_RANGE, StartupRepairReplicas,
};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame, HEADER_BYTES};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::replicate::{ReplicateRead, ReplicateReadArgs};
use ringmq_service::tls::with_tls_explanation;
use ringmq_tls::BlockingStream;
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for connecting to a replica, and for each read and write.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(3);
/// Backoff before a starting master tries offline replicas again.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// A replica does not have a range. Not retriable.
#[derive(Debug, thiserror::Error)]
#[error("it rejected the request: {0}")]
struct LogRangeUnavailable(String);

/// Blocking access to the other replicas, to repair a shard's log while it is opened.
pub(super) struct RepairSources<'a> {
    state: &'a BrokerState,
    shard: u16,
    /// When the broker began to open its shards.
    started: Instant,
    /// In this round, a replica was offline, or none was known.
    has_unreachable: bool,
    expected_slaves: Vec<u32>,
    /// The expected slaves that no name server has listed in this round.
    unlisted_slaves: Vec<u32>,
    has_waited: bool,
    has_controller: bool,
}

impl RepairSources<'_> {
    pub(super) fn new(state: &BrokerState, shard: u16, started: Instant) -> RepairSources<'_> {
        RepairSources {
            state,
            shard,
            started,
            has_unreachable: false,
            expected_slaves: Vec::new(),
            unlisted_slaves: Vec::new(),
            has_waited: false,
            has_controller: false,
        }
    }
}

impl StartupRepairReplicas for RepairSources<'_> {
    fn addresses(&mut self) -> Vec<String> {
        let config = &self.state.config;
        let dial = &self.state.dial;
        // The query starts its own runtime, which cannot be nested in this thread's.
        let found = std::thread::scope(|scope| scope.spawn(|| other_replicas(config, dial)).join());
        let OtherReplicas { addresses, numbers, has_controller } =
            found.ok().and_then(Result::ok).unwrap_or_default();
        self.unlisted_slaves =
            self.expected_slaves.iter().copied().filter(|it| !numbers.contains(it)).collect();
        self.has_unreachable = addresses.is_empty() || !self.unlisted_slaves.is_empty();
        self.has_controller = has_controller;
        addresses.into_iter().collect()
    }

    fn expect_slaves(&mut self, replica_numbers: Vec<u32>) {
        self.expected_slaves = replica_numbers;
    }

    fn has_controller(&self) -> bool {
        self.has_controller
    }

    fn read(&mut self, address: &str, position: u64, bytes: u32) -> Result<Vec<u8>, String> {
        fetch_range(self.state, self.shard, address, position, bytes).map_err(|error| {
            self.has_unreachable |= !error.is::<LogRangeUnavailable>();
            format!("{error:#}")
        })
    }

    fn wait_for_retry(&mut self, awaited: StartupRepairNeed) -> Result<bool, DiskError> {
        let config = &self.state.config;
        let forget = format!("`ringmq cluster forget {} --number N`", config.broker);
        let is_elected = self.state.role_state.elected.is_some();
        let (may_help, advice) = match awaited {
            // Only a controller knows all replicas: name servers forget slaves.
            StartupRepairNeed::CorruptRange => (
                self.has_unreachable || !is_elected,
                format!(
                    "the log has a corrupt range, and no online replica has it intact. This master \
                     waits: start the other replicas. An empty one counts as offline, because its \
                     disk may not be mounted; if that disk is lost, run {forget}. If none has the \
                     range or will return with its disk, restart this broker with \
                     --skip-unrepaired=true, and it serves without the range after repair_wait"
                ),
            ),
            // Without name servers, no slave would ever be found.
            StartupRepairNeed::TornLastWrite => (
                self.has_unreachable
                    && (!config.namesrv.is_empty() || config.namesrv_url.is_some()),
                format!(
                    "after a crash, the end of the log may be lost, and an offline slave may have \
                     it. This master waits: start its slaves {:?}, also stopped ones. If one will \
                     not return, start this broker once with --skip-unrepaired=true: after \
                     repair_wait, it serves what the other slaves have. Then run {forget}",
                    self.expected_slaves
                ),
            ),
        };
        if !may_help || config.skip_unrepaired && self.started.elapsed() >= config.repair_wait {
            return Ok(false);
        }
        if !std::mem::replace(&mut self.has_waited, true) {
            self.state.control.mark_recovery_waiting();
            tracing::warn!(
                shard = self.shard,
                stopped_slaves = ?self.unlisted_slaves,
                "{advice}"
            );
        }
        let dial = &self.state.dial;
        let report = || block_on(report_wait(config, dial, &advice));
        _ = std::thread::scope(|scope| scope.spawn(report).join());
        std::thread::sleep(RETRY_BACKOFF);
        Ok(true)
    }

    fn report(&mut self, finding: CorruptionEvent) {
        log_corruption_event(self.shard, finding);
    }
}

impl Executor {
    /// Requests a restart of the broker, so that its shards are reopened.
    pub(super) fn request_restart(&self, shard: u16, reason: &str) {
        tracing::info!(shard, "the broker starts again: {reason}");
        // With a controller, only an election makes a master.
        let has_controller =
            self.state.control.has_controller() || self.state.role_state.elected.is_some();
        self.state.request_restart_in_role(if has_controller {
            BrokerRole::Slave
        } else {
            self.state.config.role
        });
    }

    /// Fetches a log range from another replica. It opens a new connection, because corruption is
    /// rare.
    pub(super) fn fetch_from_replica(
        self: &Rc<Self>,
        slot_index: usize,
        address: String,
        position: u64,
        bytes: u32,
    ) {
        let executor = Rc::clone(self);
        self.tasks.spawn(async move {
            let state = Arc::clone(&executor.state);
            let shard = executor.slots[slot_index].number;
            let address = if address.is_empty() { state.master_address() } else { Some(address) };
            let fetch = move || {
                let address = address.context("no name server knows the master")?;
                fetch_range(&state, shard, &address, position, bytes)
            };
            // The response may take long, and others need the executor's own threads.
            let fetched = executor.runtime.with_own_thread_pool(1).blocking(fetch).await;
            let result =
                fetched.as_deref().map_err(|error| match error.is::<LogRangeUnavailable>() {
                    true => format!("{error:#}"),
                    false => format!("{error:#} ({REPLICA_MAY_HAVE_RANGE})"),
                });
            executor.pass_completion_to_shard(slot_index, Input::ReplicaResponse { result });
        });
    }

    /// Overwrites a corrupt range with intact data.
    pub(super) fn repair_range(
        self: &Rc<Self>,
        slot_index: usize,
        position: u64,
        block: Rc<LogBlock>,
    ) {
        let executor = Rc::clone(self);
        let ticket =
            self.slots[slot_index].disk_timeouts.begin(Instant::now(), DiskOperation::Repair);
        self.tasks.spawn(async move {
            let result = executor.slots[slot_index].disk.repair(position, &block).await;
            executor.finish_operation(slot_index, ticket, Input::RepairWritten { result });
        });
    }
}

/// Logs a shard's finding about corruption.
pub(super) fn log_corruption_event(shard: u16, finding: CorruptionEvent) {
    match finding {
        CorruptionEvent::Detected(CorruptRange { from, to, reason: what }) => tracing::error!(
            shard,
            from,
            to,
            what,
            "corrupt range in the log. It is requested from another replica, if there is one, and \
             its consumers wait for that: start any offline replica, or accept the loss with \
             skip_unrepaired. Otherwise reads of these messages fail \
             with Corrupt; all others are served"
        ),
        CorruptionEvent::Repaired { from, to, replica, needs_replay: was_replayed } => {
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
        CorruptionEvent::NotRepaired { from, to, reason: why } => {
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

/// Fetches a range of a shard's log from a replica. This blocks.
fn fetch_range(
    state: &BrokerState,
    shard: u16,
    address: &str,
    position: u64,
    bytes: u32,
) -> anyhow::Result<Vec<u8>> {
    let target = address.to_socket_addrs()?.next().ok_or_else(|| anyhow!("it has no address"))?;
    let socket = TcpStream::connect_timeout(&target, REPLICA_TIMEOUT)?;
    socket.set_read_timeout(Some(REPLICA_TIMEOUT))?;
    socket.set_write_timeout(Some(REPLICA_TIMEOUT))?;
    let session =
        state.dial.connector().map(|connector| connector.new_session(address)).transpose()?;
    let mut stream = BlockingStream::new(socket, session).map_err(with_tls_explanation)?;
    let mut request = Vec::new();
    let mut buffer = Vec::new();
    let mut handshake = begin_handshake(state, shard, &mut request);
    while !handshake.is_done() {
        stream.write_all(&std::mem::take(&mut request))?;
        stream.flush()?;
        let server =
            handshake.handle_response(&receive_frame(&mut stream, &mut buffer)?, &mut request)?;
        check_same_replica_set(state, server).map_err(anyhow::Error::msg)?;
    }
    FrameBuilder::new().request(&mut request, Opcode::ReplicateRead, shard, 1, &[], |fbb| {
        ReplicateRead::create(fbb, &ReplicateReadArgs { position, bytes })
    });
    stream.write_all(&request)?;
    stream.flush()?;
    let response = receive_frame(&mut stream, &mut buffer)?;
    if response.header.status() != Status::Ok {
        let message = error_message(&response);
        if response.header.status() == Status::OffsetOutOfRange {
            return Err(LogRangeUnavailable(message.to_owned()).into());
        }
        bail!("it rejected the request: {message}");
    }
    if response.records.len() != bytes as usize {
        bail!("it sent {} bytes instead of {bytes}", response.records.len());
    }
    Ok(response.records.to_vec())
}

fn receive_frame<'a>(
    stream: &mut BlockingStream,
    buffer: &'a mut Vec<u8>,
) -> anyhow::Result<Frame<'a>> {
    buffer.resize(HEADER_BYTES, 0);
    stream.read_exact(buffer)?;
    let header =
        frame::parse_header(buffer, FRAME_BYTES_MAX)?.context("its response is truncated")?;
    buffer.resize(header.length.get() as usize, 0);
    stream.read_exact(&mut buffer[HEADER_BYTES..])?;
    frame::parse(buffer, FRAME_BYTES_MAX)?.context("its response is truncated")
}
