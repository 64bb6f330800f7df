//! The bare server: a baseline that does the minimum that a broker must do with incoming messages.
//!
//! One glommio executor reads frames, checks the payload of each record, assigns its offset,
//! checksums its header, indexes it, copies it into blocks, writes the blocks with O_DIRECT, and
//! responds. It has no topics, queues, segments, snapshots, consumers or limits, and shares no code
//! with RingMQ but the layout of a frame's header.
//!
//! So what RingMQ takes beyond it is RingMQ's own cost. What the bare server takes beyond disk and
//! loopback is the cost of the runtime and the kernel. Its files and sockets go through glommio,
//! which is the usual way. The broker has its own ring, so it can be faster.

use super::log::{BLOCK_BYTES, BaselineLog, ResponseWriter, send_acks};
use crate::rig::cpus::{BUSY_POLL, executor_on_broker_cpu};
use crate::rig::process::thread_cpu_seconds;
use crate::rig::raw_disk::{self, FileBlockState, SYNC_INTERVAL};
use crate::rig::testbed::RETENTION_BYTES;
use anyhow::{Context as _, anyhow};
use futures_util::io::AsyncReadExt as _;
use glommio::io::DmaFile;
use glommio::net::{TcpListener, TcpStream};
use ringmq_schema::frame::{FrameHeader, HEADER_BYTES, padded_len};
use ringmq_schema::zerocopy::FromBytes as _;
use std::cell::RefCell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::mpsc;
use std::task::{Poll, Waker};
use std::thread::JoinHandle;
use std::time::Duration;

/// Maximum size of one read, as in the broker.
const READ_BYTES: usize = 256 << 10;

/// A running baseline server that appends produced batches to one file.
pub struct BaselineProduceServer {
    pub address: SocketAddr,
    thread_id: rustix::thread::Pid,
    thread: JoinHandle<anyhow::Result<()>>,
    _dir: tempfile::TempDir,
}

/// Settings of the file that the bare server writes.
#[derive(Debug, Clone, Copy)]
pub struct BareLogConfig {
    /// Length of the file. At its end the server wraps around.
    pub file_bytes: u64,
    pub block_state: FileBlockState,
    pub durable: bool,
}

impl BareLogConfig {
    /// A file that was never written, as long as the log of a testbed's broker.
    pub fn fresh(durable: bool) -> BareLogConfig {
        BareLogConfig { file_bytes: RETENTION_BYTES, block_state: FileBlockState::Fresh, durable }
    }
}

impl BaselineProduceServer {
    /// Starts the server with its file in `dir`. It accepts this many connections.
    pub fn start(
        dir: tempfile::TempDir,
        connections: usize,
        store: BareLogConfig,
    ) -> anyhow::Result<BaselineProduceServer> {
        BaselineProduceServer::with_busy_poll(dir, connections, store, BUSY_POLL)
    }

    /// Starts a server that polls for `busy_poll` before it sleeps.
    pub fn with_busy_poll(
        dir: tempfile::TempDir,
        connections: usize,
        store: BareLogConfig,
        busy_poll: Duration,
    ) -> anyhow::Result<BaselineProduceServer> {
        let path = dir.path().join("bare");
        raw_disk::create_file(&path, store.file_bytes, store.block_state)?;
        let (listening, address) = mpsc::channel();
        let (started, id) = mpsc::channel();
        let thread = std::thread::Builder::new().name("bare".to_owned()).spawn(move || {
            started.send(rustix::thread::gettid())?;
            executor_on_broker_cpu(busy_poll)?.run(async move {
                let file = Rc::new(raw_disk::open(&path, store.durable).await?);
                let log = Rc::new(RefCell::new(BaselineLog::new(store.file_bytes)));
                let syncing = (!store.durable)
                    .then(|| glommio::spawn_local(sync_periodically(Rc::clone(&file))));
                let ended = serve(connections, &listening, &file, &log).await;
                if let Some(syncing) = syncing {
                    syncing.cancel().await;
                }
                file.close_rc().await.map_err(|error| anyhow!("closing the file: {error}"))?;
                ended
            })
        })?;
        let address = address.recv().context("the bare server did not start")?;
        Ok(BaselineProduceServer { address, thread_id: id.recv()?, thread, _dir: dir })
    }

