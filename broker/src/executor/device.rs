//! Executes a shard's disk actions, on this executor's ring or in the blocking pool.
//!
//! Invariant: each operation completes with exactly one input, by its deadline at the latest. That of a
//! read begins when it goes to the disk. A queued read times out only behind one that hangs.

use super::deadline::DiskOperation;
use super::executor::{EXECUTOR_SHIFT, Executor};
use super::mesh::MeshMessage;
use crate::disk::blocking_pool::{FileJob, FileJobResult};
use crate::disk::memory::total_bytes;
use crate::disk::names::disk_error;
use crate::disk::open_files::{SHORTAGE_BACKOFF, note_if_shortage, retry_in_shortage};
use crate::disk::recovery::write_replica_page;
use ringmq_core::index::SegmentIndexRows;
use ringmq_core::{
    BLOCK_BYTES, BlockSlice, ConnectionId, DataFormat, DiskError, DiskReadOwner, Input, LogBlock,
};
use std::ops::Range;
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

    pub(super) fn start_read(
        self: &Rc<Self>,
        slot_index: usize,
        read: u64,
        position: u64,
        bytes: u32,
    ) {
        let executor = Rc::clone(self);
        self.tasks.spawn_low_priority(async move {
            let reading = executor.slots[slot_index].disk.read(position, bytes as usize);
            let operation = DiskOperation::Read(read);
            if let Some(result) = executor.run_read(slot_index, operation, reading).await {
                let result = result.map(Rc::new);
                executor.pass_completion_to_shard(slot_index, Input::Read { read, result });
            }
        });
    }

    pub(super) fn read_index(
        self: &Rc<Self>,
        slot_index: usize,
        read: u64,
        base: u64,
        from: u64,
        bytes: u32,
    ) {
        let executor = Rc::clone(self);
        self.tasks.spawn_low_priority(async move {
            let reading = executor.slots[slot_index].disk.read_index(base, from, bytes as usize);
            let operation = DiskOperation::IndexRead(read);
            if let Some(result) = executor.run_read(slot_index, operation, reading).await {
                let result = result.map(Rc::new);
                executor.pass_completion_to_shard(slot_index, Input::IndexRead { read, result });
            }
        });
    }

    /// Runs a read in its turn. `None`: its timeout was already reported.
    async fn run_read(
        &self,
        slot_index: usize,
        operation: DiskOperation,
        read: impl Future<Output = Result<LogBlock, DiskError>>,
    ) -> Option<Result<LogBlock, DiskError>> {
        let slot = &self.slots[slot_index];
        let owner = match operation {
            DiskOperation::Read(code) | DiskOperation::IndexRead(code) => {
                DiskReadOwner::of_read(code)
            }
            _ => None,
        };
        let owner = owner.unwrap_or(DiskReadOwner::Consumers);
        let is_index = matches!(operation, DiskOperation::IndexRead(_));
        let timed = async {
            let ticket = slot.disk_timeouts.begin(Instant::now(), operation);
            let result = read.await;
            slot.disk_timeouts.end(ticket).then_some(result)
        };
        slot.disk.queue_read(owner, is_index, timed).await.unwrap_or_else(|| {
            Some(Err(disk_error("a read".to_owned(), "the disk does not respond to earlier reads")))
        })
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

    /// Responds with a range of the log, from file to socket if this executor has the connection.
    pub(super) fn respond_from_file(
        self: &Rc<Self>,
        slot_index: usize,
        connection: ConnectionId,
        head: &[u8],
        position: u64,
        bytes: u32,
    ) {
        let slot = &self.slots[slot_index];
        if (connection >> EXECUTOR_SHIFT) as usize != self.id
            || self.state.threads.transfers.is_empty()
        {
            return self.read_range_and_respond(
                slot_index,
                connection,
                head.to_vec(),
                position,
                bytes,
            );
        }
        let Some(connection) = self.connections.find(connection) else { return };
        if !connection.can_sendfile() {
            return self.read_range_and_respond(
                slot_index,
                connection.id,
                head.to_vec(),
                position,
                bytes,
            );
        }
        self.charge_response(&connection, head, bytes as usize);
        if !connection.identity.impersonated_by_correlation.borrow().is_empty() {
            self.audit_responses(&connection, head);
        }
        if let Some(elapsed) = connection.track_responses(head) {
            slot.latency.borrow_mut().append_to_ack.saturating_record(elapsed);
        }
        let Some(segment) = slot.disk.pin_segment(position, u64::from(bytes)) else {
            tracing::error!(
                shard = slot.number,
                position,
                bytes,
                "closed: no segment holds the range to be sent"
            );
            return connection.kill();
        };
        connection.push_file(head, segment, position, bytes as usize, slot_index);
        self.schedule_flush(connection);
    }

    /// Reads a range of the log into memory and responds with it, when it cannot go from file to
    /// socket.
    fn read_range_and_respond(
        self: &Rc<Self>,
        slot_index: usize,
        connection: ConnectionId,
        head: Vec<u8>,
        position: u64,
        bytes: u32,
    ) {
        let executor = Rc::clone(self);
        self.tasks.spawn_low_priority(async move {
            let slot = &executor.slots[slot_index];
            let (from, length, range) = enclosing_blocks(position, bytes);
            let read = slot.disk.read(from, length);
            let operation = DiskOperation::Response(connection);
            let Some(read) = executor.run_read(slot_index, operation, read).await else { return };
            match read {
                Ok(block) => {
                    let block = Rc::new(block);
                    let range = range.start as u32..range.end as u32;
                    executor.send_response(slot, connection, &head, &[BlockSlice { block, range }]);
                }
                Err(error) => {
                    tracing::warn!(
                        connection,
                        "closed: the data for its response cannot be read: {error}"
                    );
                    executor.send_to_connection_executor(
                        connection,
                        MeshMessage::Disconnect { connection },
                    );
                }
            }
        });
    }

    /// Sends a mesh message to the executor that owns the connection.
    fn send_to_connection_executor(
        self: &Rc<Self>,
        connection: ConnectionId,
        message: MeshMessage,
    ) {
        match (connection >> EXECUTOR_SHIFT) as usize {
            here if here == self.id => self.handle_mesh_message(message),
            there => self.state.mesh.send(there, message),
        }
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

/// Returns the whole blocks around a range of the log, and where the range lies in them.
fn enclosing_blocks(position: u64, bytes: u32) -> (u64, usize, Range<usize>) {
    let from = position - position % BLOCK_BYTES as u64;
    let start = (position - from) as usize;
    let end = start + bytes as usize;
    (from, end.next_multiple_of(BLOCK_BYTES), start..end)
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::live::LiveConfig;
    use crate::config::{BrokerConfig, ByteSize, Layers};
    use crate::control::ControlPlaneState;
    use crate::data_dir::{DataDir, DataDirOwner};
    use crate::disk::blocking_pool::{self, BlockingPool};
    use crate::disk::names::{file_name, index_name};
    use crate::disk::removal::RemovalQueue;
    use crate::executor::file_budget::FileBudget;
    use crate::executor::inbox;
    use crate::executor::mesh::ExecutorMesh;
    use crate::executor::state::{BackgroundThreads, BrokerParts, BrokerState, RoleState};
    use crate::net::connection::Connection;
    use crate::net::transfer::TransferPool;
    use crate::sys::runtime::IoRuntime;
    use crate::sys::runtime::tests::on_runtime;
    use ringmq_test_support::WAIT_TIMEOUT;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::fs::FileExt;
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::mpsc::Receiver;

    const SEGMENT: u64 = 4 << 20;
    const CONTENT_FROM: u64 = 1 << 20;

    fn content(position: u64, bytes: usize) -> Vec<u8> {
        (position..).take(bytes).map(|at| (at / 11) as u8).collect()
    }

    /// Makes the first of a broker's two executors, with a transfer thread and without listeners.
    async fn test_executor(path: &Path, runtime: &IoRuntime) -> (Rc<Executor>, Receiver<FileJob>) {
        let mut config = BrokerConfig {
            data_dir: path.to_owned(),
            segment_bytes: ByteSize(SEGMENT),
            first_segment_bytes: ByteSize(SEGMENT),
            zero_ahead_bytes: ByteSize(0),
            transfer_bytes: ByteSize::mib(1),
            ..BrokerConfig::default()
        };
        let owner = DataDirOwner { cluster: "c", broker: "b", broker_id: 0 };
        let data = DataDir::open(path, owner, 2, None).unwrap();
        let (mesh, mut wake_sockets) = ExecutorMesh::new(2).unwrap();
        let (transfers, mut workers) = TransferPool::new(1, Duration::ZERO, &[0, 0]).unwrap();
        let (pool, mut jobs) = BlockingPool::new(2);
        let (removals, _) = RemovalQueue::new();
        let shared = Arc::new(ControlPlaneState::new(2));
        let threads = BackgroundThreads { blocking_pool: pool, removals, transfers };
        let term = RoleState::new(config.role, config.role, None);
        let live = LiveConfig::open(&mut config, Layers::default()).unwrap();
        let disk_spaces = data.disk_spaces(&config).unwrap();
        let state = Arc::new(BrokerState::new(BrokerParts {
            config,
            live,
            role_state: term,
            access: Default::default(),
            data_dir: data,
            disk_spaces,
            files: FileBudget::UNLIMITED,
            executors: 2,
            instance: 1,
            control: shared,
            dial: Default::default(),
            mesh,
            threads,
        }));
        let worker = workers.remove(0);
        let worker_state = Arc::clone(&state);
        std::thread::spawn(move || {
            worker.run(|result| {
                worker_state.mesh.send(result.executor, MeshMessage::TransferDone(result));
            });
        });
        let slots = super::super::open_shards(0, &state, runtime).unwrap();
        let executor = Executor::new(0, state, slots, runtime.clone());
        executor.loops.spawn(inbox::receive(Rc::clone(&executor), wake_sockets.remove(0)));
        executor.loops.spawn(Rc::clone(&executor).run_turn_loop());
        executor.loops.spawn(Rc::clone(&executor).run_reader_resume_loop());
        executor.execute_actions(0);
        wait_until(runtime, || executor.slots[0].disk.pin_segment(0, SEGMENT).is_some()).await;
        let log = path.join("shard-0000").join(file_name(0));
        let file = std::fs::File::options().write(true).open(log).unwrap();
        let bytes = content(CONTENT_FROM, (SEGMENT - CONTENT_FROM) as usize);
        file.write_all_at(&bytes, CONTENT_FROM).unwrap();
        file.sync_all().unwrap();
        (executor, jobs.remove(0))
    }

    async fn wait_until(runtime: &IoRuntime, condition: impl Fn() -> bool) {
        let started = Instant::now();
        while !condition() {
            assert!(started.elapsed() < WAIT_TIMEOUT, "it never came");
            runtime.sleep(Duration::from_micros(200)).await;
        }
    }

    async fn stop_executor(executor: Rc<Executor>) {
        executor.connections.close_all();
        executor.state.threads.transfers.stop();
        wait_until(&executor.runtime, || executor.tasks.running() == 0).await;
        executor.end_event_loops();
        executor.loops.join_all().await;
        executor.slots[0].disk.close();
    }

    fn on_executor(test: impl AsyncFnOnce(Rc<Executor>, Receiver<FileJob>)) {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        on_runtime(async |runtime| {
            let (executor, jobs) = test_executor(dir.path(), &runtime).await;
            test(Rc::clone(&executor), jobs).await;
            stop_executor(executor).await;
        });
    }

    fn connect_client(executor: &Rc<Executor>) -> (Rc<Connection>, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, _) = listener.accept().unwrap();
        (executor.connections.add(server.into(), None, &executor.runtime, false), client)
    }

    #[test]
    fn responses_from_files_keep_their_order_on_the_stream() {
        on_executor(async |executor, _jobs| {
            let mut readers = Vec::new();
            // Three connections, of which only one can have a transfer in flight at a time.
            for number in 0..3u64 {
                let (connection, mut client) = connect_client(&executor);
                let mut expected = Vec::new();
                for round in 0..3u64 {
                    let position = CONTENT_FROM + 8 * (number + round);
                    let bytes = (2 << 20) + 8 * round as usize;
                    let head = format!("head {number} {round}");
                    executor.respond_from_file(
                        0,
                        connection.id,
                        head.as_bytes(),
                        position,
                        bytes as u32,
                    );
                    expected.extend_from_slice(head.as_bytes());
                    expected.extend(content(position, bytes));
                    connection.push(b"later", &[]);
                    executor.schedule_flush(Rc::clone(&connection));
                    expected.extend_from_slice(b"later");
                }
                readers.push((
                    connection,
                    std::thread::spawn(move || {
                        let mut got = vec![0; expected.len()];
                        client.read_exact(&mut got).unwrap();
                        client.write_all(b"request").unwrap();
                        (got == expected, client)
                    }),
                ));
            }
            for (connection, reader) in readers {
                wait_until(&executor.runtime, || reader.is_finished()).await;
                let (is_equal, client) = reader.join().unwrap();
                assert!(is_equal, "connection {}", connection.id);
                // The executor still receives from the client.
                let mut request = [0; 16];
                let read = std::future::poll_fn(|cx| connection.poll_read(cx, &mut request));
                assert!(read.await.unwrap() == 7 && &request[..7] == b"request");
                drop(client);
            }
            let sent = executor.state.control.file_to_socket_bytes.load(Ordering::Relaxed);
            assert_eq!(sent, 3 * (3 * (2 << 20) + 24));
        });
    }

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
    fn a_connection_of_another_executor_gets_the_range_through_the_mesh() {
        on_executor(async |executor, _jobs| {
            let connection = (1 << EXECUTOR_SHIFT) + 5;
            executor.respond_from_file(0, connection, b"head", CONTENT_FROM + 8, 5000);
            executor.respond_from_file(0, connection, b"head", 9 * SEGMENT, 5000);
            wait_until(&executor.runtime, || executor.tasks.running() == 0).await;
            let messages = executor.state.mesh.take_messages(1);
            let mut responses = 0;
            for message in messages {
                match message {
                    MeshMessage::Response { connection: to, frame } if to == connection => {
                        assert_eq!(frame[..4], *b"head");
                        assert!(frame[4..] == content(CONTENT_FROM + 8, 5000));
                        responses += 1;
                    }
                    MeshMessage::Disconnect { connection: cut } => assert_eq!(cut, connection),
                    _ => {}
                }
            }
            assert_eq!(responses, 1);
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
    fn a_range_is_found_in_its_blocks() {
        assert_eq!(enclosing_blocks(8192, 4096), (8192, 4096, 0..4096));
        assert_eq!(enclosing_blocks(8200, 4096), (8192, 8192, 8..4104));
        assert_eq!(enclosing_blocks(4088, 8), (0, 4096, 4088..4096));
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
