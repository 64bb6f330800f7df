//! Executes a shard's changes to its files, on this executor's ring or in the blocking pool.
//!
//! Invariant: each operation, also a read of `reads.rs`, completes with exactly one input, by its
//! deadline at the latest.

use super::deadline::DiskOperation;
use super::executor::Executor;
use super::mesh::MeshMessage;
use crate::disk::blocking_pool::{FileJob, FileJobResult};
use crate::disk::memory::total_bytes;
use crate::disk::names::disk_error;
use crate::disk::open_files::{SHORTAGE_BACKOFF, note_if_shortage, retry_in_shortage};
use crate::disk::recovery::write_replica_page;
use ringmq_core::index::SegmentIndexRows;
use ringmq_core::{ConnectionId, DataFormat, DiskError, Input, LogBlock};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

impl Executor {
    pub(super) fn start_write(
        self: &Rc<Self>,
        slot_index: usize,
        write: u64,
        position: u64,
        blocks: impl AsRef<[Rc<LogBlock>]> + 'static,
        durable: bool,
    ) {
        if let Some(error) = self.slots[slot_index].format_failure.get() {
            let executor = Rc::clone(self);
            let result = Err(error.clone());
            return self.tasks.spawn(async move {
                // Defer the completion, because the shard's actions are still being executed.
                executor.runtime.sleep(Duration::from_millis(1)).await;
                executor.pass_completion_to_shard(slot_index, Input::Written { write, result });
            });
        }
        self.slots[slot_index].disk.exclude_from_zero_fill(
            position,
            total_bytes(blocks.as_ref()),
            durable,
        );
        let executor = Rc::clone(self);
        let started = Instant::now();
        let ticket =
            self.slots[slot_index].disk_timeouts.begin(started, DiskOperation::Write(write));
        self.tasks.spawn(async move {
            let slot = &executor.slots[slot_index];
            let writes = &executor.state.threads.transfers.writes;
            let guard = durable.then(|| writes.begin(slot.number));
            let result = slot.disk.write(position, blocks.as_ref(), durable).await;
            drop(guard);
            if durable {
                executor.record_flush_latency(slot_index, started);
            }
            executor.finish_operation(slot_index, ticket, Input::Written { write, result });
        });
    }

    /// Records a newer format in the data directory. Blocks the executor, so that no write
    /// overtakes it. That happens once for each format in the life of a directory.
    pub(super) fn raise_format(&self, slot_index: usize, format: DataFormat) {
        while let Err(error) = self.state.data_dir.raise_format(format) {
            if note_if_shortage(&error) {
                self.handle_file_shortage();
                std::thread::sleep(SHORTAGE_BACKOFF);
                continue;
            }
            let operation = "recording the format of the data directory".to_owned();
            let _ = self.slots[slot_index]
                .format_failure
                .set(disk_error(operation, format!("{error:#}")));
            return;
        }
    }

    /// Closes the files that this executor's shards only keep for later reads, and lets their
    /// operations wait for a descriptor.
    pub(super) fn handle_file_shortage(&self) {
        for slot in &self.slots {
            slot.disk.close_idle_files();
            slot.disk_timeouts.note_shortage(Instant::now());
        }
    }

    pub(super) fn start_sync(self: &Rc<Self>, slot_index: usize, sync: u64, from: u64, to: u64) {
        let executor = Rc::clone(self);
        let started = Instant::now();
        let ticket = self.slots[slot_index].disk_timeouts.begin(started, DiskOperation::Sync(sync));
        self.tasks.spawn(async move {
            let result = executor.slots[slot_index].disk.sync(from, to).await;
            executor.record_flush_latency(slot_index, started);
            executor.finish_operation(slot_index, ticket, Input::Synced { sync, result });
        });
    }

    fn record_flush_latency(&self, slot_index: usize, started: Instant) {
        self.slots[slot_index]
            .latency
            .borrow_mut()
            .flush
            .saturating_record(nanos(started.elapsed()));
    }

