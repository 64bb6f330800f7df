//! One executor with one shard and its disk, and no sockets, for benchmarks of the log alone.
//!
//! Everything from a request's bytes to the device is the broker's own code. The answers are
//! dropped.

use super::executor::Executor;
use super::mesh::{Mesh, Parcel};
use super::state::{BrokerState, Checks, RoleState, Threads};
use super::{end, open_shards, parcels, tick};
use crate::config::live::Live;
use crate::config::{BrokerConfig, Layers};
use crate::control::Shared;
use crate::data_dir::{DataDir, Owner};
use crate::disk::beside::{self, Beside};
use crate::disk::removal::Removals;
use crate::net::transfer::Transfers;
use crate::sys::runtime::Runtime;
use anyhow::{Context, anyhow};
use ringmq_core::{ConnectionId, Figures};
use ringmq_schema::frame;
use ringmq_service::tls::Dial;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// There is no connection with this number.
const NOBODY: ConnectionId = u32::MAX as ConnectionId;
/// Pause between two checks of a condition.
const LOOK: Duration = Duration::from_micros(100);

/// A shard that only the benchmark uses.
#[derive(Clone)]
pub struct Alone {
    executor: Rc<Executor>,
}

impl std::fmt::Debug for Alone {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Alone").field("figures", &self.figures()).finish()
    }
}

impl Alone {
    /// Gives the shard a whole request frame.
    pub fn request(&self, bytes: &[u8]) {
        let frame = frame::parse(bytes, u32::MAX).ok().flatten().expect("a whole frame is given");
        self.executor.request((self.executor.state.now(), 0), 0, (NOBODY, None), frame, bytes);
    }

    /// Asks for a new topic, and returns its id.
    pub async fn create_topic(&self, request: &[u8]) -> u32 {
        self.request(request);
        loop {
            // Changes wait here for a name server, and there is none.
            if let Some(topic) = self.executor.state.control.take_outgoing().topics.pop() {
                return topic.id;
            }
            self.executor.runtime.sleep(LOOK).await;
        }
    }

    /// Waits while too many bytes wait for the device, as the reader of a connection does.
    pub async fn room(&self) {
        self.executor.congested.wait_while(|| self.executor.is_congested(0)).await;
    }

    /// Waits until `holds` returns true for the shard's figures.
    pub async fn until(&self, holds: impl Fn(&Figures) -> bool) {
        while !holds(&self.figures()) {
            self.executor.runtime.sleep(LOOK).await;
        }
    }

    /// Returns the shard's figures.
    pub fn figures(&self) -> Figures {
        self.executor.slots[0].shard.borrow().figures()
    }

    /// Returns how many retired segments became new ones.
    pub fn recycled(&self) -> u64 {
        self.executor.state.control.recycled.load(Ordering::Relaxed)
    }
}

/// Opens the log in `config.data_dir` on this thread, runs `work`, and stops the shard in order.
pub fn run<T>(mut config: BrokerConfig, work: impl AsyncFnOnce(&Alone) -> T) -> anyhow::Result<T> {
    config.check()?;
    crate::sys::keep_freed_blocks();
    ringmq_blocks::keep_ready(config.memory().ready);
    let owner = Owner { cluster: &config.cluster, broker: &config.broker, broker_id: 0 };
    let data = DataDir::open(&config.data_dir, owner, 1, Some(1))?;
    let kind = crate::preflight::check(&data.probe_path(), config.runtime, 1, 1024)?.kind;
    let (mesh, mut ears) = Mesh::new(1)?;
    let (transfers, _) = Transfers::new(0, Duration::ZERO, &[0])?;
    let (beside, jobs) = Beside::new(1);
    let (removals, remover) = Removals::new();
    let (shared, threads) = (Arc::new(Shared::new(1)), Threads { beside, removals, transfers });
    let term = RoleState::new(config.role, config.role, None);
    let live = Live::open(&mut config, Layers::default())?;
    let rooms = data.rooms(&config)?;
    let state = Arc::new(BrokerState::new(
        (config, live, term, Checks::default()),
        (data, rooms),
        1,
        1,
        (shared, Dial::default()),
        mesh,
        threads,
    ));
    let threads = jobs.into_iter().map(|jobs| {
        let told = Arc::clone(&state);
        std::thread::spawn(move || {
            beside::run(&jobs, &told.threads.removals, |shard, done| {
                told.mesh.send(0, Parcel::Beside { shard, done });
            });
        })
    });
    let threads: Vec<_> = threads.chain([std::thread::spawn(move || remover.run())]).collect();
    let ear = ears.pop().context("an executor has an ear")?;
    let driving = Arc::clone(&state);
    let result =
        kind.run(None, Duration::ZERO, async |runtime| drive(driving, ear, runtime, work).await);
    state.threads.beside.end();
    state.threads.removals.end();
    for thread in threads {
        thread.join().map_err(|_| anyhow!("a thread beside the executor panicked"))?;
    }
    result?
}

async fn drive<T>(
    state: Arc<BrokerState>,
    ear: std::os::unix::net::UnixStream,
    runtime: Runtime,
    work: impl AsyncFnOnce(&Alone) -> T,
) -> anyhow::Result<T> {
    let slots = open_shards(0, &state, &runtime)?;
    let executor = Executor::new(0, Arc::clone(&state), slots, runtime.clone());
    executor.loops.spawn(parcels::receive(Rc::clone(&executor), ear));
    executor.loops.spawn(Rc::clone(&executor).turns());
    executor.loops.spawn(Rc::clone(&executor).relieve());
    executor.loops.spawn(Rc::clone(&executor.slots[0].disk).write_ahead());
    executor.carry_out(0);
    executor.loops.spawn(tick::run(Rc::clone(&executor)));
    let alone = Alone { executor: Rc::clone(&executor) };
    while !state.all_ready() {
        runtime.sleep(LOOK).await;
    }
    let result = work(&alone).await;
    drop(alone);
    state.stop();
    executor.finished.wait().await;
    end(executor).await;
    Ok(result)
}
