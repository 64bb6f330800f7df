//! Carries out what a shard asks of its device: on the ring of this executor, or on a thread beside
//! it.
//!
//! Invariant: each operation is answered by exactly one input, by its deadline at the latest.

use super::deadline::Operation;
use super::executor::{EXECUTOR_SHIFT, Executor};
use super::mesh::Parcel;
use crate::disk::beside::{Done, Job};
use crate::disk::memory::{LogBlock, total_bytes};
use crate::disk::names::failed;
use crate::disk::recovery::write_replica_page;
use ringmq_core::index::SegmentRows;
use ringmq_core::{BLOCK_BYTES, ConnectionId, DiskError, Format, Input, Slice};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

impl Executor {
    pub(super) fn write(
        self: &Rc<Self>,
        at: usize,
        write: u64,
        position: u64,
        blocks: impl AsRef<[Rc<LogBlock>]> + 'static,
        durable: bool,
    ) {
        if let Some(error) = self.slots[at].format_failure.get() {
            let (executor, result) = (Rc::clone(self), Err(error.clone()));
            return self.tasks.spawn(async move {
                // The shard's actions are still being carried out.
                executor.runtime.sleep(Duration::from_millis(1)).await;
                executor.complete(at, Input::Written { write, result });
            });
        }
        self.slots[at].disk.announce(position, total_bytes(blocks.as_ref()), durable);
        let executor = Rc::clone(self);
        let begun = Instant::now();
        let ticket = self.slots[at].deadlines.begin(begun, Operation::Write(write));
        self.tasks.spawn(async move {
            let slot = &executor.slots[at];
            let writes = &executor.state.threads.transfers.writes;
            let under_way = durable.then(|| writes.begin(slot.number));
            let result = slot.disk.write(position, blocks.as_ref(), durable).await;
            drop(under_way);
            if durable {
                executor.flush_took(at, begun);
            }
            executor.ended(at, ticket, Input::Written { write, result });
        });
    }

    /// Blocks the executor, so that no write overtakes it. That happens once for each format in the
    /// life of a directory.
    pub(super) fn raise_format(&self, at: usize, format: Format) {
        if let Err(error) = self.state.data.raise_format(format) {
            let operation = "recording the format of the data directory".to_owned();
            let _ = self.slots[at].format_failure.set(failed(operation, format!("{error:#}")));
        }
    }

    pub(super) fn sync(self: &Rc<Self>, at: usize, sync: u64, from: u64, to: u64) {
        let executor = Rc::clone(self);
        let begun = Instant::now();
        let ticket = self.slots[at].deadlines.begin(begun, Operation::Sync(sync));
        self.tasks.spawn(async move {
            let result = executor.slots[at].disk.sync(from, to).await;
            executor.flush_took(at, begun);
            executor.ended(at, ticket, Input::Synced { sync, result });
        });
    }

    fn flush_took(&self, at: usize, begun: Instant) {
        self.slots[at].latency.borrow_mut().flush.saturating_record(nanos(begun.elapsed()));
    }

    pub(super) fn make_segment(self: &Rc<Self>, at: usize, base: u64, bytes: u64) {
        let executor = Rc::clone(self);
        let ticket = self.slots[at].deadlines.begin(Instant::now(), Operation::Segment(base));
        self.tasks.spawn(async move {
            let slot = &executor.slots[at];
            // A short segment is the reserve for work that frees space. The watermark keeps room
            // for it.
            let is_whole = bytes >= slot.shard.borrow().config().segment_bytes_at(base);
            let room = executor.state.rooms.of(slot.number);
            let promise = if is_whole && !slot.disk.has_spare() { room.promise(bytes).map(Some) } else { Ok(None) };
            let made = match &promise {
                Ok(_) => slot.disk.make_segment(base, bytes).await,
                Err(error) => Err(error.clone()),
            };
            drop(promise);
            match &made {
                Ok(is_recycled) => {
                    let recycled = u64::from(*is_recycled);
                    executor.state.control.recycled.fetch_add(recycled, Ordering::Relaxed);
                    if is_whole {
                        slot.lacks_segments.set(false);
                        room.was_found();
                    }
                }
                Err(error) if !slot.lacks_segments.replace(true) => tracing::error!(
                    shard = slot.number,
                    "cannot make a segment: {error}. The broker tries again each second; until it succeeds, messages \
                     may be refused"
                ),
                Err(_) => {}
            }
            executor.ended(at, ticket, Input::SegmentReady { base, result: made.map(drop) });
        });
    }