    pub(super) fn create_segment(self: &Rc<Self>, slot_index: usize, base: u64, bytes: u64) {
        let executor = Rc::clone(self);
        let timeouts = &self.slots[slot_index].disk_timeouts;
        let ticket = timeouts.begin(Instant::now(), DiskOperation::Segment(base));
        self.tasks.spawn(async move {
            let create = || executor.try_create_segment(slot_index, base, bytes);
            let result = retry_in_shortage(&executor.runtime, create).await;
            executor.finish_operation(slot_index, ticket, Input::SegmentReady { base, result });
        });
    }

    async fn try_create_segment(
        &self,
        slot_index: usize,
        base: u64,
        bytes: u64,
    ) -> Result<(), DiskError> {
        let slot = &self.slots[slot_index];
        // A short segment is the reserve for work that frees space. It may use the minimum free
        // space.
        let is_full_size = bytes >= slot.shard.borrow().config().segment_bytes_at(base);
        let space = self.state.disk_spaces.for_shard(slot.number);
        let needs_space = is_full_size && !slot.disk.has_spare_segment();
        let created = match needs_space.then(|| space.reserve_required(bytes)).transpose() {
            Ok(_reservation) => slot.disk.create_segment(base, bytes).await,
            Err(error) => Err(error),
        };
        match &created {
            Ok(is_recycled) => {
                let recycled = u64::from(*is_recycled);
                self.state.control.recycled_segments.fetch_add(recycled, Ordering::Relaxed);
                if is_full_size {
                    slot.segment_failed.set(false);
                    space.clear_shortage();
                }
            }
            Err(error) if note_if_shortage(error) || slot.segment_failed.replace(true) => {}
            Err(error) => tracing::error!(
                shard = slot.number,
                "cannot make a segment: {error}. The broker tries again each second; until it \
                 succeeds, messages may be refused"
            ),
        }
        created.map(drop)
    }

    pub(super) fn write_index(&self, slot_index: usize, rows: Arc<SegmentIndexRows>) {
        let slot = &self.slots[slot_index];
        let shard = slot.number;
        let dir = slot.disk.dir();
        self.submit_file_job(slot_index, FileJob::WriteIndex { shard, dir, rows });
    }

    pub(super) fn retire_segment(self: &Rc<Self>, slot_index: usize, base: u64) {
        let executor = Rc::clone(self);
        self.tasks.spawn(async move {
            let slot = &executor.slots[slot_index];
            let has_space = || executor.state.disk_spaces.for_shard(slot.number).can_keep_spares();
            slot.disk
                .retire_segment(slot.number, base, has_space, |job| {
                    executor.submit_file_job(slot_index, job)
                })
                .await;
        });
    }

    pub(super) fn punch_hole(self: &Rc<Self>, slot_index: usize, position: u64, bytes: u64) {
        let executor = Rc::clone(self);
        self.tasks.spawn(async move {
            let slot = &executor.slots[slot_index];
            match slot.disk.prepare_punch(slot.number, position, bytes).await {
                Ok(job) => executor.submit_file_job(slot_index, job),
                Err(error) => executor.complete_punch(slot_index, position, Err(error)),
            }
        });
    }

    /// Writes a block of the replica page, which happens rarely.
    pub(super) fn start_replica_page_write(
        self: &Rc<Self>,
        slot_index: usize,
        block: u64,
        bytes: Vec<u8>,
    ) {
        let executor = Rc::clone(self);
        let dir = self.slots[slot_index].disk.dir();
        self.tasks.spawn(async move {
            let write = move || write_replica_page(&dir, block, &bytes);
            let runtime = &executor.runtime;
            let result = retry_in_shortage(runtime, || runtime.blocking(write.clone())).await;
            executor.pass_completion_to_shard(slot_index, Input::PageWritten { result });
        });
    }

    /// Submits a job to the blocking pool, which returns the result in a mesh message.
    fn submit_file_job(&self, slot_index: usize, job: FileJob) {
        self.state.threads.blocking_pool.send(self.slots[slot_index].number, job);
    }

    /// Removes all spare files, because the disk is short of space.
    pub(super) fn remove_spare_segments(&self, slot_index: usize) {
        self.state.threads.removals.remove(self.slots[slot_index].disk.drop_spares());
    }

