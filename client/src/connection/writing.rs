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
    pub(super) fn limit_kernel_unsent_bytes(&self, state: &mut SocketState, record_bytes: usize) {
        if record_bytes > UNSENT_BYTES_MAX as usize
            && !std::mem::replace(&mut state.is_unsent_limit_set, true)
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
            let frame = &mut [IoSlice::new(&state.frame_head), IoSlice::new(records)];
            let written = tls.write(self.stream.as_ref(), frame);
            return self.handle_tls_write(state, written);
        }
        let total = state.frame_head.len() + records.len();
        let mut written = 0;
        while written < total {
            let head = &state.frame_head[written.min(state.frame_head.len())..];
            let rest = &records[written.saturating_sub(state.frame_head.len())..];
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
        !self.lock().write_queue.is_empty()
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
                    bytes => state.dequeue_written_bytes(bytes),
                }
            }
        }
        while !state.write_queue.is_empty() {
            let slices = state.next_slices();
            let count = state.write_queue.len().min(slices.len());
            match self.stream.try_write_vectored(&slices[..count]) {
                Ok(bytes) => state.dequeue_written_bytes(bytes),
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
                let before = state.total_dequeued_bytes;
                self.write_queued(&mut state);
                // On a slow link a ping waits behind these bytes, and the connection is not dead.
                if was_full && state.total_dequeued_bytes > before {
                    self.activity_count.fetch_add(1, Ordering::Relaxed);
                }
                was_full = true;
            }
        }
    }
}

impl SocketState {
    /// Queues the part of the frame's head and records that was not written.
    pub(super) fn queue_unwritten_part(&mut self, written: usize, records: &Bytes) {
        let head = self.frame_head.len();
        if written < head {
            self.write_queue.push_back(Bytes::copy_from_slice(&self.frame_head[written..]));
        }
        if written < head + records.len() && !records.is_empty() {
            self.write_queue.push_back(records.slice(written.saturating_sub(head)..));
        }
        self.write_queue_bytes += head + records.len() - written;
    }

    /// The queued bytes that are to be written next.
    fn next_slices(&self) -> [IoSlice<'_>; 32] {
        let mut slices = [IoSlice::new(&[]); 32];
        for (slice, bytes) in slices.iter_mut().zip(&self.write_queue) {
            *slice = IoSlice::new(bytes);
        }
        slices
    }

    fn dequeue_written_bytes(&mut self, mut bytes: usize) {
        self.write_queue_bytes -= bytes;
        self.total_dequeued_bytes += bytes as u64;
        while let Some(front) = self.write_queue.front_mut() {
            if bytes < front.len() {
                front.advance(bytes);
                return;
            }
            bytes -= front.len();
            self.write_queue.pop_front();
        }
    }
}