    pub(super) fn read(self: &Rc<Self>, at: usize, read: u64, position: u64, bytes: u32) {
        let executor = Rc::clone(self);
        let ticket = self.slots[at].deadlines.begin(Instant::now(), Operation::Read(read));
        self.tasks.spawn_behind(async move {
            let result = executor.slots[at].disk.read(position, bytes as usize).await;
            executor.ended(at, ticket, Input::Read { read, result: result.map(Rc::new) });
        });
    }

    pub(super) fn read_index(
        self: &Rc<Self>,
        at: usize,
        read: u64,
        base: u64,
        from: u64,
        bytes: u32,
    ) {
        let executor = Rc::clone(self);
        let ticket = self.slots[at].deadlines.begin(Instant::now(), Operation::IndexRead(read));
        self.tasks.spawn_behind(async move {
            let result = executor.slots[at].disk.read_index(base, from, bytes as usize).await;
            executor.ended(at, ticket, Input::IndexRead { read, result: result.map(Rc::new) });
        });
    }

    pub(super) fn write_index(&self, at: usize, rows: Arc<SegmentRows>) {
        let slot = &self.slots[at];
        let (shard, folder) = (slot.number, slot.disk.folder());
        self.beside(at, Job::Index { shard, folder, rows });
    }

    pub(super) fn retire(self: &Rc<Self>, at: usize, base: u64) {
        let executor = Rc::clone(self);
        self.tasks.spawn(async move {
            let slot = &executor.slots[at];
            let has_room = || executor.state.rooms.of(slot.number).is_plenty();
            slot.disk.retire(slot.number, base, has_room, |job| executor.beside(at, job)).await;
        });
    }

    pub(super) fn punch(self: &Rc<Self>, at: usize, position: u64, bytes: u64) {
        let executor = Rc::clone(self);
        self.tasks.spawn(async move {
            let slot = &executor.slots[at];
            match slot.disk.punch(slot.number, position, bytes).await {
                Ok(job) => executor.beside(at, job),
                Err(error) => executor.punched(at, position, Err(error)),
            }
        });
    }

    /// Writes a block of the replica page, which happens rarely.
    pub(super) fn write_page(self: &Rc<Self>, at: usize, block: u64, bytes: Vec<u8>) {
        let (executor, folder) = (Rc::clone(self), self.slots[at].disk.folder());
        self.tasks.spawn(async move {
            let write = move || write_replica_page(&folder, block, &bytes);
            let result = executor.runtime.blocking(write).await;
            executor.complete(at, Input::PageWritten { result });
        });
    }

    /// Gives a job to a thread beside the executors, which answers by parcel.
    fn beside(&self, at: usize, job: Job) {
        self.state.threads.beside.send(self.slots[at].number, job);
    }

    /// Removes the files that are kept for later: the disk is below its watermark.
    pub(super) fn drop_spares(&self, at: usize) {
        self.state.threads.removals.remove(self.slots[at].disk.drop_spares());
    }

    /// Removes some of the files that are kept for later, if they were not needed since the last
    /// call.
    pub(super) fn drop_idle_spare(&self, at: usize) {
        self.state.threads.removals.remove(self.slots[at].disk.drop_idle_spare());
    }

    /// Stops a shard if a restart would not find its files.
    pub(super) fn look_for_files(self: &Rc<Self>, at: usize) {
        let slot = &self.slots[at];
        if slot.shard.borrow().failure().is_some() {
            return;
        }
        match slot.disk.look(slot.number) {
            Ok(job) => job.into_iter().for_each(|job| self.beside(at, job)),
            Err(error) => self.complete(at, Input::DiskFailed { error }),
        }
    }

