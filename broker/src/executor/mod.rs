//! Executors: one for each CPU, each with its shards, its connections and its part of the mesh.
//!
//! Invariants:
//! - a shard, its disk and its connections live on one thread. Other executors reach them only by
//!   mesh messages;
//! - every task has an owner that waits for it ([`TaskGroup`](crate::sys::runtime::TaskGroup)). Loops end
//!   by a flag and are not cancelled, because glommio leaks tasks that are cancelled or left
//!   behind;
//! - a panic on an executor ends the process.

pub(crate) mod accept;
mod access;
mod alarm;
pub(crate) mod audit;
pub(crate) mod deadline;
pub(crate) mod device;
mod dispatch;
#[expect(clippy::module_inception, reason = "the type that the folder is about")]
pub(crate) mod executor;
pub(crate) mod file_budget;
#[cfg(test)]
mod fixture;
mod inbox;
pub mod log_bench;
mod master_link;
pub(crate) mod mesh;
mod operator;
mod quotas;
mod reads;
mod repair;
mod role_change;
mod serve;
mod settings;
mod settings_diff;
mod staging;
pub(crate) mod state;
pub(crate) mod tick;
mod transfer_handoff;
pub(crate) mod transfer_tracker;
mod truncation;

use crate::data_dir::random_id;
use crate::disk::memory::LogBlockAllocator;
use crate::disk::recovery::{RecoveryFiles, read_replica_page};
use crate::disk::{DiskLimits, ShardDisk, truncated};
use crate::sys::runtime::{IoRuntime, PanicExitGuard, RuntimeKind};
use anyhow::{Context, anyhow};
use ringmq_core::config::FlushMode;
use ringmq_core::{CorruptRange, Outbox, ShardReplica};
use state::BrokerState;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use self::executor::{Executor, ShardSlot};

/// Longest time that an executor without its own CPU polls: as long as one sleep and wake-up take.
/// Clients may need the CPU.
const SHARED_BUSY_POLL: Duration = Duration::from_micros(25);
/// Timeout for each step of an executor's shutdown, such as sending the last responses.
const SHUTDOWN_STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// Zeros that all shards together write ahead of their logs before they get messages.
const ZEROS_AT_START_BYTES: u64 = 32 << 20;

/// What one executor needs to start.
pub(crate) struct ExecutorParams {
    pub(crate) executor: usize,
    pub(crate) state: Arc<BrokerState>,
    /// Socket that becomes readable when mesh messages arrive.
    pub(crate) wake_socket: UnixStream,
    /// Only the first executor has the listener.
    pub(crate) listener: Option<socket2::Socket>,
    pub(crate) cpu: Option<usize>,
    /// The NUMA node of `cpu`, if the broker may use several.
    pub(crate) node: Option<usize>,
    pub(crate) runtime_kind: RuntimeKind,
    /// The executor reports here, once, whether its shards opened.
    pub(crate) opened: Sender<anyhow::Result<()>>,
    /// Receives a message when every executor has opened its shards, and is closed without one if
    /// an executor could not.
    pub(crate) start_signal: Receiver<()>,
}

/// Starts an executor on a thread of its own.
pub(crate) fn spawn(start: ExecutorParams) -> anyhow::Result<JoinHandle<anyhow::Result<()>>> {
    let thread = std::thread::Builder::new().name(format!("ringmq-core-{}", start.executor));
    let thread = thread.spawn(move || {
        let _ends_process = PanicExitGuard;
        if let Some(node) = start.node {
            ringmq_blocks::allocate_on_node(node);
        }
        // A sleeping CPU takes long to wake, some 50 µs on virtual machines. A client with one
        // message in flight pays that twice: when its request arrives and when its write has ended.
        // So executors poll for a while before they sleep.
        let busy_poll = Duration::from_micros(start.state.config.busy_poll_us.into());
        let busy_poll =
            if start.cpu.is_some() { busy_poll } else { busy_poll.min(SHARED_BUSY_POLL) };
        let opened = start.opened.clone();
        let result = start
            .runtime_kind
            .run(start.cpu, busy_poll, async |runtime| run_executor(start, runtime).await);
        if let Err(error) = &result {
            // The thread that waits for these shards reports why they do not open.
            let _ = opened.send(Err(anyhow!("{error:#}")));
        }
        result
    });
    thread.context("cannot start a thread")
}

