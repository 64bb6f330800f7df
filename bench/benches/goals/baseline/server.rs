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
use super::thread::{BaselineServer, serve_connections};
use crate::rig::bench_env::BenchEnv;
use crate::rig::cpus::{BUSY_POLL, executor_on_broker_cpu};
use crate::rig::raw_disk::{self, FileBlockState, SYNC_INTERVAL};
use crate::rig::testbed::RETENTION_BYTES;
use anyhow::{Context as _, anyhow};
use futures_util::io::AsyncReadExt as _;
use glommio::io::DmaFile;
use glommio::net::TcpStream;
use ringmq_schema::frame::{FrameHeader, HEADER_BYTES, padded_len};
use ringmq_schema::zerocopy::FromBytes as _;
use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

/// Maximum size of one read, as in the broker.
const READ_BYTES: usize = 256 << 10;

/// Settings of the bare server and its file.
#[derive(Debug, Clone, Copy)]
pub struct BareLogConfig {
    /// Length of the file. At its end the server wraps around.
    pub file_bytes: u64,
    pub block_state: FileBlockState,
    pub durable: bool,
    /// How long the server polls before it sleeps.
    pub busy_poll: Duration,
}

impl BareLogConfig {
    /// A file that was never written, as long as the log of a testbed's broker.
    pub fn fresh(durable: bool) -> BareLogConfig {
        let block_state = FileBlockState::Fresh;
        BareLogConfig { file_bytes: RETENTION_BYTES, block_state, durable, busy_poll: BUSY_POLL }
    }
}

/// Starts the server with its file on the measured disk. It accepts this many connections.
pub fn start_produce_server(
    env: &BenchEnv,
    connections: usize,
    store: BareLogConfig,
) -> anyhow::Result<BaselineServer> {
    let dir = env.temp_dir()?;
    let path = dir.path().join("bare");
    raw_disk::create_file(&path, store.file_bytes, store.block_state)?;
    BaselineServer::spawn("bare", Some(dir), move |listening| {
        executor_on_broker_cpu(store.busy_poll)?.run(async move {
            let file = Rc::new(raw_disk::open(&path, store.durable).await?);
            let log = Rc::new(RefCell::new(BaselineLog::new(store.file_bytes)));
            let syncing =
                (!store.durable).then(|| glommio::spawn_local(sync_periodically(Rc::clone(&file))));
            let serve = |stream| serve_connection(stream, Rc::clone(&file), Rc::clone(&log));
            let ended = serve_connections(connections, listening, serve).await;
            if let Some(syncing) = syncing {
                syncing.cancel().await;
            }
            file.close_rc().await.map_err(|error| anyhow!("closing the file: {error}"))?;
            ended
        })
    })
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