    /// Removes some spare files, if they were not needed since the last call.
    pub(super) fn remove_idle_spare_segment(&self, slot_index: usize) {
        self.state
            .threads
            .removals
            .remove(self.slots[slot_index].disk.release_idle_spare_segment());
    }

    /// Stops a shard if a restart would not find its files.
    pub(super) fn fail_shard_if_files_missing(self: &Rc<Self>, slot_index: usize) {
        let slot = &self.slots[slot_index];
        if slot.shard.borrow().failure().is_some() {
            return;
        }
        match slot.disk.check_dir(slot.number) {
            Ok(job) => job.into_iter().for_each(|job| self.submit_file_job(slot_index, job)),
            Err(error) => self.pass_completion_to_shard(slot_index, Input::DiskFailed { error }),
        }
    }

    /// Handles the result of a job of the blocking pool.
    pub(super) fn handle_job_result(self: &Rc<Self>, shard: u16, job_result: FileJobResult) {
        let Some(slot_index) = self.slot_of(shard) else { return };
        let slot = &self.slots[slot_index];
        match job_result {
            FileJobResult::Index { base, result, elapsed } => {
                slot.latency.borrow_mut().index_write.saturating_record(nanos(elapsed));
                slot.disk.invalidate_index(base);
                self.pass_completion_to_shard(slot_index, Input::IndexWritten { base, result });
            }
            FileJobResult::Punched { position, result } => {
                self.complete_punch(slot_index, position, result)
            }
            FileJobResult::Checked(Ok(())) => {}
            FileJobResult::Checked(Err(error)) => {
                self.pass_completion_to_shard(slot_index, Input::DiskFailed { error })
            }
            FileJobResult::Retired { segment, is_spare, keep_requested } => {
                slot.disk.finish_retire(segment, is_spare, keep_requested);
                if !self.state.disk_spaces.for_shard(slot.number).can_keep_spares() {
                    self.remove_spare_segments(slot_index);
                }
            }
        }
    }

    fn complete_punch(
        self: &Rc<Self>,
        slot_index: usize,
        position: u64,
        result: Result<(), DiskError>,
    ) {
        let slot = &self.slots[slot_index];
        if let Err(error) = &result
            && !slot.punch_failed.replace(true)
        {
            tracing::warn!(
                shard = slot.number,
                "cannot punch a hole in a log segment: {error}. Expired messages free space only \
                 when whole segments are deleted"
            );
        }
        self.pass_completion_to_shard(slot_index, Input::Punched { position, result });
    }

    /// Fails the disk operations that have exceeded `disk_timeout`.
    pub(super) fn fail_overdue_disk_operations(self: &Rc<Self>, slot_index: usize) {
        let timeout = self.state.config.disk_timeout;
        if self.slots[slot_index].disk_timeouts.has_hanging_read() {
            self.slots[slot_index].disk.reject_overdue_reads(timeout);
        }
        while let Some(operation) =
            self.slots[slot_index].disk_timeouts.pop_overdue(Instant::now(), timeout)
        {
            tracing::error!(
                shard = self.slots[slot_index].number,
                ?operation,
                "the disk is not responding"
            );
            match timeout_input(operation, timeout) {
                Ok(input) => self.pass_completion_to_shard(slot_index, input),
                Err(connection) => self.send_to_connection_executor(
                    connection,
                    MeshMessage::Disconnect { connection },
                ),
            }
        }
    }

    /// Passes the result of a disk operation to the shard, unless it has already timed out.
    pub(super) fn finish_operation(
        self: &Rc<Self>,
        slot_index: usize,
        ticket: u64,
        input: Input<'_>,
    ) {
        if self.slots[slot_index].disk_timeouts.end(ticket) {
            self.pass_completion_to_shard(slot_index, input);
        }
    }

    /// Passes a completion to the shard, and schedules the end of the turn.
    pub(super) fn pass_completion_to_shard(self: &Rc<Self>, slot_index: usize, input: Input<'_>) {
        self.drive_shard(slot_index, self.state.now(), input);
        self.end_of_turn_signal.set();
    }
}