    /// A thread beside the executors ended a job.
    pub(super) fn beside_done(self: &Rc<Self>, shard: u16, done: Done) {
        let Some(at) = self.slot_of(shard) else { return };
        let slot = &self.slots[at];
        match done {
            Done::Index { base, result, took } => {
                slot.latency.borrow_mut().index.saturating_record(nanos(took));
                slot.disk.index_was_written(base);
                self.complete(at, Input::IndexWritten { base, result });
            }
            Done::Punched { position, result } => self.punched(at, position, result),
            Done::Looked(Ok(())) => {}
            Done::Looked(Err(error)) => self.complete(at, Input::DiskFailed { error }),
            Done::Retired { segment, is_spare, was_to_keep } => {
                slot.disk.retired(segment, is_spare, was_to_keep);
                if !self.state.rooms.of(slot.number).is_plenty() {
                    self.drop_spares(at);
                }
            }
        }
    }

    fn punched(self: &Rc<Self>, at: usize, position: u64, result: Result<(), DiskError>) {
        let slot = &self.slots[at];
        if let Err(error) = &result
            && !slot.lacks_holes.replace(true)
        {
            tracing::warn!(
                shard = slot.number,
                "cannot punch a hole in a log segment: {error}. Expired messages free space only \
                 when whole segments are deleted"
            );
        }
        self.complete(at, Input::Punched { position, result });
    }

    /// Answers with a range of the log, from file to socket if this executor has the connection.
    pub(super) fn transfer(
        self: &Rc<Self>,
        at: usize,
        connection: ConnectionId,
        head: &[u8],
        position: u64,
        bytes: u32,
    ) {
        let slot = &self.slots[at];
        if (connection >> EXECUTOR_SHIFT) as usize != self.id
            || self.state.threads.transfers.is_empty()
        {
            return self.answer_from_memory(at, connection, head.to_vec(), position, bytes);
        }
        let Some(connection) = self.connections.find(connection) else { return };
        if !connection.sends_files() {
            return self.answer_from_memory(at, connection.id, head.to_vec(), position, bytes);
        }
        self.count_answer(&connection, head, bytes as usize);
        if !connection.visitor.acted.borrow().is_empty() {
            self.audit_answers(&connection, head);
        }
        if let Some(took) = connection.answered(head) {
            slot.latency.borrow_mut().append.saturating_record(took);
        }
        let Some(segment) = slot.disk.hold(position, u64::from(bytes)) else {
            tracing::error!(
                shard = slot.number,
                position,
                bytes,
                "closed: no segment holds the range to be sent"
            );
            return connection.kill();
        };
        connection.push_file(head, segment, position, bytes as usize, at);
        self.to_flush(connection);
    }

    /// Answers with a range of the log that cannot go from file to socket.
    fn answer_from_memory(
        self: &Rc<Self>,
        at: usize,
        connection: ConnectionId,
        head: Vec<u8>,
        position: u64,
        bytes: u32,
    ) {
        let executor = Rc::clone(self);
        let ticket = self.slots[at].deadlines.begin(Instant::now(), Operation::Answer(connection));
        self.tasks.spawn_behind(async move {
            let (slot, (from, length, range)) = (&executor.slots[at], blocks_of(position, bytes));
            let read = slot.disk.read(from, length).await;
            if !slot.deadlines.end(ticket) {
                return;
            }
            match read {
                Ok(block) => {
                    let (block, range) = (Rc::new(block), range.start as u32..range.end as u32);
                    executor.answer(slot, connection, &head, &[Slice { block, range }]);
                }
                Err(error) => {
                    tracing::warn!(
                        connection,
                        "closed: the data for its response cannot be read: {error}"
                    );
                    executor.send_parcel(connection, Parcel::Cut { connection });
                }
            }
        });
    }

