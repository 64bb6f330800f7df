//! Hands connections to the transfer threads, which send from file to socket.
//!
//! `sendfile` blocks on the disk, so threads call it. Each receives its next range while it sends
//! the current one, and so does not wait for the executor.
//!
//! Invariant: a transfer that times out on the disk is abandoned. Its connections are closed, and
//! until the transfer returns, the executor itself reads for that shard, with deadlines and proper
//! error responses.

use super::executor::Executor;
use super::transfer_tracker::FinishedTransfer;
use crate::disk::open_files::note_if_shortage;
use crate::net::connection::{Connection, OutputAtTransferThread};
use crate::net::output::FileRange;
use crate::net::transfer::{TRANSFER_JOB_BYTES_MAX, TransferJob, TransferResult};
use ringmq_core::Input;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Executor {
    /// Starts a transfer of the file range at the front of the connection's output, now or when
    /// there is capacity.
    pub(super) fn start_transfer(self: &Rc<Self>, connection: Rc<Connection>) {
        if !self.has_transfer_capacity() {
            return self.transfers.push_waiting(connection);
        }
        let Some((head, range)) = connection.next_range_to_transfer(self.job_bytes_max()) else {
            return;
        };
        if self.transfers.has_overdue_transfer(range.shard_slot) {
            return connection.kill();
        }
        self.submit_transfer(&connection, head, &range);
    }

    /// Queues one more range at the thread that already sends for the connection, so that it need
    /// not wait for the executor: that round trip took 0.14 ms of the 4 ms in which a response is
    /// read from the disk (measured).
    pub(super) fn queue_next_transfer(self: &Rc<Self>, connection: &Rc<Connection>) {
        let handoff = connection.handoff.get();
        let has_stopped =
            connection.is_dead() || connection.transfer_stopped.load(Ordering::Relaxed);
        // Connections that wait for capacity go first.
        let is_next = self.transfers.waiting_count() == 0 && self.has_transfer_capacity();
        if handoff.jobs != 1 || has_stopped || !is_next {
            return;
        }
        let next = connection.next_range_to_transfer(self.job_bytes_max());
        if let Some((head, range)) =
            next.filter(|(_, range)| range.shard_slot == handoff.shard_slot)
        {
            self.submit_transfer(connection, head, &range);
        }
    }

    fn has_transfer_capacity(&self) -> bool {
        let count_max = self.state.files.transfers_per_executor;
        self.transfers.has_capacity(self.transfer_bytes_in_flight_max(), count_max)
    }

    fn transfer_bytes_in_flight_max(&self) -> usize {
        self.state.config.transfer_bytes.as_usize()
    }

    /// Maximum number of file bytes in one transfer job.
    fn job_bytes_max(&self) -> usize {
        TRANSFER_JOB_BYTES_MAX.min(self.transfer_bytes_in_flight_max())
    }

    fn submit_transfer(&self, connection: &Rc<Connection>, head: Vec<u8>, range: &FileRange) {
        let socket = match connection.dup_socket_for_transfer() {
            Ok(socket) => socket,
            Err(error) => {
                note_if_shortage(&error);
                tracing::warn!(
                    connection = connection.id,
                    "closed: its socket cannot be given to a transfer thread: {error}"
                );
                return connection.kill();
            }
        };
        let handoff = connection.handoff.get();
        let same_thread = (handoff.jobs > 0).then_some(handoff.thread);
        let job_bytes = head.len() + range.bytes;
        let job = TransferJob {
            executor: self.id,
            connection: connection.id,
            id: self.transfers.begin(connection.id, range),
            socket,
            response_head: head,
            file: range.segment.transfer_file(),
            offset: range.position - range.segment.base,
            bytes: range.bytes,
            earlier_job_incomplete: Arc::clone(&connection.transfer_stopped),
        };
        let shard = self.slots[range.shard_slot].number;
        let thread = self.state.threads.transfers.submit(shard, job, same_thread);
        let jobs = handoff.jobs + 1;
        let bytes = handoff.bytes + job_bytes;
        let slot = range.shard_slot;
        connection.handoff.set(OutputAtTransferThread { jobs, bytes, thread, shard_slot: slot });
    }

    /// Handles a finished transfer: its connection continues, and waiting connections may start
    /// theirs.
    pub(super) fn finish_transfer(self: &Rc<Self>, completion: TransferResult) {
        let Some(FinishedTransfer { shard_slot: slot, was_last_overdue_on_disk: disk_recovered }) =
            self.transfers.end(completion.id)
        else {
            return;
        };
        if disk_recovered {
            self.drive_shard(slot, self.state.now(), Input::CanTransfer(true));
        }
        self.state
            .control
            .file_to_socket_bytes
            .fetch_add(completion.file_bytes_sent as u64, Ordering::Relaxed);
        if let Some(connection) = self.connections.find(completion.connection) {
            if let Err(error) = &completion.result {
                note_if_shortage(error);
                tracing::info!(connection = connection.id, "closed: a transfer failed: {error}");
            }
            let next = connection.complete_transfer(&completion);
            self.continue_output(connection, next);
        }
        self.start_waiting_transfers();
        self.slots[slot].disk.close_surplus_files();
    }

    fn start_waiting_transfers(self: &Rc<Self>) {
        for _ in 0..self.transfers.waiting_count() {
            match self.transfers.pop_waiting() {
                Some(connection) if !connection.is_dead() => self.start_transfer(connection),
                _ => {}
            }
        }
    }

    /// Abandons transfers that are stuck on the disk, and closes their connections.
    pub(super) fn abandon_overdue_transfers(self: &Rc<Self>) {
        let config = &self.state.config;
        // A transfer to a stalled socket returns within `send_timeout`, so a later one is stuck on
        // the disk.
        let overdue = self.transfers.mark_overdue(config.disk_timeout + config.send_timeout);
        if overdue.is_empty() {
            return;
        }
        for (slot, connection) in overdue {
            let shard = self.slots[slot].number;
            tracing::error!(shard, connection, "closed: a transfer timed out on the disk");
            self.drive_shard(slot, self.state.now(), Input::CanTransfer(false));
            if let Some(connection) = self.connections.find(connection) {
                connection.kill();
            }
        }
        self.start_waiting_transfers();
    }
}
