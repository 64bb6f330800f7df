//! The bare server: the least that a broker must do with messages that come in.
//!
//! One glommio executor reads frames, checks the payload of each record, numbers it and sums its
//! header, notes where it lies, copies it into blocks, writes the blocks with O_DIRECT, and
//! answers. It has no topics, queues, segments, snapshots, consumers or limits, and shares no code
//! with RingMQ but the layout of a frame's header.
//!
//! So what RingMQ takes beyond it is RingMQ's own cost. What the bare server takes beyond disk and
//! loopback is the cost of the runtime and the kernel. Its files and sockets go through glommio,
//! which is the usual way. The broker has its own ring, so it can be faster.

use super::log::{Answers, BLOCK_BYTES, Log, answer};
use crate::rig::cpus::{BUSY_POLL, executor};
use crate::rig::process::cpu_of_thread;
use crate::rig::raw::{self, Blocks, SYNC_TIME};
use anyhow::{Context as _, anyhow};
use futures_util::io::AsyncReadExt as _;
use glommio::io::DmaFile;
use glommio::net::{TcpListener, TcpStream};
use ringmq_schema::frame::{FrameHeader, HEADER_BYTES, padded};
use ringmq_schema::zerocopy::FromBytes as _;
use std::cell::RefCell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::mpsc;
use std::task::{Poll, Waker};
use std::thread::JoinHandle;
use std::time::Duration;

/// One read takes at most this much, as in the broker.
const READ_BYTES: usize = 256 << 10;

/// A running server.
pub struct BareServer {
    pub address: SocketAddr,
    /// Id of its thread.
    id: rustix::thread::Pid,
    thread: JoinHandle<anyhow::Result<()>>,
    _folder: tempfile::TempDir,
}

/// The file that it writes.
#[derive(Debug, Clone, Copy)]
pub struct Store {
    /// Length of the file. At its end the server begins again.
    pub bytes: u64,
    pub blocks: Blocks,
    pub durable: bool,
}

impl BareServer {
    /// Starts it with a file in `folder`, and accepts this many connections.
    pub fn start(
        folder: tempfile::TempDir,
        connections: usize,
        store: Store,
    ) -> anyhow::Result<BareServer> {
        BareServer::polling(folder, connections, store, BUSY_POLL)
    }

    /// The same, polling for `busy_poll` before it sleeps.
    pub fn polling(
        folder: tempfile::TempDir,
        connections: usize,
        store: Store,
        busy_poll: Duration,
    ) -> anyhow::Result<BareServer> {
        let path = folder.path().join("bare");
        raw::make(&path, store.bytes, store.blocks)?;
        let (listening, address) = mpsc::channel();
        let (started, id) = mpsc::channel();
        let thread = std::thread::Builder::new().name("bare".to_owned()).spawn(move || {
            started.send(rustix::thread::gettid())?;
            executor(busy_poll)?.run(async move {
                let file = Rc::new(raw::open(&path, store.durable).await?);
                let log = Rc::new(RefCell::new(Log::new(store.bytes)));
                let syncing =
                    (!store.durable).then(|| glommio::spawn_local(sync(Rc::clone(&file))));
                let ended = serve(connections, &listening, &file, &log).await;
                if let Some(syncing) = syncing {
                    syncing.cancel().await;
                }
                file.close_rc().await.map_err(|error| anyhow!("closing the file: {error}"))?;
                ended
            })
        })?;
        let address = address.recv().context("the bare server did not start")?;
        Ok(BareServer { address, id: id.recv()?, thread, _folder: folder })
    }

    /// CPU seconds that it has used.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        cpu_of_thread(self.id)
    }

    /// Waits until all its connections are closed.
    pub fn finish(self) -> anyhow::Result<()> {
        self.thread.join().ok().context("the bare server panicked")?
    }
}

/// Syncs the file as often as the broker does for ASYNC messages. Otherwise the next sync on this
/// disk, the broker's, would wait for what the disk still holds of this file.
async fn sync(file: Rc<DmaFile>) {
    loop {
        glommio::timer::sleep(SYNC_TIME).await;
        file.fdatasync().await.expect("the bare server can sync its file");
    }
}

/// Writes blocks until no more writes may be in flight.
fn pump(file: &Rc<DmaFile>, log: &Rc<RefCell<Log>>) {
    while log.borrow().may_write() {
        let (block, at, waiting) = log.borrow_mut().take();
        let (file, log) = (Rc::clone(file), Rc::clone(log));
        glommio::spawn_local(async move {
            file.write_rc_at(Rc::clone(&block), at)
                .await
                .expect("the bare server can write its file");
            answer(&waiting).await.expect("the bare server can answer");
            log.borrow_mut().written(block);
            pump(&file, &log);
            log.borrow_mut().held_up.drain(..).for_each(Waker::wake);
        })
        .detach();
    }
}

async fn serve(
    connections: usize,
    listening: &mpsc::Sender<SocketAddr>,
    file: &Rc<DmaFile>,
    log: &Rc<RefCell<Log>>,
) -> anyhow::Result<()> {
    let failed = |error| anyhow!("the bare server: {error}");
    let listener = TcpListener::bind("127.0.0.1:0").map_err(failed)?;
    listening.send(listener.local_addr().map_err(failed)?)?;
    let mut tasks = Vec::new();
    for _ in 0..connections {
        let stream = listener.accept().await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        tasks.push(glommio::spawn_local(take(stream, Rc::clone(file), Rc::clone(log))));
    }
    for task in tasks {
        task.await?;
    }
    Ok(())
}

/// Reads a connection until it is closed.
async fn take(stream: TcpStream, file: Rc<DmaFile>, log: Rc<RefCell<Log>>) -> anyhow::Result<()> {
    let (mut stream, writer) = stream.split();
    let answers = Answers::new(writer);
    let (mut buffer, mut filled) = (vec![0; READ_BYTES], 0);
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
                let most = (end - at).max(buffer.len());
                buffer.resize(most, 0);
                break;
            }
            let table = at + HEADER_BYTES;
            let records = table + padded(header.table_bytes.get() as usize);
            log.borrow_mut().number(&mut buffer[records..end])?;
            store(&file, &log, &buffer[table..end]).await;
            log.borrow_mut().waiting.push((Rc::clone(&answers), header.correlation.get()));
            at = end;
        }
        buffer.copy_within(at..filled, 0);
        filled -= at;
        pump(&file, &log);
    }
}

/// Copies bytes into blocks, and waits while none is free.
async fn store(file: &Rc<DmaFile>, log: &Rc<RefCell<Log>>, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        let now = log.borrow_mut().append(bytes);
        bytes = &bytes[now..];
        while log.borrow().filled == BLOCK_BYTES {
            pump(file, log);
            // All writes that may be in flight are: wait until one ends.
            poll_fn(|context| {
                let mut log = log.borrow_mut();
                if log.filled < BLOCK_BYTES {
                    return Poll::Ready(());
                }
                log.held_up.push(context.waker().clone());
                Poll::Pending
            })
            .await;
        }
    }
}