    /// Gives a parcel to the executor that has the connection.
    fn send_parcel(self: &Rc<Self>, connection: ConnectionId, parcel: Parcel) {
        match (connection >> EXECUTOR_SHIFT) as usize {
            here if here == self.id => self.take_parcel(parcel),
            there => self.state.mesh.send(there, parcel),
        }
    }

    /// Reports operations that did not end in time.
    pub(super) fn report_overdue(self: &Rc<Self>, at: usize) {
        let limit = self.state.config.disk_timeout;
        while let Some(operation) = self.slots[at].deadlines.overdue(Instant::now(), limit) {
            tracing::error!(
                shard = self.slots[at].number,
                ?operation,
                "the disk is not responding"
            );
            match late(operation, limit) {
                Ok(input) => self.complete(at, input),
                Err(connection) => self.send_parcel(connection, Parcel::Cut { connection }),
            }
        }
    }

    /// A device operation ended. If it was already reported as late, this is ignored.
    pub(super) fn ended(self: &Rc<Self>, at: usize, ticket: u64, input: Input<'_, LogBlock>) {
        if self.slots[at].deadlines.end(ticket) {
            self.complete(at, input);
        }
    }

    pub(super) fn complete(self: &Rc<Self>, at: usize, input: Input<'_, LogBlock>) {
        self.drive(at, self.state.now(), input);
        self.turn.set();
    }
}

/// Returns the input for an operation that took too long, or the connection that gets no answer.
fn late(operation: Operation, limit: Duration) -> Result<Input<'static, LogBlock>, ConnectionId> {
    let error = |name: &str| -> DiskError {
        failed(name.to_owned(), format!("the disk did not respond within {} ms", limit.as_millis()))
    };
    Ok(match operation {
        Operation::Write(write) => Input::Written { write, result: Err(error("a write")) },
        Operation::Sync(sync) => Input::Synced { sync, result: Err(error("a sync")) },
        Operation::Segment(_) => Input::DiskFailed { error: error("making a segment") },
        Operation::Read(read) => Input::Read { read, result: Err(error("a read")) },
        Operation::IndexRead(read) => {
            Input::IndexRead { read, result: Err(error("a read of an index")) }
        }
        Operation::Mend => Input::Mended { result: Err(error("a write over a corrupt range")) },
        Operation::Answer(connection) => return Err(connection),
    })
}

