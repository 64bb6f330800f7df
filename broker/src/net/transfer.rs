//! Background threads that send ranges of the log from file to socket.
//!
//! An executor hands a connection's socket and a range of a segment's file to such a thread, and
//! gets both back with the number of bytes sent. sendfile waits for the disk if the range is not in
//! the page cache, which must not happen on an executor.
//!
//! Invariants:
//! - while a transfer thread has a socket, nothing else sends on it;
//! - the jobs of one connection are sent in order. If one is not sent completely, those after it
//!   return untouched;
//! - each job returns exactly once: sent, failed, or partly sent after [`JOB_TIME_MAX`];
//! - a stalled socket delays no other: a thread waits for all of its sockets together, and returns
//!   a socket after [`STALL_TIMEOUT`] so that its executor waits for it;
//! - a disk that hangs only delays its own threads: each disk has some;
//! - a job's file stays unchanged while the job is in flight, because the executor pins the
//!   segment.

use crate::disk::io_priority::{DurableWriteRate, DurableWritesInFlight, ReadThrottle};
use crate::disk::segment::LazySendfileSource;
use ringmq_core::ConnectionId;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::SendFlags;
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum bytes of one job: the size of a response. Each job wakes a thread and its executor once.
pub(crate) const TRANSFER_JOB_BYTES_MAX: usize = 4 << 20;
/// A slow transfer is returned after this time, so that its executor sees progress.
const JOB_TIME_MAX: Duration = Duration::from_secs(1);
/// Bytes sent for one connection before the next has its turn.
const ROUND_BYTES: usize = 256 << 10;
/// A job whose socket accepts nothing is returned after this time.
const STALL_TIMEOUT: Duration = Duration::from_millis(50);
/// Poll timeout, so that stalled sockets are noticed.
const POLL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: STALL_TIMEOUT.subsec_nanos() as i64 };

/// A file range that a transfer thread sends to a connection's socket.
#[derive(Debug)]
pub(crate) struct TransferJob {
    pub(crate) executor: usize,
    pub(crate) connection: ConnectionId,
    /// The executor's ID for the job.
    pub(crate) id: u64,
    /// Another descriptor of the connection's socket, with O_NONBLOCK.
    pub(crate) socket: OwnedFd,
    /// Bytes to be sent before the range.
    pub(crate) response_head: Vec<u8>,
    pub(crate) file: Arc<LazySendfileSource>,
    /// Offset of the range in the file.
    pub(crate) offset: u64,
    pub(crate) bytes: usize,
    /// Shared by the connection's jobs. Set when one was not sent completely: no later one may be
    /// sent until all have returned.
    pub(crate) earlier_job_incomplete: Arc<AtomicBool>,
}

impl TransferJob {
    /// Returns the number of bytes to be sent.
    pub(crate) fn len(&self) -> usize {
        self.response_head.len() + self.bytes
    }
}

/// The result of a [`TransferJob`], returned to its executor.
#[derive(Debug)]
pub(crate) struct TransferResult {
    pub(crate) executor: usize,
    pub(crate) connection: ConnectionId,
    pub(crate) id: u64,
    /// Size of the job, including its head.
    pub(crate) job_bytes: usize,
    /// Number of the job's bytes that were sent.
    pub(crate) sent: usize,
    pub(crate) file_bytes_sent: usize,
    /// Whether the connection can continue.
    pub(crate) result: io::Result<TransferStatus>,
}

/// Why a transfer ended without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransferStatus {
    /// All was sent, or a part in [`JOB_TIME_MAX`].
    Sent,
    /// The socket's send buffer is full.
    SocketFull,
}

/// The job queue that one transfer thread shares with the executors.
#[derive(Debug, Default)]
struct TransferThreadJobQueue {
    waiting: Vec<TransferJob>,
    /// Jobs that have not returned yet, including the waiting ones.
    in_flight: usize,
    is_stopped: bool,
}

/// The executors' end of one transfer thread's queue.
#[derive(Debug)]
struct TransferThreadInbox {
    queue: Arc<Mutex<TransferThreadJobQueue>>,
    waker: UnixStream,
}

/// The state of one transfer thread.
#[derive(Debug)]
pub(crate) struct TransferWorker {
    queue: Arc<Mutex<TransferThreadJobQueue>>,
    wake_socket: UnixStream,
    throttle: ReadThrottle,
}

/// The executors' handle to all transfer threads.
#[derive(Debug)]
pub(crate) struct TransferPool {
    /// The threads of the first disk, then those of the next.
    inboxes: Vec<TransferThreadInbox>,
    /// Number of threads for each disk.
    threads_per_disk: usize,
    /// By shard: the index of its disk.
    disk_index_by_shard: Vec<usize>,
    /// Durable writes have priority over the threads.
    pub(crate) writes: Arc<DurableWritesInFlight>,
}

