//! Executors: one for each CPU, each with its shards, its connections and its part of the mesh.
//!
//! Invariants:
//! - a shard, its disk and its connections live on one thread. Other executors reach them only by
//!   parcels;
//! - every task has an owner that waits for it ([`Tasks`](crate::sys::runtime::Tasks)). Loops end
//!   by a flag and are not cancelled, because glommio leaks tasks that are cancelled or left
//!   behind;
//! - a panic on an executor ends the process.

pub(crate) mod accept;
mod access;
mod alarm;
pub mod alone;
mod altered;
pub(crate) mod audit;
pub(crate) mod deadline;
pub(crate) mod device;
mod dispatch;
#[expect(clippy::module_inception, reason = "the type that the folder is about")]
pub(crate) mod executor;
mod lending;
mod link;
pub(crate) mod loans;
pub(crate) mod mesh;
mod operator;
mod parcels;
mod quotas;
mod repair;
mod serve;
mod settings;
mod staging;
pub(crate) mod state;
pub(crate) mod tick;

use crate::data_dir::random_id;
use crate::disk::memory::BlockMemory;
use crate::disk::recovery::{RecoveryFiles, last_page};
use crate::disk::{Disk, Limits, truncated};
use crate::sys::runtime::{EndsProcessOnPanic, Kind, Runtime};
use anyhow::{Context, anyhow};
use ringmq_core::{DamagedRange, Outbox, Replica};
use state::BrokerState;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use self::executor::{Executor, Slot};

/// Longest time that an executor without its own CPU polls: as long as one sleep and wake-up take.
/// Clients may need the CPU.
const SHARED_BUSY_POLL: Duration = Duration::from_micros(25);
/// Time for connections to take their last answers when the broker stops.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// What one executor needs to start.
pub(crate) struct Start {
    pub(crate) executor: usize,
    pub(crate) state: Arc<BrokerState>,
    /// The end at which the executor hears of parcels.
    pub(crate) ear: UnixStream,
    /// Only the first executor has the listener.
    pub(crate) listener: Option<socket2::Socket>,
    pub(crate) cpu: Option<usize>,
    pub(crate) kind: Kind,
    /// Receives one message: the shards are open, or why they are not.
    pub(crate) opened: Sender<anyhow::Result<()>>,
    /// Receives a message when every executor has opened its shards, and is closed without one if
    /// an executor could not.
    pub(crate) go: Receiver<()>,
}

/// Starts an executor on a thread of its own.
pub(crate) fn spawn(start: Start) -> anyhow::Result<JoinHandle<anyhow::Result<()>>> {
    let thread = std::thread::Builder::new().name(format!("ringmq-core-{}", start.executor));
    let thread = thread.spawn(move || {
        let _ends_process = EndsProcessOnPanic;
        // A sleeping CPU takes long to wake, some 50 µs on virtual machines. A client with one
        // message in flight pays that twice: when its request arrives and when its write has ended.
        // So executors poll for a while before they sleep.
        let busy_poll = Duration::from_micros(start.state.config.busy_poll_us.into());
        let busy_poll =
            if start.cpu.is_some() { busy_poll } else { busy_poll.min(SHARED_BUSY_POLL) };
        let opened = start.opened.clone();
        let ended =
            start.kind.run(start.cpu, busy_poll, async |runtime| serve(start, runtime).await);
        if let Err(error) = &ended {
            // The thread that waits for these shards reports why they do not open.
            let _ = opened.send(Err(anyhow!("{error:#}")));
        }
        ended
    });
    thread.context("cannot start a thread")
}

async fn serve(start: Start, runtime: Runtime) {
    let Start { executor: id, state, ear, listener, opened, go, .. } = start;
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
    if go.recv().is_err() {
        return;
    }
    runtime.serves();
    let executor = Executor::new(id, state, slots, runtime);
    executor.loops.spawn(parcels::receive(Rc::clone(&executor), ear));
    executor.loops.spawn(Rc::clone(&executor).turns());
    executor.loops.spawn(Rc::clone(&executor).relieve());
    for at in 0..executor.slots.len() {
        executor.loops.spawn(Rc::clone(&executor.slots[at].disk).write_ahead());
        executor.carry_out(at);
        if executor.state.follows() {
            executor.loops.spawn(Rc::clone(&executor).follow(at));
        }
    }
    executor.loops.spawn(tick::run(Rc::clone(&executor)));
    if let Some(listener) = listener {
        accept::start(&executor, listener);
    }
    executor.finished.wait().await;
    end(executor).await;
}

