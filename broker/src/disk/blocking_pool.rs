//! Work on the log's files that would block an executor. One thread does it for several executors.
//!
//! Invariants:
//! - jobs of a shard are done in the order in which they were sent, but indexes first. Each reports
//!   one result;
//! - no message waits for this: indexes are derived from the log, and retired segments are not
//!   needed;
//! - a job that fails reports a failure, whatever the reason. But one that frees space waits for a
//!   descriptor;
//! - if a segment cannot be retired, the later ones stay too: a log with a gap does not open.
//!   All are retried, without a second result.

use super::file_check::check_segments_exist;
use super::markers;
use super::names::{disk_error, file_name, index_name, spare_index_paths, spare_segment_name};
use super::open_files::{SHORTAGE_BACKOFF, note_if_shortage};
use super::recovery::IndexFileWriter;
use super::removal::{
    FREE_CHUNK_BYTES, RETRY_BACKOFF, RemovalQueue, free_chunk, ignore_not_found, remove_if_exists,
    rename_for_removal,
};
use ringmq_core::index::{IndexSummary, SegmentIndexRows};
use ringmq_core::{BLOCK_BYTES, DiskError, SegmentFile};
use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Blocking file work that an executor delegates. `dir` is the directory of its shard.
#[derive(Debug)]
pub(crate) enum FileJob {
    /// Write the index of a segment.
    WriteIndex { shard: u16, dir: PathBuf, rows: Arc<SegmentIndexRows> },
    /// Punch a hole of `bytes` at `at` in the segment, where nothing reads. The first `freed_bytes` bytes
    /// are already freed.
    PunchHole { shard: u16, dir: PathBuf, base: u64, at: u64, bytes: u64, freed_bytes: u64 },
    /// Check that the files of these segments exist.
    CheckSegmentsExist { shard: u16, dir: PathBuf, segments: Vec<u64> },
    /// Keep a segment and its index to be used again, or remove both. Nothing uses them.
    Retire { shard: u16, dir: PathBuf, segment: SegmentFile, keep_as_spare: bool },
    /// Stop the thread.
    Stop,
}

/// The result of a [`FileJob`].
#[derive(Debug)]
pub(crate) enum FileJobResult {
    /// The summary of the written index, and how long writing took.
    Index {
        base: u64,
        result: Result<IndexSummary, DiskError>,
        elapsed: Duration,
    },
    Punched {
        position: u64,
        result: Result<(), DiskError>,
    },
    Checked(Result<(), DiskError>),
    /// Whether the segment was kept as a spare, and whether that was requested.
    Retired {
        segment: SegmentFile,
        is_spare: bool,
        keep_requested: bool,
    },
}

/// Number of executors that share a thread. An executor that takes messages as fast as it can
/// causes work for a tenth of its own time (measured: `goals memory`), and under load a thread gets
/// a quarter of a CPU: see [`NICE`].
const EXECUTORS_PER_THREAD: usize = 2;
/// Nice value of the pool's threads, so that an executor has priority on the same CPU. With equal
/// priority, writing one index each second caused delays of 10 to 25 ms (measured: `goals load`).
pub(crate) const NICE: i32 = 5;

/// Channels to the threads that do blocking file work for the executors.
#[derive(Debug)]
pub(crate) struct BlockingPool(Vec<Sender<FileJob>>);

impl BlockingPool {
    /// Creates the pool and each thread's job receiver, which [`run`] takes. The number of threads
    /// follows from the number of executors.
    pub(crate) fn new(executors: usize) -> (BlockingPool, Vec<Receiver<FileJob>>) {
        let (senders, receivers) =
            (0..executors.div_ceil(EXECUTORS_PER_THREAD)).map(|_| channel()).unzip();
        (BlockingPool(senders), receivers)
    }

    /// Sends a job of a shard.
    pub(crate) fn send(&self, shard: u16, job: FileJob) {
        // The threads end after the executors, so nothing waits for a job that is not done.
        let _ = self.0[usize::from(shard) % self.0.len()].send(job);
    }

    /// Ends the threads after their jobs are done.
    pub(crate) fn stop(&self) {
        for thread in &self.0 {
            // This fails only if the thread never started.
            let _ = thread.send(FileJob::Stop);
        }
    }
}

