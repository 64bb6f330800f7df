//! Writing frames: at once if the socket takes them, otherwise by the connection's writer task.

use super::secured::SharedTlsSession;
use super::{PipelinedSocket, SocketState, io_error, read_error};
use bytes::{Buf, Bytes};
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The kernel buffers megabytes, and hides whether a slow link is moving them. Responses show that
/// for frames up to this size. From the first larger one on, the kernel gets no more unsent bytes
/// than this, so that writes show it.
const UNSENT_BYTES_MAX: u32 = 256 << 10;

impl PipelinedSocket {
    /// Applies [`UNSENT_BYTES_MAX`] before a frame with this many bytes of records.
    pub(super) fn limit_unsent(&self, state: &mut SocketState, record_bytes: usize) {
        if record_bytes > UNSENT_BYTES_MAX as usize
            && !std::mem::replace(&mut state.limits_unsent, true)
        {
            // Without the option, large messages only need a longer timeout on a slow link.
            #[cfg(target_os = "linux")]
            let _ = socket2::SockRef::from(self.stream.as_ref())
                .set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        }
    }

    /// Writes the frame's head and records until the socket would block. Returns the number of
    /// bytes written.
    pub(super) fn write_now(&self, state: &mut SocketState, records: &Bytes) -> usize {
        if let Some(tls) = &self.tls {
            let frame = &mut [IoSlice::new(&state.head), IoSlice::new(records)];
            let written = tls.write(self.stream.as_ref(), frame);
            return self.handle_tls_write(state, written);
        }
        let total = state.head.len() + records.len();
        let mut written = 0;
        while written < total {
            let head = &state.head[written.min(state.head.len())..];
            let rest = &records[written.saturating_sub(state.head.len())..];
            let wrote = if head.is_empty() {
                self.stream.try_write(rest)
            } else {
                self.stream.try_write_vectored(&[IoSlice::new(head), IoSlice::new(rest)])
            };
            match wrote {
                Ok(bytes) => written += bytes,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    self.fail_writing(state, error);
                    break;
                }
            }
        }
        written
    }

    /// Returns how many bytes a TLS write consumed. Wakes the writer task if the session has more
    /// to write.
    fn handle_tls_write(
        &self,
        state: &mut SocketState,
        written: io::Result<(usize, bool)>,
    ) -> usize {
        match written {
            Ok((bytes, is_flushed)) => {
                if !is_flushed {
                    self.wake_writer.notify_one();
                }
                bytes
            }
            Err(error) => {
                self.fail_writing(state, error);
                0
            }
        }
    }

    fn has_unwritten(&self) -> bool {
        !self.lock().out.is_empty()
            || self.tls.as_ref().is_some_and(SharedTlsSession::has_unwritten)
    }

    pub(super) fn write_queued(&self, state: &mut SocketState) {
        if let Some(tls) = &self.tls {
            // Runs even with an empty queue, to flush what the TLS session has buffered.
            loop {
                let mut slices = state.next_slices();
                let written = tls.write(self.stream.as_ref(), &mut slices);
                match self.handle_tls_write(state, written) {
                    0 => return,
                    bytes => state.advance(bytes),
                }
            }
        }
        while !state.out.is_empty() {
            let slices = state.next_slices();
            let count = state.out.len().min(slices.len());
            match self.stream.try_write_vectored(&slices[..count]) {
                Ok(bytes) => state.advance(bytes),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.wake_writer.notify_one();
                    return;
                }
                Err(error) => return self.fail_writing(state, error),
            }
        }
    }

    /// Leaves closing to the writer: waiters must not be called with the state locked.
    fn fail_writing(&self, state: &mut SocketState, error: io::Error) {
        state.write_error = Some(io_error("write", &self.address, error));
        self.wake_writer.notify_one();
    }

    pub(super) async fn write_frames(self: Arc<Self>) {
        let mut closed = self.closed.subscribe();
        loop {
            tokio::select! {
                _ = closed.wait_for(|closed| *closed) => return,
                () = self.wake_writer.notified() => {}
            }
            let mut was_full = false;
            loop {
                let broken = self.lock().write_error.clone();
                if let Some(error) = broken {
                    return self.close(error);
                }
                if !self.has_unwritten() {
                    break;
                }
                tokio::select! {
                    _ = closed.wait_for(|closed| *closed) => return,
                    ready = self.stream.writable() => {
                        if let Err(error) = ready {
                            return self.close(read_error(&self.address, error));
                        }
                    }
                }
                let mut state = self.lock();
                let before = state.out_written;
                self.write_queued(&mut state);
                // On a slow link a ping waits behind these bytes, and the connection is not dead.
                if was_full && state.out_written > before {
                    self.activity_count.fetch_add(1, Ordering::Relaxed);
                }
                was_full = true;
            }
        }
    }
}

impl SocketState {
    /// Queues the part of the frame's head and records that was not written.
    pub(super) fn queue_rest(&mut self, written: usize, records: &Bytes) {
        let head = self.head.len();
        if written < head {
            self.out.push_back(Bytes::copy_from_slice(&self.head[written..]));
        }
        if written < head + records.len() && !records.is_empty() {
            self.out.push_back(records.slice(written.saturating_sub(head)..));
        }
        self.out_bytes += head + records.len() - written;
    }

    /// The queued bytes that are to be written next.
    fn next_slices(&self) -> [IoSlice<'_>; 32] {
        let mut slices = [IoSlice::new(&[]); 32];
        for (slice, bytes) in slices.iter_mut().zip(&self.out) {
            *slice = IoSlice::new(bytes);
        }
        slices
    }

    fn advance(&mut self, mut bytes: usize) {
        self.out_bytes -= bytes;
        self.out_written += bytes as u64;
        while let Some(front) = self.out.front_mut() {
            if bytes < front.len() {
                front.advance(bytes);
                return;
            }
            bytes -= front.len();
            self.out.pop_front();
        }
    }
}
