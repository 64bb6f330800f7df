//! The connection's reader task: it hands each frame to the request that waits for it.

use super::buffers::Buffers;
use super::{Answer, Socket, Waiter, broken_by};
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
const KEEP_BUFFERS: Duration = Duration::from_secs(1);
/// A connection on which nothing arrives for this long is closed, also if the server answers nowhere
/// else (see `silence`). Until then it is pinged several times. A server with a slow disk may read
/// nothing for 60 s. `TCP_USER_TIMEOUT` is no substitute, because it also ends connections whose
/// receive window is closed.
const SILENCE_MAX: Duration = Duration::from_secs(80);
/// Longest frame that a server may send: a full fetch, or the routes of many topics.
const FRAME_BYTES_MAX: usize = 64 << 20;

impl Socket {
    pub(super) async fn read_frames(
        self: Arc<Self>,
        mut incoming: OwnedReadHalf,
        pushes: Option<mpsc::Sender<Answer>>,
    ) {
        let mut closed = pin!(self.wait_closed());
        let mut closings = WakeFilter::default();
        let mut closed = poll_fn(|context| closings.poll(context, |it| closed.as_mut().poll(it)));
        let mut silence = IdleTimer::new(SILENCE_MAX);
        let mut buffers = Buffers::new();
        let error = loop {
            let limit = if buffers.has_earlier() { KEEP_BUFFERS } else { SILENCE_MAX };
            silence.restart(limit);
            let mut room = buffers.room();
            tokio::select! {
                biased;
                // After a short read, tokio knows that nothing is left, and saves a system call.
                read = self.read(&mut incoming, &mut room) => match read {
                    Ok(0) => {
                        let text = "the server closed the connection";
                        break Error::new(ErrorKind::Unknown, "read", text).on(&*self.address);
                    }
                    Ok(_) => {
                        self.heard.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(error) => break broken_by(&self.address, error),
                },
                () = poll_fn(|context| silence.poll_expired(context)) => {
                    if buffers.has_earlier() {
                        buffers.release();
                        continue;
                    }
                    let text = format!("nothing arrived for {SILENCE_MAX:?}");
                    break Error::new(ErrorKind::Unknown, "read", text).on(&*self.address);
                }
                () = &mut closed => return,
            }
            match self.hand_out(buffers.unread(), pushes.as_ref()) {
                Ok(None) => {}
                Ok(Some(length)) => buffers.expect(length),
                Err(error) => break error,
            }
        };
        tracing::debug!(address = %self.address, %error, "connection ended");
        self.close(error);
    }

    async fn read(
        &self,
        incoming: &mut OwnedReadHalf,
        room: &mut Limit<&mut BytesMut>,
    ) -> io::Result<usize> {
        match &self.secured {
            Some(secured) => secured.read(incoming.as_ref(), room).await,
            None => incoming.read_buf(room).await,
        }
    }

    /// Hands each complete frame in `bytes` to its waiter. Returns the length of the frame that has
    /// begun, or otherwise of the last one.
    fn hand_out(
        &self,
        bytes: &mut BytesMut,
        pushes: Option<&mpsc::Sender<Answer>>,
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
            let answer = Answer { frame: bytes.split_to(length).freeze(), table };
            if !header.is_answer() {
                self.push(answer, pushes)?;
                continue;
            }
            let waiter = self.lock().waiters.remove(&header.correlation.get());
            let Some(Waiter { operation, done, .. }) = waiter else { continue };
            match header.status() {
                Status::Ok => done(Ok(answer)),
                status => {
                    let table = answer.table();
                    done(Err(Error::refused(operation, status, table).on(&*self.address)));
                }
            }
        }
    }

    fn push(&self, frame: Answer, pushes: Option<&mpsc::Sender<Answer>>) -> Result<()> {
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

/// A frame has room for the longest run and the longest table.
const _: () = assert!(FRAME_BYTES_MAX >= limits::FETCH_BYTES_MAX + limits::TABLE_BYTES_MAX);