/// Runs jobs until [`FileJob::Stop`]. `on_result` gets the shard and the result of each job.
pub(crate) fn run(
    jobs: &Receiver<FileJob>,
    removals: &RemovalQueue,
    on_result: impl Fn(u16, FileJobResult),
) {
    // Jobs that are not urgent, and until when they wait because writes have priority.
    let mut deferred = VecDeque::new();
    let mut paused_until = Instant::now();
    let mut unretired = UnretiredSegments::default();
    loop {
        unretired.retry_if_due(removals);
        let received = if !deferred.is_empty() {
            jobs.recv_timeout(paused_until.saturating_duration_since(Instant::now())).ok()
        } else if unretired.by_shard.is_empty() {
            jobs.recv().ok()
        } else {
            match jobs.recv_timeout(RETRY_BACKOFF) {
                Err(RecvTimeoutError::Timeout) => continue,
                received => received.ok(),
            }
        };
        let job = match received {
            // Indexes come first: producers are rejected when too many wait, and a large hole takes
            // half a second.
            Some(index @ FileJob::WriteIndex { .. }) => index,
            Some(job) => {
                deferred.push_back(job);
                continue;
            }
            None => deferred.pop_front().unwrap_or(FileJob::Stop),
        };
        let mut retry = None;
        match job {
            FileJob::WriteIndex { shard, dir, rows } => {
                let started = Instant::now();
                let base = rows.base;
                let result = build_index(&dir, &rows);
                // The rows are large, and the shard holds them too until it gets the result.
                drop(rows);
                on_result(shard, FileJobResult::Index { base, result, elapsed: started.elapsed() });
            }
            FileJob::PunchHole { shard, dir, base, at, bytes, freed_bytes } => {
                let path = dir.join(file_name(base));
                let rest =
                    |freed_bytes| FileJob::PunchHole { shard, dir, base, at, bytes, freed_bytes };
                let position = base + at;
                match punch_chunk(&path, at + freed_bytes, bytes - freed_bytes) {
                    Ok((more, took)) => {
                        paused_until = Instant::now() + took;
                        match freed_bytes + more < bytes {
                            true => deferred.push_front(rest(freed_bytes + more)),
                            false => on_result(
                                shard,
                                FileJobResult::Punched { position, result: Ok(()) },
                            ),
                        }
                    }
                    Err(error) if note_if_shortage(&error) => retry = Some(rest(freed_bytes)),
                    Err(error) => {
                        on_result(shard, FileJobResult::Punched { position, result: Err(error) })
                    }
                }
            }
            FileJob::CheckSegmentsExist { shard, dir, segments } => {
                on_result(shard, FileJobResult::Checked(check_segments_exist(&dir, &segments)));
            }
            FileJob::Retire { shard, dir, segment, keep_as_spare } => {
                let retired = match unretired.by_shard.contains_key(&shard) {
                    true => None,
                    false => Some(remove_or_keep_as_spare(&dir, segment, keep_as_spare, removals)),
                };
                match retired {
                    Some(Err(error)) if note_if_shortage(&error) => {
                        retry = Some(FileJob::Retire { shard, dir, segment, keep_as_spare })
                    }
                    retired => {
                        if let Some(Err(error)) = &retired {
                            tracing::warn!(shard, "{error}. The broker tries again each second");
                        }
                        if !matches!(retired, Some(Ok(_))) {
                            unretired.by_shard.entry(shard).or_default().push_back((dir, segment));
                        }
                        let is_spare = matches!(retired, Some(Ok(true)));
                        let keep_requested = keep_as_spare;
                        on_result(
                            shard,
                            FileJobResult::Retired { segment, is_spare, keep_requested },
                        )
                    }
                }
            }
            FileJob::Stop => return,
        }
        if let Some(job) = retry {
            if deferred.iter().any(|job| matches!(job, FileJob::Stop)) {
                return;
            }
            deferred.push_front(job);
            paused_until = Instant::now() + SHORTAGE_BACKOFF;
        }
    }
}

/// The segments that wait because a retirement has failed.
#[derive(Default)]
struct UnretiredSegments {
    /// In the order of the log, each with its directory. No list is empty.
    by_shard: BTreeMap<u16, VecDeque<(PathBuf, SegmentFile)>>,
    last_retry: Option<Instant>,
}

impl UnretiredSegments {
    fn retry_if_due(&mut self, removals: &RemovalQueue) {
        if self.by_shard.is_empty()
            || self.last_retry.is_some_and(|at| at.elapsed() < RETRY_BACKOFF)
        {
            return;
        }
        self.last_retry = Some(Instant::now());
        self.by_shard.retain(|_, segments| {
            while let Some((dir, segment)) = segments.front()
                && remove_or_keep_as_spare(dir, *segment, false, removals).is_ok()
            {
                segments.pop_front();
            }
            !segments.is_empty()
        });
    }
}

