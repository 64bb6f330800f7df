//! Reads one connection. Complete frames are handled where `recv` put them.
//!
//! Invariants:
//! - a frame's length is checked before a byte of it is kept. Memory grows with the bytes that
//!   arrived, not with the announced length;
//! - a connection that violated the protocol gets an error response, and is then closed.

use super::executor::{Executor, RECEIVE_BYTES};
use super::mesh::MeshMessage;
use crate::net::connection::Connection;
use ringmq_schema::frame;
use ringmq_tls::TlsSession;
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::task::{Poll, ready};

use super::dispatch::{self, DispatchResult};

/// An unfinished frame up to this length is copied in front of the next `recv`, which then brings
/// the following frames too. The rest of a longer frame is received separately.
const CARRY_OVER_BYTES_MAX: usize = 16 << 10;
/// Shorter read stalls are not recorded, because one follows each round of requests.
const STALL_US_MIN: u64 = 10_000;
/// Initial buffer size for a large frame. It doubles as it fills.
const GROW_BYTES_MIN: usize = 64 << 10;

/// Takes over a connection that another executor accepted.
pub(crate) fn adopt_connection(
    executor: &Rc<Executor>,
    fd: OwnedFd,
    tls: Option<Box<TlsSession>>,
    head: Vec<u8>,
) {
    let connection = executor.connections.add(fd, tls, &executor.runtime, false);
    let serving = Rc::clone(executor);
    executor.tasks.spawn(async move { serve(serving, connection, head).await });
}

/// Serves a connection until it ends. `head` was already received.
pub(crate) async fn serve(executor: Rc<Executor>, connection: Rc<Connection>, head: Vec<u8>) {
    let mut handover = dispatch_or_hand_over(&executor, &connection, &head);
    drop(head);
    while handover.is_none() {
        executor.throttle_one_way(&connection).await;
        wait_for_capacity(&executor, &connection).await;
        match receive(&executor, &connection).await {
            Ok(SocketRead::Closed) | Err(_) => break,
            Ok(SocketRead::BytesInSharedBuffer(bytes)) => {
                handover = dispatch_receive_buffer(&executor, &connection, bytes);
                if bytes == RECEIVE_BYTES {
                    // There is more to read: other connections have their turn first.
                    executor.runtime.yield_to_io().await;
                }
            }
            Ok(SocketRead::PartOfLargeFrame) => {
                handover = process_large_frame(&executor, &connection)
            }
        }
    }
    executor.connections.remove(connection.id);
    if let Some((to, head)) = handover {
        match connection.duplicate_socket() {
            Ok(fd) => {
                let tls = connection.take_session();
                return executor
                    .state
                    .mesh
                    .send(to, MeshMessage::AdoptConnection { fd, tls, already_received: head });
            }
            Err(error) => tracing::warn!("cannot move a connection to executor {to}: {error}"),
        }
    }
    connection.kill();
    connection.identity.quota_slot.take();
    executor.state.remove_connection();
    if connection.shard.get().is_some() {
        executor.notify_closed(executor.state.now(), connection.id);
    }
    if connection.used_other_executors.get() {
        for other in (0..executor.state.executors).filter(|other| *other != executor.id) {
            executor
                .state
                .mesh
                .send(other, MeshMessage::ConnectionClosed { connection: connection.id });
        }
    }
}

/// Waits while backpressure forbids reading, and records how long the unread requests have waited.
async fn wait_for_capacity(executor: &Executor, connection: &Connection) {
    let is_full = || connection.is_backpressured(&executor.settings());
    let is_congested = || {
        let shard = connection.shard.get();
        shard.is_some_and(|shard| executor.should_pause_reading(shard)) && !connection.is_dead()
    };
    if !is_full() && !is_congested() {
        return;
    }
    let since_us = executor.state.now().mono_us;
    connection.backpressure.wait_while(is_full).await;
    executor.paused_readers.wait_while(is_congested).await;
    if executor.state.now().mono_us - since_us >= STALL_US_MIN {
        connection.record_read_stall(since_us);
    }
}

/// Where a read from a connection put its bytes.
enum SocketRead {
    /// The connection ended.
    Closed,
    /// This many bytes are in the executor's buffer, including those that the connection had kept.
    BytesInSharedBuffer(usize),
    /// More of a long frame, in the connection's own memory.
    PartOfLargeFrame,
}

