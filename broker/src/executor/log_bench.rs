//! One executor with one shard and its disk, and no sockets, for benchmarks of the log alone.
//!
//! Everything from a request's bytes to the device is the broker's own code. The responses are
//! dropped.

use super::executor::{Executor, RequestArrival};
use super::file_budget::FileBudget;
use super::mesh::{ExecutorMesh, MeshMessage};
use super::state::{AccessServices, BackgroundThreads, BrokerParts, BrokerState, RoleState};
use super::{inbox, open_shards, shut_down, tick};
use crate::config::live::LiveConfig;
use crate::config::{BrokerConfig, Layers};
use crate::control::ControlPlaneState;
use crate::data_dir::{DataDir, DataDirOwner};
use crate::disk::blocking_pool::{self, BlockingPool};
use crate::disk::removal::RemovalQueue;
use crate::net::transfer::TransferPool;
use crate::sys::runtime::IoRuntime;
use anyhow::{Context, anyhow};
use ringmq_core::{ConnectionId, ShardMetrics};
use ringmq_schema::frame;
use ringmq_service::tls::PeerDialer;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// There is no connection with this number.
const NO_CONNECTION: ConnectionId = u32::MAX as ConnectionId;
/// Interval for polling a condition.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// A shard that only the benchmark uses.
#[derive(Clone)]
pub struct BenchShard {
    executor: Rc<Executor>,
}

impl std::fmt::Debug for BenchShard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BenchShard").field("stats", &self.stats()).finish()
    }
}

impl BenchShard {
    /// Submits a complete request frame to the shard.
    pub fn request(&self, bytes: &[u8]) {
        let frame = frame::parse(bytes, u32::MAX).ok().flatten().expect("a whole frame is given");
        self.executor.submit_request(
            RequestArrival { now: self.executor.state.now(), waited_us: 0 },
            0,
            NO_CONNECTION,
            None,
            frame,
            bytes,
        );
    }

    /// Submits a request that creates a topic, and returns the topic's ID.
    pub async fn create_topic(&self, request: &[u8]) -> u32 {
        self.request(request);
        loop {
            // Changes wait here for a name server, and there is none.
            if let Some(topic) = self.executor.state.control.take_outgoing().topics.pop() {
                return topic.id;
            }
            self.executor.runtime.sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits while too many bytes wait for the device, as the reader of a connection does.
    pub async fn wait_for_capacity(&self) {
        self.executor.paused_readers.wait_while(|| self.executor.should_pause_reading(0)).await;
    }

    /// Waits until `condition` holds for the shard's statistics.
    pub async fn wait_until(&self, condition: impl Fn(&ShardMetrics) -> bool) {
        while !condition(&self.stats()) {
            self.executor.runtime.sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the shard's statistics.
    pub fn stats(&self) -> ShardMetrics {
        self.executor.slots[0].shard.borrow().metrics()
    }

    /// Returns how many retired segments were reused.
    pub fn recycled_segments(&self) -> u64 {
        self.executor.state.control.recycled_segments.load(Ordering::Relaxed)
    }
}

/// Opens the log in `config.data_dir` on this thread, runs `work`, and stops the shard gracefully.
pub fn run<T>(config: BrokerConfig, work: impl AsyncFnOnce(&BenchShard) -> T) -> anyhow::Result<T> {
    config.check()?;
    crate::sys::make_malloc_keep_freed_memory();
    ringmq_blocks::keep_memory_prefaulted(config.memory_budget().preallocated);
    let owner = DataDirOwner { cluster: &config.cluster, broker: &config.broker, broker_id: 0 };
    let data = DataDir::open(&config.data_dir, owner, 1, Some(1))?;
    let kind = crate::preflight::check_host_and_choose_runtime(
        &data.disk_probe_file(),
        config.runtime,
        1,
        1024,
    )?
    .kind;
    let (mesh, mut wake_sockets) = ExecutorMesh::new(1)?;
    let (transfers, _) = TransferPool::new(0, Duration::ZERO, &[0])?;
    let (pool, jobs) = BlockingPool::new(1);
    let (removals, remover) = RemovalQueue::new();
    let threads = BackgroundThreads { blocking_pool: pool, removals, transfers };
    let state = standalone_state(config, data, mesh, threads)?;
    let threads = jobs.into_iter().map(|jobs| {
        let pool_state = Arc::clone(&state);
        std::thread::spawn(move || {
            blocking_pool::run(&jobs, &pool_state.threads.removals, |shard, done| {
                pool_state.mesh.send(0, MeshMessage::FileJobDone { shard, done });
            });
        })
    });
    let threads: Vec<_> = threads.chain([std::thread::spawn(move || remover.run())]).collect();
    let wake_socket = wake_sockets.pop().context("an executor has an ear")?;
    let executor_state = Arc::clone(&state);
    let result = kind.run(None, Duration::ZERO, async |runtime| {
        drive(executor_state, wake_socket, runtime, work).await
    });
    state.threads.blocking_pool.stop();
    state.threads.removals.stop();
    for thread in threads {
        thread.join().map_err(|_| anyhow!("a thread beside the executor panicked"))?;
    }
    result?
}

/// Returns the state of a broker without a control plane, which has an executor for each shard.
pub(super) fn standalone_state(
    mut config: BrokerConfig,
    data_dir: DataDir,
    mesh: ExecutorMesh,
    threads: BackgroundThreads,
) -> anyhow::Result<Arc<BrokerState>> {
    Ok(Arc::new(BrokerState::new(BrokerParts {
        role_state: RoleState::new(config.role, config.role, None),
        live: LiveConfig::open(&mut config, Layers::default())?,
        disk_spaces: data_dir.disk_spaces(&config)?,
        executors: data_dir.shards().into(),
        control: Arc::new(ControlPlaneState::new(data_dir.shards())),
        config,
        data_dir,
        access: AccessServices::default(),
        files: FileBudget::UNLIMITED,
        instance: 1,
        dial: PeerDialer::default(),
        mesh,
        threads,
    })))
}

async fn drive<T>(
    state: Arc<BrokerState>,
    wake_socket: std::os::unix::net::UnixStream,
    runtime: IoRuntime,
    work: impl AsyncFnOnce(&BenchShard) -> T,
) -> anyhow::Result<T> {
    let slots = open_shards(0, &state, &runtime)?;
    let executor = Executor::new(0, Arc::clone(&state), slots, runtime.clone());
    executor.loops.spawn(inbox::receive(Rc::clone(&executor), wake_socket));
    executor.loops.spawn(Rc::clone(&executor).run_turn_loop());
    executor.loops.spawn(Rc::clone(&executor).run_reader_resume_loop());
    executor.loops.spawn(Rc::clone(&executor.slots[0].disk).run_zero_fill());
    executor.execute_actions(0);
    executor.loops.spawn(tick::run(Rc::clone(&executor)));
    let shard = BenchShard { executor: Rc::clone(&executor) };
    while !state.all_ready() {
        runtime.sleep(POLL_INTERVAL).await;
    }
    let result = work(&shard).await;
    drop(shard);
    state.stop();
    executor.finished.wait().await;
    shut_down(executor).await;
    Ok(result)
}