    /// CPU seconds that the server's thread has used.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        thread_cpu_seconds(self.thread_id)
    }

    /// Waits until all its connections are closed.
    pub fn join(self) -> anyhow::Result<()> {
        self.thread.join().ok().context("the bare server panicked")?
    }
}

/// Syncs the file as often as the broker does for ASYNC messages. Otherwise the next sync on this
/// disk, the broker's, would wait for what the disk still holds of this file.
async fn sync_periodically(file: Rc<DmaFile>) {
    loop {
        glommio::timer::sleep(SYNC_INTERVAL).await;
        file.fdatasync().await.expect("the bare server can sync its file");
    }
}

/// Submits block writes, up to the in-flight limit.
fn submit_writes(file: &Rc<DmaFile>, log: &Rc<RefCell<BaselineLog>>) {
    while log.borrow().may_write() {
        let (block, at, acks) = log.borrow_mut().begin_write();
        let file = Rc::clone(file);
        let log = Rc::clone(log);
        glommio::spawn_local(async move {
            file.write_rc_at(Rc::clone(&block), at)
                .await
                .expect("the bare server can write its file");
            send_acks(&acks).await.expect("the bare server can answer");
            log.borrow_mut().complete_write(block);
            submit_writes(&file, &log);
            log.borrow_mut().space_waiters.drain(..).for_each(Waker::wake);
        })
        .detach();
    }
}

async fn serve(
    connections: usize,
    listening: &mpsc::Sender<SocketAddr>,
    file: &Rc<DmaFile>,
    log: &Rc<RefCell<BaselineLog>>,
) -> anyhow::Result<()> {
    let failed = |error| anyhow!("the bare server: {error}");
    let listener = TcpListener::bind("127.0.0.1:0").map_err(failed)?;
    listening.send(listener.local_addr().map_err(failed)?)?;
    let mut tasks = Vec::new();
    for _ in 0..connections {
        let stream = listener.accept().await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        tasks.push(glommio::spawn_local(serve_connection(stream, Rc::clone(file), Rc::clone(log))));
    }
    for task in tasks {
        task.await?;
    }
    Ok(())
}

/// Appends a connection's batches to the log until it is closed.
async fn serve_connection(
    stream: TcpStream,
    file: Rc<DmaFile>,
    log: Rc<RefCell<BaselineLog>>,
) -> anyhow::Result<()> {
    let (mut stream, writer) = stream.split();
    let responses = ResponseWriter::new(writer);
    let mut buffer = vec![0; READ_BYTES];
    let mut filled = 0;
    loop {
        let count = stream.read(&mut buffer[filled..]).await?;
        if count == 0 {
            return Ok(());
        }
        filled += count;
        let mut at = 0;
        while let Some(head) = buffer[at..filled].get(..HEADER_BYTES) {
            let header = FrameHeader::read_from_bytes(head).ok().context("a header")?;
            let end = at + header.length.get() as usize;
            if end > filled {
                let needed = (end - at).max(buffer.len());
                buffer.resize(needed, 0);
                break;
            }
            let table = at + HEADER_BYTES;
            let records = table + padded_len(header.table_bytes.get() as usize);
            log.borrow_mut().verify_and_index_records(&mut buffer[records..end])?;
            append_bytes(&file, &log, &buffer[table..end]).await;
            log.borrow_mut().pending_acks.push((Rc::clone(&responses), header.correlation.get()));
            at = end;
        }
        buffer.copy_within(at..filled, 0);
        filled -= at;
        submit_writes(&file, &log);
    }
}

/// Copies bytes into blocks, and waits while none is free.
async fn append_bytes(file: &Rc<DmaFile>, log: &Rc<RefCell<BaselineLog>>, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        let copied = log.borrow_mut().copy_bytes_that_fit(bytes);
        bytes = &bytes[copied..];
        while log.borrow().block_filled_bytes == BLOCK_BYTES {
            submit_writes(file, log);
            // At the in-flight limit, wait for a write to complete.
            poll_fn(|context| {
                let mut log = log.borrow_mut();
                if log.block_filled_bytes < BLOCK_BYTES {
                    return Poll::Ready(());
                }
                log.space_waiters.push(context.waker().clone());
                Poll::Pending
            })
            .await;
        }
    }
}