/// Returns the whole blocks around a range of the log, and where the range lies in them.
fn blocks_of(position: u64, bytes: u32) -> (u64, usize, Range<usize>) {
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
    use crate::config::live::Live;
    use crate::config::{BrokerConfig, Bytes, Layers};
    use crate::control::Shared;
    use crate::data_dir::{DataDir, Owner};
    use crate::disk::beside::{self, Beside};
    use crate::disk::names::{file_name, index_name};
    use crate::disk::removal::Removals;
    use crate::executor::mesh::Mesh;
    use crate::executor::parcels;
    use crate::executor::state::{BrokerState, RoleState, Threads};
    use crate::net::connection::Connection;
    use crate::net::transfer::Transfers;
    use crate::sys::runtime::Runtime;
    use crate::sys::runtime::tests::on_runtime;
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
    async fn executor(path: &Path, runtime: &Runtime) -> (Rc<Executor>, Receiver<Job>) {
        let mut config = BrokerConfig {
            data_dir: path.to_owned(),
            segment_bytes: Bytes(SEGMENT),
            first_segment_bytes: Bytes(SEGMENT),
            zero_ahead_bytes: Bytes(0),
            transfer_bytes: Bytes::mib(1),
            ..BrokerConfig::default()
        };
        let owner = Owner { cluster: "c", broker: "b", broker_id: 0 };
        let data = DataDir::open(path, owner, 2, None).unwrap();
        let (mesh, mut ears) = Mesh::new(2).unwrap();
        let (transfers, mut desks) = Transfers::new(1, Duration::ZERO, &[0, 0]).unwrap();
        let (beside, mut jobs) = Beside::new(2);
        let (removals, _) = Removals::new();
        let (shared, threads) = (Arc::new(Shared::new(2)), Threads { beside, removals, transfers });
        let term = RoleState::new(config.role, config.role, None);
        let live = Live::open(&mut config, Layers::default()).unwrap();
        let rooms = data.rooms(&config).unwrap();
        let state = Arc::new(BrokerState::new(
            (config, live, term, Default::default()),
            (data, rooms),
            2,
            1,
            (shared, Default::default()),
            mesh,
            threads,
        ));
        let (desk, lender) = (desks.remove(0), Arc::clone(&state));
        std::thread::spawn(move || {
            desk.run(|back| {
                lender.mesh.send(back.executor, Parcel::Returned(back));
            });
        });
        let slots = super::super::open_shards(0, &state, runtime).unwrap();
        let executor = Executor::new(0, state, slots, runtime.clone());
        executor.loops.spawn(parcels::receive(Rc::clone(&executor), ears.remove(0)));
        executor.loops.spawn(Rc::clone(&executor).turns());
        executor.loops.spawn(Rc::clone(&executor).relieve());
        executor.carry_out(0);
        until(runtime, || executor.slots[0].disk.hold(0, SEGMENT).is_some()).await;
        let log = path.join("shard-0000").join(file_name(0));
        let file = std::fs::File::options().write(true).open(log).unwrap();
        let bytes = content(CONTENT_FROM, (SEGMENT - CONTENT_FROM) as usize);
        file.write_all_at(&bytes, CONTENT_FROM).unwrap();
        file.sync_all().unwrap();
        (executor, jobs.remove(0))
    }

    async fn until(runtime: &Runtime, is_so: impl Fn() -> bool) {
        let begun = Instant::now();
        while !is_so() {
            assert!(begun.elapsed() < Duration::from_secs(20), "it never came");
            runtime.sleep(Duration::from_micros(200)).await;
        }
    }

    async fn end(executor: Rc<Executor>) {
        executor.connections.close_all();
        executor.state.threads.transfers.end();
        until(&executor.runtime, || executor.tasks.running() == 0).await;
        executor.finish();
        executor.loops.ended().await;
        executor.slots[0].disk.close();
    }

    fn on_executor(test: impl AsyncFnOnce(Rc<Executor>, Receiver<Job>)) {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        on_runtime(async |runtime| {
            let (executor, jobs) = executor(dir.path(), &runtime).await;
            test(Rc::clone(&executor), jobs).await;
            end(executor).await;
        });
    }

    fn connected(executor: &Rc<Executor>) -> (Rc<Connection>, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, _) = listener.accept().unwrap();
        (executor.connections.add(server.into(), None, &executor.runtime, false), client)
    }

    #[test]
    fn answers_from_files_keep_their_place_on_the_stream() {
        on_executor(async |executor, _jobs| {
            let mut readers = Vec::new();
            // Three connections, of which only one can have its loan at a time.
            for number in 0..3u64 {
                let (connection, mut client) = connected(&executor);
                let mut expected = Vec::new();
                for round in 0..3u64 {
                    let position = CONTENT_FROM + 8 * (number + round);
                    let bytes = (2 << 20) + 8 * round as usize;
                    let head = format!("head {number} {round}");
                    executor.transfer(0, connection.id, head.as_bytes(), position, bytes as u32);
                    expected.extend_from_slice(head.as_bytes());
                    expected.extend(content(position, bytes));
                    connection.push(b"later", &[]);
                    executor.to_flush(Rc::clone(&connection));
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
                until(&executor.runtime, || reader.is_finished()).await;
                let (is_equal, client) = reader.join().unwrap();
                assert!(is_equal, "connection {}", connection.id);
                // The executor still receives from the client.
                let mut request = [0; 16];
                let read = std::future::poll_fn(|cx| connection.poll_read(cx, &mut request));
                assert!(read.await.unwrap() == 7 && &request[..7] == b"request");
                drop(client);
            }
            let sent = executor.state.control.transferred.load(Ordering::Relaxed);
            assert_eq!(sent, 3 * (3 * (2 << 20) + 24));
        });
    }

    #[test]
    fn a_segment_is_retired_when_its_transfers_have_ended_however() {
        on_executor(async |executor, jobs| {
            let (connection, client) = connected(&executor);
            for _ in 0..8 {
                executor.transfer(0, connection.id, b"head", CONTENT_FROM, 3 << 20);
            }
            executor.retire(0, 0);
            executor.flush();
            for _ in 0..20 {
                executor.runtime.sleep(Duration::from_micros(200)).await;
                assert!(jobs.try_recv().is_err(), "transfers wait for a client that reads nothing");
            }
            drop(client);
            until(&executor.runtime, || connection.is_dead()).await;
            executor.connections.remove(connection.id);
            drop(connection);
            let retired = std::cell::RefCell::new(None);
            until(&executor.runtime, || {
                let job = jobs.try_recv().ok();
                retired.replace(job);
                retired.borrow().is_some()
            })
            .await;
            let job = retired.take().unwrap();
            assert!(matches!(job, Job::Retire { shard: 0, keep: true, .. }), "{job:?}");
        });
    }

    #[test]
    fn a_connection_of_another_executor_gets_the_range_by_parcel() {
        on_executor(async |executor, _jobs| {
            let connection = (1 << EXECUTOR_SHIFT) + 5;
            executor.transfer(0, connection, b"head", CONTENT_FROM + 8, 5000);
            executor.transfer(0, connection, b"head", 9 * SEGMENT, 5000);
            until(&executor.runtime, || executor.tasks.running() == 0).await;
            let parcels = executor.state.mesh.take(1);
            let mut answers = 0;
            for parcel in parcels {
                match parcel {
                    Parcel::Answer { connection: to, frame } if to == connection => {
                        assert_eq!(frame[..4], *b"head");
                        assert!(frame[4..] == content(CONTENT_FROM + 8, 5000));
                        answers += 1;
                    }
                    Parcel::Cut { connection: cut } => assert_eq!(cut, connection),
                    _ => {}
                }
            }
            assert_eq!(answers, 1);
        });
    }

    #[test]
    fn an_index_is_written_beside_the_executor_which_hears_of_it() {
        on_executor(async |executor, jobs| {
            let rows = SegmentRows { base: 0, bytes: SEGMENT, ..SegmentRows::default() };
            executor.write_index(0, Arc::new(rows));
            executor.beside(0, Job::End);
            let state = Arc::clone(&executor.state);
            let thread = std::thread::spawn(move || {
                beside::run(&jobs, &state.threads.removals, |shard, done| {
                    state.mesh.send(0, Parcel::Beside { shard, done });
                });
            });
            until(&executor.runtime, || executor.slots[0].latency.borrow().index.len() == 1).await;
            thread.join().unwrap();
            assert!(executor.slots[0].disk.folder().join(index_name(0)).exists());
        });
    }

    #[test]
    fn a_range_is_found_in_its_blocks() {
        assert_eq!(blocks_of(8192, 4096), (8192, 4096, 0..4096));
        assert_eq!(blocks_of(8200, 4096), (8192, 8192, 8..4104));
        assert_eq!(blocks_of(4088, 8), (0, 4096, 4088..4096));
    }

    #[test]
    fn what_is_late_is_answered_with_an_error_that_says_so() {
        let limit = Duration::from_secs(30);
        let Ok(Input::Written { write: 9, result: Err(error) }) = late(Operation::Write(9), limit)
        else {
            panic!("the write is not answered")
        };
        assert_eq!(error.to_string(), "a write failed: the disk did not respond within 30000 ms");
        let Ok(Input::DiskFailed { error }) = late(Operation::Segment(0), limit) else {
            panic!("a segment that is never made stops nobody")
        };
        assert!(error.to_string().starts_with("making a segment failed"), "{error}");
        assert!(matches!(
            late(Operation::IndexRead(3), limit),
            Ok(Input::IndexRead { read: 3, result: Err(_) })
        ));
    }
}