async fn receive(executor: &Rc<Executor>, connection: &Rc<Connection>) -> io::Result<SocketRead> {
    poll_fn(|cx| {
        let mut partial = connection.partial.borrow_mut();
        let filled = partial.filled;
        if filled <= CARRY_OVER_BYTES_MAX {
            let mut buffer = executor.receive_buffer.borrow_mut();
            buffer[..filled].copy_from_slice(&partial.bytes[..filled]);
            let bytes = ready!(connection.poll_read(cx, &mut buffer[filled..RECEIVE_BYTES]))?;
            let received = if bytes == 0 {
                SocketRead::Closed
            } else {
                SocketRead::BytesInSharedBuffer(filled + bytes)
            };
            return Poll::Ready(Ok(received));
        }
        let end = large_frame_read_end(&partial.bytes[..filled]);
        if partial.bytes.len() < end {
            partial.bytes.resize(end, 0);
        }
        let bytes = ready!(connection.poll_read(cx, &mut partial.bytes[filled..end]))?;
        partial.filled += bytes;
        Poll::Ready(Ok(if bytes == 0 { SocketRead::Closed } else { SocketRead::PartOfLargeFrame }))
    })
    .await
}

/// Receives the rest of the frame that begins `at`, if it is long and has already arrived: then it
/// need not be copied away and back. Returns where the bytes end.
fn read_frame_rest(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    at: usize,
    mut end: usize,
) -> usize {
    let mut buffer = executor.receive_buffer.borrow_mut();
    if end - at > CARRY_OVER_BYTES_MAX
        && let Ok(Some(header)) = frame::parse_header(&buffer[at..end], u32::MAX)
    {
        let next = at + header.length.get() as usize;
        while end < next && next <= buffer.len() {
            match connection.try_read(&mut buffer[end..next]) {
                0 => break,
                bytes => end += bytes,
            }
        }
    }
    end
}

/// Returns how far to fill the memory of a long frame that begins with these bytes.
fn large_frame_read_end(bytes: &[u8]) -> usize {
    // The header was checked when the bytes were kept.
    let length = match frame::parse_header(bytes, u32::MAX) {
        Ok(Some(header)) => header.length.get() as usize,
        _ => bytes.len() + 1,
    };
    length.min((2 * bytes.len()).max(GROW_BYTES_MIN))
}

/// Like [`dispatch_or_hand_over`], for the first `end` bytes of the executor's receive buffer.
fn dispatch_receive_buffer(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    end: usize,
) -> Option<(usize, Vec<u8>)> {
    let result =
        dispatch_or_discard(executor, connection, &executor.receive_buffer.borrow()[..end]);
    if let DispatchResult::ConsumedBytes(consumed) = result
        && end == RECEIVE_BYTES
    {
        let end = read_frame_rest(executor, connection, consumed, end);
        if consumed > 0 {
            connection.partial.borrow_mut().clear();
        }
        return dispatch_or_hand_over(
            executor,
            connection,
            &executor.receive_buffer.borrow()[consumed..end],
        );
    }
    keep_remainder(executor, connection, result, &executor.receive_buffer.borrow()[..end])
}

/// Handles every complete frame and keeps the rest. If another executor is to serve the connection,
/// returns that executor and the bytes for it.
fn dispatch_or_hand_over(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    bytes: &[u8],
) -> Option<(usize, Vec<u8>)> {
    keep_remainder(executor, connection, dispatch_or_discard(executor, connection, bytes), bytes)
}

/// Dispatches every complete frame. Bytes from a rejected connection are discarded.
fn dispatch_or_discard(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    bytes: &[u8],
) -> DispatchResult {
    if connection.is_rejected() {
        DispatchResult::ConsumedBytes(bytes.len())
    } else {
        dispatch::dispatch_frames(executor, connection, bytes)
    }
}

/// Keeps the bytes that were not handled.
fn keep_remainder(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    result: DispatchResult,
    bytes: &[u8],
) -> Option<(usize, Vec<u8>)> {
    let mut partial = connection.partial.borrow_mut();
    match result {
        DispatchResult::ConsumedBytes(consumed) => {
            let since = partial.since.filter(|_| consumed == 0);
            partial.keep(&bytes[consumed..]);
            // The frame's age counts from its first byte, however slowly the others arrive.
            partial.since = since.or(partial.since);
            None
        }
        DispatchResult::Rejected => {
            partial.clear();
            connection.reject();
            executor.schedule_flush(Rc::clone(connection));
            None
        }
        DispatchResult::HandOver { executor: to, hello_offset: at } => {
            Some((to, bytes[at..].to_vec()))
        }
    }
}

/// Handles a large frame once it is complete.
fn process_large_frame(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
) -> Option<(usize, Vec<u8>)> {
    let is_complete = {
        let partial = connection.partial.borrow();
        let bytes = &partial.bytes[..partial.filled];
        matches!(frame::parse(bytes, u32::MAX), Ok(Some(_)))
    };
    if !is_complete {
        return None;
    }
    // Its memory is taken out while the frame is handled, and is used again for the next long one.
    let mut partial = connection.partial.take();
    let handover = dispatch_or_hand_over(executor, connection, &partial.bytes[..partial.filled]);
    partial.clear();
    connection.partial.replace(partial);
    handover
}
