//! An executor with real files and sockets, for unit tests.

use super::executor::Executor;
use super::inbox;
use super::log_bench::standalone_state;
use super::mesh::{ExecutorMesh, MeshMessage};
use super::state::BackgroundThreads;
use crate::config::{BrokerConfig, ByteSize};
use crate::data_dir::{DataDir, DataDirOwner};
use crate::disk::blocking_pool::{BlockingPool, FileJob};
use crate::disk::names::file_name;
use crate::disk::removal::RemovalQueue;
use crate::net::connection::Connection;
use crate::net::transfer::TransferPool;
use crate::sys::runtime::IoRuntime;
use crate::sys::runtime::tests::on_runtime;
use ringmq_test_support::WAIT_TIMEOUT;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

pub(super) const SEGMENT: u64 = 4 << 20;
pub(super) const CONTENT_FROM: u64 = 1 << 20;

pub(super) fn content(position: u64, bytes: usize) -> Vec<u8> {
    (position..).take(bytes).map(|at| (at / 11) as u8).collect()
}

/// Makes the first of a broker's two executors, with a transfer thread and without listeners.
async fn test_executor(path: &Path, runtime: &IoRuntime) -> (Rc<Executor>, Receiver<FileJob>) {
    let config = BrokerConfig {
        data_dir: path.to_owned(),
        segment_bytes: ByteSize(SEGMENT),
        first_segment_bytes: ByteSize(SEGMENT),
        zero_ahead_bytes: ByteSize(0),
        transfer_bytes: ByteSize::mib(1),
        ..BrokerConfig::default()
    };
    let owner = DataDirOwner { cluster: "c", broker: "b", broker_id: 0 };
    let data = DataDir::open(path, owner, 2, None).unwrap();
    let (mesh, mut wake_sockets) = ExecutorMesh::new(2).unwrap();
    let (transfers, mut workers) = TransferPool::new(1, Duration::ZERO, &[0, 0]).unwrap();
    let (pool, mut jobs) = BlockingPool::new(2);
    let (removals, _) = RemovalQueue::new();
    let threads = BackgroundThreads { blocking_pool: pool, removals, transfers };
    let state = standalone_state(config, data, mesh, threads).unwrap();
    let worker = workers.remove(0);
    let worker_state = Arc::clone(&state);
    std::thread::spawn(move || {
        worker.run(|result| {
            worker_state.mesh.send(result.executor, MeshMessage::TransferDone(result));
        });
    });
    let slots = super::open_shards(0, &state, runtime).unwrap();
    let executor = Executor::new(0, state, slots, runtime.clone());
    executor.loops.spawn(inbox::receive(Rc::clone(&executor), wake_sockets.remove(0)));
    executor.loops.spawn(Rc::clone(&executor).run_turn_loop());
    executor.loops.spawn(Rc::clone(&executor).run_reader_resume_loop());
    executor.execute_actions(0);
    wait_until(runtime, || executor.slots[0].disk.pin_segment(0, SEGMENT).is_some()).await;
    let log = path.join("shard-0000").join(file_name(0));
    let file = std::fs::File::options().write(true).open(log).unwrap();
    let bytes = content(CONTENT_FROM, (SEGMENT - CONTENT_FROM) as usize);
    file.write_all_at(&bytes, CONTENT_FROM).unwrap();
    file.sync_all().unwrap();
    (executor, jobs.remove(0))
}

pub(super) async fn wait_until(runtime: &IoRuntime, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < WAIT_TIMEOUT, "it never came");
        runtime.sleep(Duration::from_micros(200)).await;
    }
}

async fn stop_executor(executor: Rc<Executor>) {
    executor.connections.close_all();
    executor.state.threads.transfers.stop();
    wait_until(&executor.runtime, || executor.tasks.running() == 0).await;
    executor.end_event_loops();
    executor.loops.join_all().await;
    executor.slots[0].disk.close();
}

pub(super) fn on_executor(test: impl AsyncFnOnce(Rc<Executor>, Receiver<FileJob>)) {
    let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
    on_runtime(async |runtime| {
        let (executor, jobs) = test_executor(dir.path(), &runtime).await;
        test(Rc::clone(&executor), jobs).await;
        stop_executor(executor).await;
    });
}

pub(super) fn connect_client(executor: &Rc<Executor>) -> (Rc<Connection>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (server, _) = listener.accept().unwrap();
    (executor.connections.add(server.into(), None, &executor.runtime, false), client)
}