fn lock(queue: &Mutex<TransferThreadJobQueue>) -> MutexGuard<'_, TransferThreadJobQueue> {
    queue.lock().unwrap_or_else(PoisonError::into_inner)
}

impl TransferPool {
    /// Creates the pool, and `threads` workers for each disk. `devices` has the disk of each shard.
    pub(crate) fn new(
        threads: usize,
        pause_max: Duration,
        devices: &[u64],
    ) -> io::Result<(TransferPool, Vec<TransferWorker>)> {
        let mut distinct = devices.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        let disks = devices.iter().map(|device| distinct.partition_point(|other| other < device));
        let disks: Vec<usize> = disks.collect();
        let writes = Arc::new(DurableWritesInFlight::new(disks.len()));
        let mut inboxes = Vec::new();
        let mut workers = Vec::new();
        for thread in 0..threads * distinct.len() {
            let is_here = |shard: &usize| disks[*shard] == thread / threads;
            let shards = (0..disks.len()).filter(is_here).collect();
            let (waker, wake_socket) = UnixStream::pair()?;
            waker.set_nonblocking(true)?;
            wake_socket.set_nonblocking(true)?;
            let queue = Arc::new(Mutex::default());
            inboxes.push(TransferThreadInbox { queue: Arc::clone(&queue), waker });
            let throttle = ReadThrottle::new(Arc::clone(&writes), shards, pause_max);
            workers.push(TransferWorker { queue, wake_socket, throttle });
        }
        Ok((
            TransferPool { inboxes, threads_per_disk: threads, disk_index_by_shard: disks, writes },
            workers,
        ))
    }

    /// Returns a meter of the durable writes on a shard's disk.
    pub(crate) fn write_rate_on_disk_of(&self, shard: u16) -> DurableWriteRate {
        let disks = &self.disk_index_by_shard;
        let is_here = |other: &usize| disks[*other] == disks[usize::from(shard)];
        DurableWriteRate::new((0..disks.len()).filter(is_here).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.inboxes.is_empty()
    }

    /// Submits a job to the least loaded thread of the shard's disk. Ties always go to the same
    /// thread for a connection, whose CPU has the socket cached. A job that follows another of its
    /// connection goes to `same_thread`. Returns the thread.
    pub(crate) fn submit(&self, shard: u16, job: TransferJob, same_thread: Option<usize>) -> usize {
        let first = self.disk_index_by_shard[usize::from(shard)] * self.threads_per_disk;
        let preferred = job.connection as usize % self.threads_per_disk;
        let candidates =
            (preferred..self.threads_per_disk).chain(0..preferred).map(|thread| first + thread);
        let load = |thread: &usize| lock(&self.inboxes[*thread].queue).in_flight;
        let thread = same_thread.or_else(|| candidates.min_by_key(load)).unwrap_or(first);
        let inbox = &self.inboxes[thread];
        {
            let mut queue = lock(&inbox.queue);
            queue.in_flight += 1;
            queue.waiting.push(job);
        }
        inbox.wake();
        thread
    }

    /// Stops the threads. Jobs in flight do not return.
    pub(crate) fn stop(&self) {
        for inbox in &self.inboxes {
            lock(&inbox.queue).is_stopped = true;
            inbox.wake();
        }
    }
}

impl TransferThreadInbox {
    fn wake(&self) {
        // A full socket already has a wake-up pending.
        let _ = (&self.waker).write(&[1]);
    }
}

/// A transfer job that is being sent.
#[derive(Debug)]
struct ActiveTransfer {
    job: TransferJob,
    sent: usize,
    started: Instant,
    last_progress: Instant,
    is_socket_writable: bool,
    /// Later jobs of the same connection.
    later_jobs_of_connection: VecDeque<TransferJob>,
}

impl TransferWorker {
    /// Runs jobs until [`TransferPool::stop`].
    pub(crate) fn run(mut self, on_result: impl Fn(TransferResult)) {
        let mut running: Vec<ActiveTransfer> = Vec::new();
        loop {
            {
                let mut queue = lock(&self.queue);
                if queue.is_stopped {
                    return;
                }
                for job in queue.waiting.drain(..) {
                    let owner = |job: &TransferJob| (job.executor, job.connection);
                    match running.iter_mut().find(|active| owner(&active.job) == owner(&job)) {
                        Some(before) => before.later_jobs_of_connection.push_back(job),
                        None => running.push(ActiveTransfer::new(job)),
                    }
                }
            }
            let mut at = 0;
            while at < running.len() {
                let Some(result) = running[at].step(&mut self.throttle) else {
                    at += 1;
                    continue;
                };
                let ActiveTransfer { job, sent, later_jobs_of_connection: mut queued, .. } =
                    running.swap_remove(at);
                if sent < job.len() {
                    job.earlier_job_incomplete.store(true, Ordering::Relaxed);
                }
                // The next job begins at once, so that the executor's work causes no delay.
                let next = queued.pop_front().map(ActiveTransfer::new);
                running.extend(
                    next.map(|next| ActiveTransfer { later_jobs_of_connection: queued, ..next }),
                );
                lock(&self.queue).in_flight -= 1;
                let job_bytes = job.len();
                let file_bytes_sent = sent.saturating_sub(job.response_head.len());
                let TransferJob { executor, connection, id, .. } = job;
                on_result(TransferResult {
                    executor,
                    connection,
                    id,
                    job_bytes,
                    sent,
                    file_bytes_sent,
                    result,
                });
            }
            if running.is_empty() || running.iter().any(|active| !active.is_socket_writable) {
                self.wait(&mut running);
            }
        }
    }