async fn run_executor(start: ExecutorParams, runtime: IoRuntime) {
    let ExecutorParams { executor: id, state, wake_socket, listener, opened, start_signal, .. } =
        start;
    let slots = match open_shards(id, &state, &runtime) {
        Ok(slots) => slots,
        Err(error) => {
            let _ = opened.send(Err(error));
            return;
        }
    };
    let _ = opened.send(Ok(()));
    drop(opened);
    // This blocks the thread: nothing is served yet.
    if start_signal.recv().is_err() {
        return;
    }
    runtime.enable_low_latency_waiting();
    let executor = Executor::new(id, state, slots, runtime);
    executor.loops.spawn(inbox::receive(Rc::clone(&executor), wake_socket));
    executor.loops.spawn(Rc::clone(&executor).run_turn_loop());
    executor.loops.spawn(Rc::clone(&executor).run_reader_resume_loop());
    for slot_index in 0..executor.slots.len() {
        executor.loops.spawn(Rc::clone(&executor.slots[slot_index].disk).run_zero_fill());
        executor.execute_actions(slot_index);
        if executor.state.is_slave() {
            executor.loops.spawn(Rc::clone(&executor).follow_master(slot_index));
        }
    }
    executor.loops.spawn(tick::run(Rc::clone(&executor)));
    if let Some(listener) = listener {
        accept::start(&executor, listener);
    }
    executor.finished.wait().await;
    shut_down(executor).await;
}

fn report_no_staging_ring(flush: FlushMode) {
    let text = "the shards are on several disks, so there is no staging ring: ASYNC messages, pops \
                and commits wait for the device. `staging_bytes = 0` ends this message";
    match flush {
        FlushMode::Async => tracing::warn!("{text}"),
        FlushMode::Sync => tracing::info!("{text}"),
    }
}

/// Recovers the shards of an executor, one after the other. This blocks the thread: nothing is
/// served yet.
fn open_shards(
    id: usize,
    state: &Arc<BrokerState>,
    runtime: &IoRuntime,
) -> anyhow::Result<Vec<ShardSlot>> {
    let mut slots = Vec::new();
    let started = Instant::now();
    for number in (0..state.shards()).filter(|shard| state.executor_of(*shard) == id) {
        let dir = state.data_dir.shard_path(number);
        let mut config =
            state.config.to_shard_config(number, state.shards(), state.data_dir.log_id(number));
        config.rates = Arc::clone(&state.rates);
        state.live_config.fill_shard_config(&mut config);
        config.format = state.data_dir.format();
        config.is_restored = state.data_dir.restored.contains(number);
        let loss_epoch = state.role_state.elected.as_ref().map_or(0, |it| it.loss_epoch);
        let has_lost_end = config.is_restored && !state.is_slave() || loss_epoch > 0;
        if has_lost_end && config.format < ringmq_core::DataFormat::NEWEST {
            tracing::warn!(
                shard = number,
                "new messages get the offsets of lost ones, because the upgrade of this data \
                 directory is not finalized. Consumers that keep their own offsets can skip messages"
            );
        }
        if state.disk_spaces.all().len() > 1 {
            // See `disk/staging.rs`.
            if number == 0 && config.staging_bytes > 0 {
                report_no_staging_ring(config.flush);
            }
            config.staging_bytes = 0;
        }
        config.replication.is_learner = state.is_learner();
        config.replication.epoch_id = random_id();
        config.replication.replica_id = state.role_state.replica_id;
        config.replication.elected = state.role_state.elected.clone();
        let mut files = RecoveryFiles::open(dir.clone())?;
        files.count_reads_in(state.control.begin_recovery(state.role_state.replica_id));
        let limits = DiskLimits {
            zero_ahead_bytes: state.config.zero_ahead_bytes.0,
            zero_ahead_at_start_bytes: ZEROS_AT_START_BYTES / u64::from(state.shards()),
            open_files: state.files.each_shard,
            reads_in_flight_max: state.config.reads_in_flight,
            writes_in_flight_max: state.config.units_in_flight,
            segment_bytes: state.config.segment_bytes.0,
        };
        files.restore_lengths(&config)?;
        if let Some(page) = read_replica_page(&dir) {
            let to = state.data_dir.truncated_messages_dir();
            let bytes_max = state.config.save_truncated_bytes;
            truncated::save_messages(&mut files, &page, number, &to, bytes_max.0)?;
        }
        let spares = files.take_spares(limits.segment_bytes);
        state.threads.removals.remove(files.take_pending_removals());
        let mut out = Outbox::default();
        let now = state.now();
        let others = &mut repair::RepairSources::new(state, number, started);
        let memory = Box::new(LogBlockAllocator);
        let (is_slave, standby) = (state.is_slave(), state.standby().remove(&number));
        let opened = ShardReplica::open(
            config, is_slave, standby, memory, &mut files, others, now, &mut out,
        );
        let shard =
            opened.with_context(|| format!("shard {number} in {} does not open", dir.display()))?;
        if let Some(settings) = shard.replica_set_settings()
            && state.live_config.adopt_settings_unless_older(settings)
        {
            state.broadcast_settings();
            state.persist_replica_set_settings();
        }
        files.write_markers();
        // A slave may have removed segments.
        let disk = ShardDisk::new(dir, files.segment_files(), spares, limits, runtime);
        disk.open_last_segments();
        let stats = shard.metrics();
        if stats.unreplayed_bytes > 0 {
            tracing::warn!(
                shard = number,
                bytes = stats.unreplayed_bytes,
                "discarded a staging ring that does not continue the log: acknowledged messages \
                 may be lost. The segments are an older copy, or the disk has lost flushed writes"
            );
        }
        if stats.torn_bytes > stats.unreplayed_bytes {
            tracing::warn!(
                shard = number,
                bytes = stats.torn_bytes - stats.unreplayed_bytes,
                "truncated an incomplete write at the end of the log"
            );
        }
        for CorruptRange { from, to, reason: what } in shard.corrupt_ranges() {
            tracing::error!(
                shard = number,
                from,
                to,
                what,
                "corrupt range in the log. Reads of these messages fail with Corrupt until they \
                 are repaired from another replica; all others are served. `ringmq log verify` \
                 shows what is affected"
            );
        }
        tracing::info!(shard = number, records = stats.replayed, end = stats.flushed, "recovered");
        slots.push(ShardSlot::new(number, shard, disk, out));
    }
    Ok(slots)
}