fn build_index(dir: &Path, rows: &SegmentIndexRows) -> Result<IndexSummary, DiskError> {
    // The shard can continue without this index. A fault in its rows must not stop the other jobs.
    let mut file = IndexFileWriter::create(dir, rows.base);
    let encoded = catch_unwind(AssertUnwindSafe(|| {
        rows.encode_to(&mut |at, bytes| file.write(at, bytes));
        rows.summary()
    }));
    match encoded {
        Ok(indexed) => file.finish().map(|()| indexed),
        Err(_) => {
            // The next start removes what is left of it.
            let _ = file.abort();
            let operation = format!("encode the index of the segment at {}", rows.base);
            let reason = "its rows contradict each other (message above): please report this";
            Err(disk_error(operation, reason))
        }
    }
}

/// Punches one chunk of a hole, as [`free_chunk`] does.
fn punch_chunk(path: &Path, at: u64, bytes: u64) -> Result<(u64, Duration), DiskError> {
    let bytes = bytes.min(FREE_CHUNK_BYTES);
    let punch = || {
        let file = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path)?;
        evict_boundary_pages(&file, at, bytes)?;
        free_chunk(&file, at, bytes)
    };
    punch().map_err(|error| {
        disk_error(format!("punch {bytes} bytes at {at} of {}", path.display()), error)
    })
}

/// Aligned for O_DIRECT.
#[repr(align(4096))]
struct AlignedBlock([u8; BLOCK_BYTES]);

/// Evicts the pages at both ends of a range from the page cache without modifying them.
///
/// sendfile lends pages to the socket. On one host they are still the receiver's until it reads
/// them, even after TCP has acknowledged them. A hole writes zeros into pages that it covers in
/// part, and a page may have 2 MiB. Whole pages are dropped unchanged, and a direct write does the
/// same with every page that it touches.
fn evict_boundary_pages(file: &File, at: u64, bytes: u64) -> std::io::Result<()> {
    static ZEROS: AlignedBlock = AlignedBlock([0; BLOCK_BYTES]);
    for block in [at, at + bytes - BLOCK_BYTES as u64] {
        match file.write_all_at(&ZEROS.0, block) {
            // There is a hole already, from which nothing was sent.
            Err(error) if error.kind() == ErrorKind::StorageFull => {}
            written => written?,
        }
    }
    Ok(())
}