/// Returns the input for an operation that timed out, or the connection that gets no response.
fn timeout_input(
    operation: DiskOperation,
    timeout: Duration,
) -> Result<Input<'static>, ConnectionId> {
    let error = |name: &str| -> DiskError {
        disk_error(
            name.to_owned(),
            format!("the disk did not respond within {} ms", timeout.as_millis()),
        )
    };
    Ok(match operation {
        DiskOperation::Write(write) => Input::Written { write, result: Err(error("a write")) },
        DiskOperation::Sync(sync) => Input::Synced { sync, result: Err(error("a sync")) },
        DiskOperation::Segment(_) => Input::DiskFailed { error: error("making a segment") },
        DiskOperation::Read(read) => Input::Read { read, result: Err(error("a read")) },
        DiskOperation::IndexRead(read) => {
            Input::IndexRead { read, result: Err(error("a read of an index")) }
        }
        DiskOperation::Repair => {
            Input::RepairWritten { result: Err(error("a write over a corrupt range")) }
        }
        DiskOperation::Response(connection) => return Err(connection),
    })
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::blocking_pool;
    use crate::disk::names::index_name;
    use crate::executor::fixture::{
        CONTENT_FROM, SEGMENT, connect_client, on_executor, wait_until,
    };

    #[test]
    fn a_segment_is_retired_once_its_transfers_end_even_if_they_fail() {
        on_executor(async |executor, jobs| {
            let (connection, client) = connect_client(&executor);
            for _ in 0..8 {
                executor.respond_from_file(0, connection.id, b"head", CONTENT_FROM, 3 << 20);
            }
            executor.retire_segment(0, 0);
            executor.flush_connections();
            for _ in 0..20 {
                executor.runtime.sleep(Duration::from_micros(200)).await;
                assert!(jobs.try_recv().is_err(), "transfers wait for a client that reads nothing");
            }
            drop(client);
            wait_until(&executor.runtime, || connection.is_dead()).await;
            executor.connections.remove(connection.id);
            drop(connection);
            let retired = std::cell::RefCell::new(None);
            wait_until(&executor.runtime, || {
                let job = jobs.try_recv().ok();
                retired.replace(job);
                retired.borrow().is_some()
            })
            .await;
            let job = retired.take().unwrap();
            assert!(
                matches!(job, FileJob::Retire { shard: 0, keep_as_spare: true, .. }),
                "{job:?}"
            );
        });
    }

    #[test]
    fn the_blocking_pool_writes_an_index_and_notifies_the_executor() {
        on_executor(async |executor, jobs| {
            let rows = SegmentIndexRows { base: 0, bytes: SEGMENT, ..SegmentIndexRows::default() };
            executor.write_index(0, Arc::new(rows));
            executor.submit_file_job(0, FileJob::Stop);
            let state = Arc::clone(&executor.state);
            let thread = std::thread::spawn(move || {
                blocking_pool::run(&jobs, &state.threads.removals, |shard, done| {
                    state.mesh.send(0, MeshMessage::FileJobDone { shard, done });
                });
            });
            wait_until(&executor.runtime, || {
                executor.slots[0].latency.borrow().index_write.len() == 1
            })
            .await;
            thread.join().unwrap();
            assert!(executor.slots[0].disk.dir().join(index_name(0)).exists());
        });
    }

    #[test]
    fn an_overdue_operation_fails_with_a_timeout_error() {
        let timeout = Duration::from_secs(30);
        let Ok(Input::Written { write: 9, result: Err(error) }) =
            timeout_input(DiskOperation::Write(9), timeout)
        else {
            panic!("the write is not answered")
        };
        assert_eq!(error.to_string(), "a write failed: the disk did not respond within 30000 ms");
        let Ok(Input::DiskFailed { error }) = timeout_input(DiskOperation::Segment(0), timeout)
        else {
            panic!("a segment that is never made stops nobody")
        };
        assert!(error.to_string().starts_with("making a segment failed"), "{error}");
        assert!(matches!(
            timeout_input(DiskOperation::IndexRead(3), timeout),
            Ok(Input::IndexRead { read: 3, result: Err(_) })
        ));
    }
}