    /// Waits for a writable socket, for a new job, or for the next check of deadlines.
    fn wait(&self, running: &mut [ActiveTransfer]) {
        let mut fds = Vec::with_capacity(running.len() + 1);
        fds.push(PollFd::new(&self.wake_socket, PollFlags::IN));
        for active in running.iter() {
            fds.push(PollFd::new(&active.job.socket, PollFlags::OUT));
        }
        let timeout = (!running.is_empty()).then_some(&POLL_TIMEOUT);
        let polled = rustix::event::poll(&mut fds, timeout);
        let is_ready: Vec<bool> = fds.iter().map(|fd| !fd.revents().is_empty()).collect();
        drop(fds);
        if let Err(error) = polled
            && error != Errno::INTR
        {
            // At worst memory is short. Then the sockets are tried one after another.
            tracing::warn!("transfer threads cannot wait for sockets: {error}");
            std::thread::park_timeout(Duration::from_millis(10));
            return running.iter_mut().for_each(|active| active.is_socket_writable = true);
        }
        if is_ready[0] {
            let mut wake_ups = [0; 256];
            while matches!((&self.wake_socket).read(&mut wake_ups), Ok(bytes) if bytes == wake_ups.len())
            {
            }
        }
        for (active, is_ready) in running.iter_mut().zip(&is_ready[1..]) {
            active.is_socket_writable = *is_ready;
        }
    }
}

impl ActiveTransfer {
    fn new(job: TransferJob) -> ActiveTransfer {
        let now = Instant::now();
        // Most sockets are writable, so they are tried without polling first.
        ActiveTransfer {
            job,
            sent: 0,
            started: now,
            last_progress: now,
            is_socket_writable: true,
            later_jobs_of_connection: VecDeque::new(),
        }
    }

    /// Sends a part of a job. Returns how it ended, if it did.
    fn step(&mut self, throttle: &mut ReadThrottle) -> Option<io::Result<TransferStatus>> {
        if self.sent == 0 && self.job.earlier_job_incomplete.load(Ordering::Relaxed) {
            return Some(Ok(TransferStatus::SocketFull));
        }
        // Checked before sending, because a slow disk does not mean that the socket is stalled.
        let now = Instant::now();
        if self.is_socket_writable {
            match self.send(throttle) {
                Ok(0) => self.is_socket_writable = false,
                Ok(bytes) => {
                    self.sent += bytes;
                    self.last_progress = Instant::now();
                    if self.sent == self.job.len() {
                        return Some(Ok(TransferStatus::Sent));
                    }
                }
                Err(error) => return Some(Err(error)),
            }
        }
        if now.duration_since(self.last_progress) >= STALL_TIMEOUT {
            return Some(Ok(TransferStatus::SocketFull));
        }
        (self.sent > 0 && now.duration_since(self.started) > JOB_TIME_MAX)
            .then_some(Ok(TransferStatus::Sent))
    }