/// Removes a segment and its index, or keeps them as spares. Returns whether the segment was kept.
fn remove_or_keep_as_spare(
    dir: &Path,
    segment: SegmentFile,
    keep: bool,
    removals: &RemovalQueue,
) -> Result<bool, DiskError> {
    let path = dir.join(file_name(segment.base));
    let retire = || -> std::io::Result<bool> {
        // After the marker has moved, no step fails for lack of a descriptor.
        let open_dir = File::open(dir)?;
        markers::move_log_start_marker(dir, segment.base, segment.base + segment.bytes)?;
        // The index goes first: it means nothing without its segment, and the name may be used
        // again.
        let index = dir.join(index_name(segment.base));
        if keep {
            // Mounted with `discard`, a disk wrote nothing for 50 to 100 ms after 12 MiB were
            // removed.
            match spare_index_paths(dir).find(|spare| !spare.exists()) {
                Some(spare) => ignore_not_found(fs::rename(&index, spare))?,
                None => remove_if_exists(&index)?,
            }
        } else {
            remove_if_exists(&index)?
        }
        // A segment with holes would need new blocks while it is written.
        let is_reusable = keep && {
            let found = fs::metadata(&path)?;
            found.len() == segment.bytes && found.blocks() * 512 >= segment.bytes
        };
        let unlinked = if is_reusable {
            // Otherwise each later write would have to drop what transfers left in the page cache.
            let advice = rustix::fs::Advice::DontNeed;
            if let Ok(file) = File::open(&path) {
                rustix::fs::fadvise(file, 0, None, advice)?;
            }
            fs::rename(&path, dir.join(spare_segment_name(segment.base)))?;
            None
        } else {
            Some(rename_for_removal(&path)?)
        };
        open_dir.sync_all()?;
        removals.remove(unlinked);
        Ok(is_reusable)
    };
    retire().map_err(|error| disk_error(format!("retire {}", path.display()), error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::names::start_marker_name;
    use std::cell::RefCell;
    use std::io::Read;

    const BYTES: u64 = 64 << 10;

    fn run_jobs(jobs: Vec<FileJob>) -> Vec<(u16, FileJobResult)> {
        let (sender, receiver) = channel();
        jobs.into_iter().chain([FileJob::Stop]).for_each(|job| sender.send(job).unwrap());
        let results = RefCell::new(Vec::new());
        let (removals, remover) = RemovalQueue::new();
        run(&receiver, &removals, |shard, done| results.borrow_mut().push((shard, done)));
        drop(removals);
        remover.run();
        results.into_inner()
    }

    fn write_segment(dir: &Path, base: u64) -> SegmentFile {
        fs::write(dir.join(file_name(base)), vec![7; BYTES as usize]).unwrap();
        File::open(dir.join(file_name(base))).unwrap().sync_all().unwrap();
        SegmentFile { base, bytes: BYTES }
    }

    #[test]
    fn an_index_is_written_and_a_failure_is_reported() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let rows = || {
            Box::new(SegmentIndexRows { base: 4096, bytes: 4096, ..SegmentIndexRows::default() })
        };
        let job =
            |dir: &Path| FileJob::WriteIndex { shard: 3, dir: dir.to_owned(), rows: rows().into() };
        let results = run_jobs(vec![job(dir.path()), job(Path::new("/proc/nowhere"))]);
        let [
            (3, FileJobResult::Index { base: 4096, result, .. }),
            (3, FileJobResult::Index { result: bad, .. }),
        ] = &results[..]
        else {
            panic!("{results:?}")
        };
        let path = dir.path().join(index_name(4096));
        assert!(result.is_ok() && path.exists());
        assert!(bad.as_ref().unwrap_err().operation.contains("/proc/nowhere"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_hole_reads_as_zeros_and_frees_space() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let folder = dir.path().to_owned();
        write_segment(&folder, 0);
        let blocks = || fs::metadata(dir.path().join(file_name(0))).unwrap().blocks();
        let before = blocks();
        let punch = |base| FileJob::PunchHole {
            shard: 0,
            dir: folder.clone(),
            base,
            at: 4096,
            bytes: 8192,
            freed_bytes: 0,
        };
        let results = run_jobs(vec![punch(0), punch(BYTES)]);
        let [(0, FileJobResult::Punched { position: 4096, result: Ok(()) }), (_, missing)] =
            &results[..]
        else {
            panic!("{results:?}")
        };
        assert!(matches!(missing, FileJobResult::Punched { result: Err(_), .. }));
        let bytes = fs::read(dir.path().join(file_name(0))).unwrap();
        let zeros = bytes.iter().enumerate().filter(|(_, b)| **b == 0).map(|(at, _)| at);
        assert!(zeros.eq(4096..3 * 4096) && bytes.len() as u64 == BYTES);
        assert_eq!(blocks(), before - 16);
    }

    /// Punching zeroed such data on ext4 since Linux 6.16 and on XFS, whose pages are large.
    #[test]
    fn a_hole_changes_nothing_that_was_sent_and_not_read_yet() {
        const SENT: usize = 2 << 20;
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join(file_name(0));
        let block = |with| AlignedBlock([with; BLOCK_BYTES]);
        let log =
            File::options().write(true).create_new(true).custom_flags(libc::O_DIRECT).open(&path);
        let log = log.unwrap();
        for at in (0..SENT).step_by(BLOCK_BYTES) {
            log.write_all_at(&block(7).0, at as u64).unwrap();
        }
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut consumer = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (socket, _) = listener.accept().unwrap();
        socket.set_nonblocking(true).unwrap();
        let file = File::open(&path).unwrap();
        let mut sent = 0;
        while let Ok(more) = rustix::fs::sendfile(&socket, &file, Some(&mut sent), SENT)
            && more > 0
        {}
        for (at, bytes) in [(12_288, 8192), (53_248, 300 << 10), (1 << 20, (1 << 20) - 4096)] {
            punch_chunk(&path, at, bytes).unwrap();
        }
        drop(socket);
        let mut got = Vec::new();
        consumer.read_to_end(&mut got).unwrap();
        assert_eq!(got.len() as u64, sent);
        assert!(got.iter().all(|byte| *byte == 7), "of {sent} bytes");
    }

    #[test]
    fn an_index_does_not_wait_for_a_large_hole() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let folder = || dir.path().to_owned();
        let path = dir.path().join(file_name(0));
        fs::write(&path, vec![7; (2 * FREE_CHUNK_BYTES + 8192) as usize]).unwrap();
        let at = 4096;
        let bytes = 2 * FREE_CHUNK_BYTES;
        let punch =
            FileJob::PunchHole { shard: 0, dir: folder(), base: 0, at, bytes, freed_bytes: 0 };
        let rows = SegmentIndexRows { base: 4096, bytes: 4096, ..SegmentIndexRows::default() };
        let results = run_jobs(vec![
            punch,
            FileJob::WriteIndex { shard: 1, dir: folder(), rows: rows.into() },
        ]);
        assert!(
            matches!(
                &results[..],
                [
                    (1, FileJobResult::Index { .. }),
                    (0, FileJobResult::Punched { position: 4096, result: Ok(()) })
                ]
            ),
            "{results:?}"
        );
        // All chunks of the hole are freed, and nothing outside it.
        let left = fs::read(&path).unwrap().into_iter().filter(|byte| *byte == 7).count();
        assert_eq!(left, 8192);
    }

    #[test]
    fn segments_after_one_that_cannot_be_retired_stay_too() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let dir = dir.path().to_owned();
        let segments = [0, BYTES, 2 * BYTES].map(|base| write_segment(&dir, base));
        fs::create_dir(dir.join(index_name(BYTES))).unwrap();
        let retire =
            |segment| FileJob::Retire { shard: 0, dir: dir.clone(), segment, keep_as_spare: false };
        assert_eq!(run_jobs(segments.map(retire).into()).len(), 3);
        assert_eq!(segments.map(|it| dir.join(file_name(it.base)).exists()), [false, true, true]);
    }

    #[test]
    fn a_failed_retirement_is_retried_until_it_succeeds() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let dir = dir.path().to_owned();
        let segments = [0, BYTES].map(|base| write_segment(&dir, base));
        let obstacle = dir.join(index_name(0));
        fs::create_dir(&obstacle).unwrap();
        let (jobs, receiver) = channel();
        let (done, results) = channel();
        let pool = std::thread::spawn(move || {
            run(&receiver, &RemovalQueue::new().0, |shard, _| done.send(shard).unwrap());
        });
        for segment in segments {
            let dir = dir.clone();
            jobs.send(FileJob::Retire { shard: 0, dir, segment, keep_as_spare: false }).unwrap();
            results.recv().unwrap();
        }
        let left = || segments.iter().filter(|it| dir.join(file_name(it.base)).exists()).count();
        assert_eq!(left(), 2);
        fs::remove_dir(&obstacle).unwrap();
        let deadline = Instant::now() + Duration::from_secs(120);
        while left() > 0 {
            assert!(Instant::now() < deadline, "they are never retired");
            std::thread::sleep(Duration::from_millis(10));
        }
        jobs.send(FileJob::Stop).unwrap();
        pool.join().unwrap();
        assert_eq!(results.try_iter().count(), 0);
    }

    #[test]
    fn a_retired_segment_becomes_a_spare_unless_it_has_holes_or_none_is_wanted() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let dir = dir.path().to_owned();
        let segments = [0, BYTES, 2 * BYTES].map(|base| write_segment(&dir, base));
        fs::write(dir.join(index_name(0)), b"index").unwrap();
        punch_chunk(&dir.join(file_name(BYTES)), 0, 4096).unwrap();
        let retire = |at: usize, keep| FileJob::Retire {
            shard: 0,
            dir: dir.clone(),
            segment: segments[at],
            keep_as_spare: keep,
        };
        let results = run_jobs(vec![retire(0, true), retire(1, true), retire(2, false)]);
        let spares = results.iter().map(|(_, done)| match done {
            FileJobResult::Retired { is_spare, .. } => *is_spare,
            other => panic!("{other:?}"),
        });
        assert_eq!(spares.collect::<Vec<_>>(), [true, false, false]);
        let left = || {
            let names = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name());
            names.collect::<std::collections::BTreeSet<_>>()
        };
        let start = start_marker_name(3 * BYTES);
        let spares =
            [spare_segment_name(0), "spare-0.index".to_owned(), start.clone()].map(Into::into);
        assert_eq!(left(), spares.into());
        // The next index is written into the spare one, and has its own length.
        let spare = dir.join("spare-0.index");
        fs::write(&spare, vec![9; 1 << 20]).unwrap();
        let inode = |path: &Path| fs::metadata(path).unwrap().ino();
        let was = inode(&spare);
        let rows = SegmentIndexRows { base: 4096, bytes: 4096, ..SegmentIndexRows::default() };
        let bytes = rows.encode();
        run_jobs(vec![FileJob::WriteIndex { shard: 0, dir: dir.clone(), rows: rows.into() }]);
        let index = dir.join(index_name(4096));
        assert_eq!((inode(&index), fs::read(&index).unwrap()), (was, bytes));
        assert_eq!(left(), [index_name(4096), spare_segment_name(0), start].map(Into::into).into());
    }
}