/// Recovers the shards of an executor, one after the other. This blocks the thread: nothing is
/// served yet.
fn open_shards(
    id: usize,
    state: &Arc<BrokerState>,
    runtime: &Runtime,
) -> anyhow::Result<Vec<Slot>> {
    let (mut slots, begun) = (Vec::new(), Instant::now());
    for number in (0..state.shards()).filter(|shard| state.executor_of(*shard) == id) {
        let folder = state.data.shard_path(number);
        let mut config = state.config.shard(number, state.shards(), state.data.log_id(number));
        config.rates = Arc::clone(&state.rates);
        state.live.complete(&mut config);
        config.format = state.data.format();
        config.format_max = state.data.format_max();
        if state.rooms.all().len() > 1 {
            // See `disk/staging.rs`.
            config.staging_bytes = 0;
        }
        config.replication.epoch_id = random_id();
        config.replication.replica_id = state.term.replica_id;
        config.replication.elected = state.term.elected.clone();
        let mut files = RecoveryFiles::open(folder.clone())?;
        let limits = Limits {
            zero_ahead_bytes: state.config.zero_ahead_bytes.0,
            reads_max: state.config.reads_in_flight,
            writes_max: state.config.units_in_flight,
            segment_bytes: state.config.segment_bytes.0,
        };
        files.restore_lengths(&config)?;
        if let Some(page) = last_page(&folder) {
            let (to, bytes_max) = (state.data.truncated_path(), state.config.save_truncated_bytes);
            truncated::save(&mut files, &page, number, &to, bytes_max.0)?;
        }
        let spares = files.take_spares(limits.segment_bytes);
        state.threads.removals.remove(files.take_leaving());
        let (mut out, now) = (Outbox::default(), state.now());
        let others = &mut repair::ReplicaSet::new(state, number, begun);
        let opened = Replica::open(
            config,
            state.follows(),
            BlockMemory,
            (&mut files, others),
            now,
            &mut out,
        );
        let shard = opened
            .with_context(|| format!("shard {number} in {} does not open", folder.display()))?;
        if let Some(settings) = shard.shared_settings()
            && state.live.adopt_newer(settings)
        {
            state.settings_changed();
            state.store_settings();
        }
        files.mark();
        // A slave may have removed segments.
        let disk = Disk::new(folder, files.list(), spares, limits, runtime);
        let figures = shard.figures();
        if figures.torn_bytes > 0 {
            tracing::warn!(
                shard = number,
                bytes = figures.torn_bytes,
                "truncated an incomplete write at the end of the log"
            );
        }
        for DamagedRange { from, to, what } in shard.damage() {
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
        tracing::info!(
            shard = number,
            records = figures.replayed,
            end = figures.flushed,
            "recovered"
        );
        slots.push(Slot::new(number, shard, disk, out));
    }
    Ok(slots)
}

/// Sends the last answers, then ends every task. Everything that began has ended or had its time.
async fn end(executor: Rc<Executor>) {
    executor.flush();
    within(&executor, LAST_WORDS, || !executor.connections.have_output()).await;
    executor.connections.close_all();
    within(&executor, LAST_WORDS, || executor.tasks.running() == 0).await;
    for slot in &executor.slots {
        slot.disk.stop();
    }
    executor.finish();
    within(&executor, LAST_WORDS, || executor.loops.running() == 0).await;
    if executor.tasks.running() == 0 && executor.loops.running() == 0 {
        executor.loops.ended().await;
        for slot in &executor.slots {
            if slot.has_stopped.get() && slot.shard.borrow().failure().is_none() {
                slot.disk.discard_ring();
            }
            slot.disk.close();
        }
    } else {
        tracing::warn!(
            executor = executor.id,
            "some tasks did not end in time and were left behind"
        );
    }
}

/// Waits for a condition, at most for this time.
async fn within(executor: &Executor, limit: Duration, is_done: impl Fn() -> bool) {
    let begun = Instant::now();
    while !is_done() && begun.elapsed() < limit {
        executor.runtime.sleep(Duration::from_millis(1)).await;
    }
}