    /// Sends what the socket accepts without blocking, when durable writes permit it. Rust programs
    /// ignore SIGPIPE.
    fn send(&self, throttle: &mut ReadThrottle) -> io::Result<usize> {
        let Some(sent) = self.sent.checked_sub(self.job.response_head.len()) else {
            let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL | SendFlags::MORE;
            return match rustix::net::send(
                &self.job.socket,
                &self.job.response_head[self.sent..],
                flags,
            ) {
                Err(Errno::WOULDBLOCK | Errno::INTR) => Ok(0),
                sent => Ok(sent?),
            };
        };
        let file = self.job.file.file()?;
        let mut at = self.job.offset + sent as u64;
        let bytes = (self.job.bytes - sent).min(ROUND_BYTES);
        throttle.yield_to_writes();
        let started = Instant::now();
        match rustix::fs::sendfile(&self.job.socket, file, Some(&mut at), bytes) {
            Ok(0) => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the segment ends before the range does",
            )),
            Ok(sent) => {
                throttle.record_read(started.elapsed());
                Ok(sent)
            }
            Err(Errno::WOULDBLOCK | Errno::INTR) => Ok(0),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_test_support::WAIT_TIMEOUT;
    use std::net::{TcpListener, TcpStream};
    use std::sync::mpsc::{Receiver, channel};
    use std::thread::JoinHandle;

    fn start_pool() -> (TransferPool, Receiver<TransferResult>, JoinHandle<()>) {
        let (transfers, mut workers) = TransferPool::new(1, Duration::ZERO, &[7]).unwrap();
        let (sender, returned) = channel();
        let worker = workers.pop().unwrap();
        let thread = std::thread::spawn(move || {
            worker.run(|done| sender.send(done).unwrap());
        });
        (transfers, returned, thread)
    }

    fn socket_pair() -> (OwnedFd, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, _) = listener.accept().unwrap();
        server.set_nonblocking(true).unwrap();
        (server.into(), client)
    }

    fn file(bytes: usize) -> (tempfile::NamedTempFile, Arc<LazySendfileSource>, Vec<u8>) {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let content: Vec<u8> = (0..bytes).map(|at| (at / 13) as u8).collect();
        file.write_all(&content).unwrap();
        let buffered = Arc::new(LazySendfileSource::new(file.path().to_owned()));
        (file, buffered, content)
    }

    #[test]
    fn ranges_arrive_intact_despite_another_stalled_socket() {
        let (transfers, returned, thread) = start_pool();
        let (_file, buffered, content) = file(4 << 20);
        let (stuck, _silent) = socket_pair();
        let (socket, mut client) = socket_pair();
        let job = |number, socket: &OwnedFd, at, bytes| TransferJob {
            executor: 1,
            id: number,
            offset: at,
            ..new_job(number, socket, &buffered, bytes)
        };
        // More than loopback accepts at once.
        for number in 100..116 {
            transfers.submit(0, job(number, &stuck, 0, TRANSFER_JOB_BYTES_MAX), None);
        }
        let reader = std::thread::spawn(move || {
            let mut got = vec![0; 3 << 20];
            client.read_exact(&mut got).unwrap();
            got
        });
        let mut at = 8;
        let end = 8 + (3 << 20);
        while at < end {
            let bytes = (end - at).min(TRANSFER_JOB_BYTES_MAX);
            transfers.submit(0, job(7, &socket, at as u64, bytes), None);
            let done = loop {
                let done = returned.recv_timeout(WAIT_TIMEOUT).unwrap();
                if done.id == 7 {
                    break done;
                }
            };
            done.result.unwrap();
            assert!(done.executor == 1 && done.connection == 7);
            at += done.sent;
        }
        assert!(reader.join().unwrap() == content[8..end]);
        transfers.stop();
        thread.join().unwrap();
    }

    fn new_job(
        connection: u64,
        socket: &OwnedFd,
        file: &Arc<LazySendfileSource>,
        bytes: usize,
    ) -> TransferJob {
        TransferJob {
            executor: 0,
            connection,
            id: 0,
            socket: socket.try_clone().unwrap(),
            response_head: Vec::new(),
            file: Arc::clone(file),
            offset: 0,
            bytes,
            earlier_job_incomplete: Arc::default(),
        }
    }