/// Sends the last responses, then stops every task. All in-flight work has finished or timed out by
/// now.
async fn shut_down(executor: Rc<Executor>) {
    executor.flush_connections();
    wait_until(&executor, SHUTDOWN_STEP_TIMEOUT, || !executor.connections.have_output()).await;
    executor.connections.close_all();
    // A task that is left behind keeps the data directory locked, so a restart would fail.
    let state = &executor.state;
    let restarts = state.next_role().is_some() || state.control.pending_role().is_some();
    let timeout = if restarts { state.config.disk_timeout } else { Duration::ZERO };
    let timeout = timeout.max(SHUTDOWN_STEP_TIMEOUT);
    wait_until(&executor, timeout, || executor.tasks.running() == 0).await;
    for slot in &executor.slots {
        slot.disk.stop_zero_fill();
    }
    executor.end_event_loops();
    // The last turn of a loop can start another task.
    let has_ended = || executor.tasks.running() == 0 && executor.loops.running() == 0;
    wait_until(&executor, timeout, has_ended).await;
    if has_ended() {
        executor.loops.join_all().await;
        for slot in &executor.slots {
            if slot.has_stopped.get() && slot.shard.borrow().failure().is_none() {
                slot.disk.discard_ring();
            }
            slot.disk.close();
            let standby = slot.shard.borrow_mut().take_standby();
            executor.state.standby().extend(standby.map(|tables| (slot.number, tables)));
        }
    } else {
        tracing::warn!(
            executor = executor.id,
            "some tasks did not end in time and were left behind"
        );
    }
}

/// Waits until `is_done` returns true, or `timeout` has passed.
async fn wait_until(executor: &Executor, timeout: Duration, is_done: impl Fn() -> bool) {
    let started = Instant::now();
    while !is_done() && started.elapsed() < timeout {
        executor.runtime.sleep(Duration::from_millis(1)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::BrokerRole;

    #[test]
    fn a_restart_in_another_role_waits_for_a_slow_task_of_the_last_turn() {
        fixture::on_executor(async |executor, _jobs| {
            let own = Rc::clone(&executor);
            executor.loops.spawn(async move {
                fixture::wait_until(&own.runtime, || own.has_finished()).await;
                let runtime = own.runtime.clone();
                own.tasks.spawn(async move { runtime.sleep(2 * SHUTDOWN_STEP_TIMEOUT).await });
            });
            executor.state.request_restart_in_role(BrokerRole::Slave);
            shut_down(Rc::clone(&executor)).await;
            assert_eq!(executor.tasks.running(), 0);
        });
    }
}
