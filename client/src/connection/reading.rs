//! The connection's reader task: it hands each frame to the request that waits for it.

use super::buffers::ReceiveBuffers;
use super::{PipelinedSocket, ResponseFrame, ResponseWaiter, read_error};
use crate::error::{Error, ErrorKind, Result};
use crate::wakeups::{IdleTimer, WakeFilter};
use bytes::BytesMut;
use bytes::buf::Limit;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, HEADER_BYTES};
use ringmq_schema::limits;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::net::tcp::OwnedReadHalf;
use tokio::sync::mpsc;

/// After this time without anything to read, free buffers are returned to the system.
const BUFFER_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection on which nothing arrives for this long is closed, even if the server does not
/// respond on a new one either (see `liveness`). Until then it is pinged several times. A server
/// with a slow disk may read nothing for 60 s. `TCP_USER_TIMEOUT` is no substitute, because it also
/// ends connections whose receive window is closed.
const READ_IDLE_TIMEOUT: Duration = Duration::from_secs(80);
/// Longest frame that a server may send: a full fetch, or the routes of many topics.
const FRAME_BYTES_MAX: usize = 64 << 20;

impl PipelinedSocket {
    pub(super) async fn read_frames(
        self: Arc<Self>,
        mut incoming: OwnedReadHalf,
        pushes: Option<mpsc::Sender<ResponseFrame>>,
    ) {
        let mut closed = pin!(self.wait_closed());
        let mut closings = WakeFilter::default();
        let mut closed = poll_fn(|context| closings.poll(context, |it| closed.as_mut().poll(it)));
        let mut idle_timer = IdleTimer::new(READ_IDLE_TIMEOUT);
        let mut buffers = ReceiveBuffers::new();
        let error = loop {
            let timeout =
                if buffers.has_pooled() { BUFFER_IDLE_TIMEOUT } else { READ_IDLE_TIMEOUT };
            idle_timer.restart(timeout);
            let mut space = buffers.read_space();
            tokio::select! {
                biased;
                // After a short read, tokio knows that nothing is left, and saves a system call.
                read = self.read(&mut incoming, &mut space) => match read {
                    Ok(0) => {
                        let text = "the server closed the connection";
                        break Error::new(ErrorKind::Unknown, "read", text).on(&*self.address);
                    }
                    Ok(_) => {
                        self.activity_count.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(error) => break read_error(&self.address, error),
                },
                () = poll_fn(|context| idle_timer.poll_expired(context)) => {
                    if buffers.has_pooled() {
                        buffers.free_pooled_buffers();
                        continue;
                    }
                    let text = format!("nothing arrived for {READ_IDLE_TIMEOUT:?}");
                    break Error::new(ErrorKind::Unknown, "read", text).on(&*self.address);
                }
                () = &mut closed => return,
            }
            match self.dispatch_frames(buffers.unread(), pushes.as_ref()) {
                Ok(None) => {}
                Ok(Some(length)) => buffers.set_expected_frame_len(length),
                Err(error) => break error,
            }
        };
        tracing::debug!(address = %self.address, %error, "connection ended");
        self.close(error);
    }

    async fn read(
        &self,
        incoming: &mut OwnedReadHalf,
        space: &mut Limit<&mut BytesMut>,
    ) -> io::Result<usize> {
        match &self.tls {
            Some(tls) => tls.read(incoming.as_ref(), space).await,
            None => incoming.read_buf(space).await,
        }
    }

    /// Hands each complete frame in `bytes` to its waiter. Returns the length of the partly read
    /// frame, or otherwise of the last one.
    fn dispatch_frames(
        &self,
        bytes: &mut BytesMut,
        pushes: Option<&mpsc::Sender<ResponseFrame>>,
    ) -> Result<Option<usize>> {
        let mut last = None;
        loop {
            let header = frame::parse_header(bytes, FRAME_BYTES_MAX as u32)
                .map_err(|error| Error::protocol("read", error).on(&*self.address))?;
            let Some(header) = header.copied() else { return Ok(last) };
            let length = header.length.get() as usize;
            if bytes.len() < length {
                return Ok(Some(length));
            }
            last = Some(length);
            let table = HEADER_BYTES..HEADER_BYTES + header.table_bytes.get() as usize;
            let response = ResponseFrame { frame: bytes.split_to(length).freeze(), table };
            if !header.is_response() {
                self.forward_push(response, pushes)?;
                continue;
            }
            let waiter = self.lock().waiters.remove(&header.correlation.get());
            let Some(ResponseWaiter { operation, callback, .. }) = waiter else { continue };
            match header.status() {
                Status::Ok => callback(Ok(response)),
                status => {
                    let table = response.table();
                    callback(
                        Err(Error::from_response(operation, status, table).on(&*self.address)),
                    );
                }
            }
        }
    }

    fn forward_push(
        &self,
        frame: ResponseFrame,
        pushes: Option<&mpsc::Sender<ResponseFrame>>,
    ) -> Result<()> {
        match pushes.map(|pushes| pushes.try_send(frame)) {
            // Nobody expects such a frame here: it belongs to a later version.
            None | Some(Ok(())) => Ok(()),
            // The connection ends, and the listener gets everything again on the next one.
            Some(Err(_)) => {
                Err(Error::protocol("read", "the server sends changes faster than they are taken"))
            }
        }
    }
}

/// A frame can hold the largest fetch and the largest table.
const _: () = assert!(FRAME_BYTES_MAX >= limits::FETCH_BYTES_MAX + limits::TABLE_BYTES_MAX);