    #[test]
    fn jobs_of_a_connection_are_sent_in_order_or_returned() {
        const HEAD_BYTES: usize = 50;
        const JOB_BYTES: usize = HEAD_BYTES + (4 << 20);
        let (transfers, returned, thread) = start_pool();
        let (_file, buffered, content) = file(4 << 20);
        let (socket, mut client) = socket_pair();
        // The host's limits could let the socket buffer all jobs.
        rustix::net::sockopt::set_socket_send_buffer_size(&socket, 256 << 10).unwrap();
        rustix::net::sockopt::set_socket_recv_buffer_size(&client, 256 << 10).unwrap();
        // Submits three jobs without their first `sent` bytes, and returns how many more were sent.
        let send_rest = |sent: usize| {
            let incomplete = Arc::default();
            let numbers = sent / JOB_BYTES..3;
            for number in numbers.clone() {
                let skipped = sent.saturating_sub(number * JOB_BYTES);
                let offset = skipped.saturating_sub(HEAD_BYTES);
                let job = TransferJob {
                    id: number as u64,
                    response_head: vec![number as u8; HEAD_BYTES.saturating_sub(skipped)],
                    offset: offset as u64,
                    earlier_job_incomplete: Arc::clone(&incomplete),
                    ..new_job(3, &socket, &buffered, content.len() - offset)
                };
                transfers.submit(0, job, Some(0));
            }
            let (mut more, mut has_gap) = (0, false);
            for number in numbers {
                let done = returned.recv_timeout(WAIT_TIMEOUT).unwrap();
                let status = done.result.unwrap();
                assert_eq!(done.id, number as u64);
                if has_gap {
                    assert_eq!((done.sent, status), (0, TransferStatus::SocketFull));
                } else if done.sent == done.job_bytes {
                    let file_bytes = done.job_bytes.min(content.len());
                    assert_eq!((done.file_bytes_sent, status), (file_bytes, TransferStatus::Sent));
                }
                has_gap |= done.sent < done.job_bytes;
                more += done.sent;
            }
            assert_eq!(incomplete.load(Ordering::Relaxed), has_gap);
            more
        };
        // Nobody reads yet, so a job does not fit, and stops those after it.
        let mut sent = send_rest(0);
        assert!(sent < 2 * JOB_BYTES, "the socket has buffered {sent} bytes");
        let reader = std::thread::spawn(move || {
            let mut got = vec![0; 3 * JOB_BYTES];
            client.read_exact(&mut got).unwrap();
            got
        });
        // A reader that gets no CPU stalls the socket again.
        while sent < 3 * JOB_BYTES {
            sent += send_rest(sent);
        }
        let received = reader.join().unwrap();
        for (number, response) in received.as_chunks::<JOB_BYTES>().0.iter().enumerate() {
            let (head, range) = response.split_at(HEAD_BYTES);
            assert!(head == [number as u8; HEAD_BYTES] && range == content);
        }
        transfers.stop();
        thread.join().unwrap();
    }

    #[test]
    fn each_disk_has_threads_of_its_own() {
        let (transfers, workers) = TransferPool::new(2, Duration::ZERO, &[70, 50, 70]).unwrap();
        assert_eq!((workers.len(), &transfers.disk_index_by_shard[..]), (4, &[1, 0, 1][..]));
        let (_file, file, _) = file(4096);
        let submit = |shard, connection| {
            transfers.submit(shard, new_job(connection, &socket_pair().0, &file, 1), None);
        };
        let queued =
            || workers.iter().map(|worker| lock(&worker.queue).waiting.len()).collect::<Vec<_>>();
        submit(1, 5);
        assert_eq!(queued(), [0, 1, 0, 0]);
        for _ in 0..3 {
            submit(0, 5);
            *lock(&workers[3].queue) = TransferThreadJobQueue::default();
        }
        assert_eq!(queued(), [0, 1, 0, 0], "one connection's go to one thread");
        submit(0, 5);
        submit(2, 5);
        submit(2, 5);
        assert_eq!(queued(), [0, 1, 1, 2], "while that one has no more to do than others");
    }

    #[test]
    fn a_job_that_cannot_be_sent_returns_an_error() {
        let (transfers, returned, thread) = start_pool();
        let (temp_file, buffered, _) = file(1 << 20);
        let submit = |socket: &OwnedFd, file: &Arc<LazySendfileSource>, at| {
            transfers.submit(
                0,
                TransferJob { offset: at, ..new_job(0, socket, file, 1 << 20) },
                None,
            );
            let done = returned.recv_timeout(WAIT_TIMEOUT).unwrap();
            done.result.map_err(|error| error.kind())
        };
        let (socket, client) = socket_pair();
        assert_eq!(submit(&socket, &buffered, 1 << 20), Err(io::ErrorKind::UnexpectedEof));
        let gone = Arc::new(LazySendfileSource::new(temp_file.path().with_extension("gone")));
        assert_eq!(submit(&socket, &gone, 0), Err(io::ErrorKind::NotFound));
        // A stalled socket is no error: its connection can continue later.
        assert!((0..64).any(|_| submit(&socket, &buffered, 0) == Ok(TransferStatus::SocketFull)));
        drop(client);
        let (socket, client) = socket_pair();
        drop(client);
        let cut = (0..64).find_map(|_| submit(&socket, &buffered, 0).err()).unwrap();
        assert!([io::ErrorKind::BrokenPipe, io::ErrorKind::ConnectionReset].contains(&cut));
        transfers.stop();
        thread.join().unwrap();
    }
}
