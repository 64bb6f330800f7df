//! Work on the log's files that would block an executor. One thread does it for several executors.
//!
//! Invariants:
//! - jobs of a shard are done in the order in which they were sent, but indexes first. Each is
//!   answered once;
//! - no message waits for this: indexes are derived from the log, and retired segments are not
//!   needed;
//! - a job that fails is answered as failed, whatever the reason.

use super::file_check::are_there;
use super::markers;
use super::names::{failed, file_name, index_name, spare_indexes, spare_name};
use super::recovery::NewIndex;
use super::removal::{GIVEN_BACK_AT_ONCE, Removals, give_back, remove, take_name, unless_missing};
use ringmq_core::index::{Indexed, SegmentRows};
use ringmq_core::{BLOCK_BYTES, DiskError, SegmentFile};
use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// A job of an executor. `folder` is that of its shard.
#[derive(Debug)]
pub(crate) enum Job {
    /// Write the index of a segment.
    Index { shard: u16, folder: PathBuf, rows: Arc<SegmentRows> },
    /// Free the space of `bytes` from `at` on in the segment, where nothing reads. `done` of them
    /// are free already.
    Punch { shard: u16, folder: PathBuf, base: u64, at: u64, bytes: u64, done: u64 },
    /// Check whether these segments are in the folder.
    Look { shard: u16, folder: PathBuf, segments: Vec<u64> },
    /// Keep a segment and its index to be used again, or remove both. Nothing uses them.
    Retire { shard: u16, folder: PathBuf, segment: SegmentFile, keep: bool },
    /// End the thread.
    End,
}

/// How a job ended.
#[derive(Debug)]
pub(crate) enum Done {
    /// With what the index's directory says, and how long it took.
    Index {
        base: u64,
        result: Result<Indexed, DiskError>,
        took: Duration,
    },
    Punched {
        position: u64,
        result: Result<(), DiskError>,
    },
    Looked(Result<(), DiskError>),
    /// Whether the segment is kept to be used again, and whether it was meant to be.
    Retired {
        segment: SegmentFile,
        is_spare: bool,
        was_to_keep: bool,
    },
}

/// Number of executors that share a thread. An executor that takes messages as fast as it can
/// causes work for a tenth of its own time (measured: `goals memory`), and under load a thread gets
/// a quarter of a CPU: see [`NICE`].
const EXECUTORS_A_THREAD: usize = 2;
/// An executor has priority over a thread on the same CPU. With equal priority, writing one index
/// each second caused delays of 10 to 25 ms (measured: `goals load`).
pub(crate) const NICE: i32 = 5;

/// The channels to the threads.
#[derive(Debug)]
pub(crate) struct Beside(Vec<Sender<Job>>);

impl Beside {
    /// Returns the jobs of each thread too, which [`run`] takes. The number of threads follows from
    /// the number of executors.
    pub(crate) fn new(executors: usize) -> (Beside, Vec<Receiver<Job>>) {
        let (senders, receivers) =
            (0..executors.div_ceil(EXECUTORS_A_THREAD)).map(|_| channel()).unzip();
        (Beside(senders), receivers)
    }

    /// Sends a job of a shard.
    pub(crate) fn send(&self, shard: u16, job: Job) {
        // The threads end after the executors, so nothing waits for a job that is not done.
        let _ = self.0[usize::from(shard) % self.0.len()].send(job);
    }

    /// Ends the threads after their jobs are done.
    pub(crate) fn end(&self) {
        for thread in &self.0 {
            // This fails only if the thread never started.
            let _ = thread.send(Job::End);
        }
    }
}

/// Does jobs until [`Job::End`]. `answer` gets the shard, and how each job ended.
pub(crate) fn run(jobs: &Receiver<Job>, removals: &Removals, answer: impl Fn(u16, Done)) {
    // Jobs that are not urgent, and until when they wait because writes have priority.
    let (mut later, mut paused_until) = (VecDeque::new(), Instant::now());
    loop {
        let came = if later.is_empty() {
            jobs.recv().ok()
        } else {
            jobs.recv_timeout(paused_until.saturating_duration_since(Instant::now())).ok()
        };
        let job = match came {
            // Indexes come first: producers are refused when too many wait, and a large hole takes
            // half a second.
            Some(index @ Job::Index { .. }) => index,
            Some(job) => {
                later.push_back(job);
                continue;
            }
            None => later.pop_front().unwrap_or(Job::End),
        };
        match job {
            Job::Index { shard, folder, rows } => {
                let (begun, base) = (Instant::now(), rows.base);
                let result = index(&folder, &rows);
                // The rows are large, and the shard holds them too until it gets the answer.
                drop(rows);
                answer(shard, Done::Index { base, result, took: begun.elapsed() });
            }
            Job::Punch { shard, folder, base, at, bytes, done } => {
                let result = match punch(&folder.join(file_name(base)), at + done, bytes - done) {
                    Ok((more, took)) => {
                        paused_until = Instant::now() + took;
                        if done + more < bytes {
                            let done = done + more;
                            later.push_front(Job::Punch { shard, folder, base, at, bytes, done });
                            continue;
                        }
                        Ok(())
                    }
                    Err(error) => Err(error),
                };
                answer(shard, Done::Punched { position: base + at, result });
            }
            Job::Look { shard, folder, segments } => {
                answer(shard, Done::Looked(are_there(&folder, &segments)));
            }
            Job::Retire { shard, folder, segment, keep } => {
                let retired = retire(&folder, segment, keep, removals);
                let is_spare = retired.unwrap_or_else(|error| {
                    tracing::warn!(shard, "a retired segment stays until the next start: {error}");
                    false
                });
                answer(shard, Done::Retired { segment, is_spare, was_to_keep: keep });
            }
            Job::End => return,
        }
    }
}

fn index(folder: &Path, rows: &SegmentRows) -> Result<Indexed, DiskError> {
    // The shard can continue without this index. A fault in its rows must not stop the other jobs.
    let mut file = NewIndex::begin(folder, rows.base);
    let encoded = catch_unwind(AssertUnwindSafe(|| {
        rows.encode_to(&mut |at, bytes| file.write(at, bytes));
        rows.indexed()
    }));
    match encoded {
        Ok(indexed) => file.finish().map(|()| indexed),
        Err(_) => {
            // The next start removes what is left of it.
            let _ = file.give_up();
            let operation = format!("encode the index of the segment at {}", rows.base);
            let reason = "its rows contradict each other (message above): please report this";
            Err(failed(operation, reason))
        }
    }
}

/// Makes a part of a hole, as [`give_back`] does.
fn punch(path: &Path, at: u64, bytes: u64) -> Result<(u64, Duration), DiskError> {
    let bytes = bytes.min(GIVEN_BACK_AT_ONCE);
    let punch = || {
        let file = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path)?;
        leave_pages_that_were_sent(&file, at, bytes)?;
        give_back(&file, at, bytes)
    };
    punch().map_err(|error| {
        failed(format!("punch {bytes} bytes at {at} of {}", path.display()), error)
    })
}

/// Aligned for O_DIRECT.
#[repr(align(4096))]
struct Zeros([u8; BLOCK_BYTES]);

/// Takes the pages at both ends of a range out of the page cache, unchanged.
///
/// sendfile lends pages to the socket. On one host they are still the receiver's until it reads
/// them, even after TCP has acknowledged them. A hole writes zeros into pages that it covers in
/// part, and a page may have 2 MiB. Whole pages are dropped unchanged, and a direct write does the
/// same with every page that it touches.
fn leave_pages_that_were_sent(file: &File, at: u64, bytes: u64) -> std::io::Result<()> {
    static ZEROS: Zeros = Zeros([0; BLOCK_BYTES]);
    for block in [at, at + bytes - BLOCK_BYTES as u64] {
        match file.write_all_at(&ZEROS.0, block) {
            // There is a hole already, from which nothing was sent.
            Err(error) if error.kind() == ErrorKind::StorageFull => {}
            written => written?,
        }
    }
    Ok(())
}

/// Returns whether the segment is kept to be used again.
fn retire(
    folder: &Path,
    segment: SegmentFile,
    keep: bool,
    removals: &Removals,
) -> Result<bool, DiskError> {
    let path = folder.join(file_name(segment.base));
    let retire = || -> std::io::Result<bool> {
        markers::move_start(folder, segment.base, segment.base + segment.bytes)?;
        // The index goes first: it means nothing without its segment, and the name may be used
        // again.
        let index = folder.join(index_name(segment.base));
        if keep {
            // Mounted with `discard`, a disk wrote nothing for 50 to 100 ms after 12 MiB were
            // removed.
            match spare_indexes(folder).find(|spare| !spare.exists()) {
                Some(spare) => unless_missing(fs::rename(&index, spare))?,
                None => remove(&index)?,
            }
        } else {
            remove(&index)?
        }
        // A segment with holes would need new blocks while it is written.
        let is_whole = keep && {
            let found = fs::metadata(&path)?;
            found.len() == segment.bytes && found.blocks() * 512 >= segment.bytes
        };
        let left = if is_whole {
            // Otherwise each later write would have to drop what transfers left in the page cache.
            let advice = rustix::fs::Advice::DontNeed;
            rustix::fs::fadvise(File::open(&path)?, 0, None, advice)?;
            fs::rename(&path, folder.join(spare_name(segment.base)))?;
            None
        } else {
            Some(take_name(&path)?)
        };
        File::open(folder)?.sync_all()?;
        removals.remove(left);
        Ok(is_whole)
    };
    retire().map_err(|error| failed(format!("retire {}", path.display()), error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::names::start_name;
    use std::cell::RefCell;
    use std::io::Read;

    const BYTES: u64 = 64 << 10;

    fn done(jobs: Vec<Job>) -> Vec<(u16, Done)> {
        let (sender, receiver) = channel();
        jobs.into_iter().chain([Job::End]).for_each(|job| sender.send(job).unwrap());
        let answers = RefCell::new(Vec::new());
        let (removals, remover) = Removals::new();
        run(&receiver, &removals, |shard, done| answers.borrow_mut().push((shard, done)));
        drop(removals);
        remover.run();
        answers.into_inner()
    }

    fn written(folder: &Path, base: u64) -> SegmentFile {
        fs::write(folder.join(file_name(base)), vec![7; BYTES as usize]).unwrap();
        File::open(folder.join(file_name(base))).unwrap().sync_all().unwrap();
        SegmentFile { base, bytes: BYTES }
    }

    #[test]
    fn an_index_is_written_and_a_failure_is_answered() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let rows = || Box::new(SegmentRows { base: 4096, bytes: 4096, ..SegmentRows::default() });
        let job =
            |folder: &Path| Job::Index { shard: 3, folder: folder.to_owned(), rows: rows().into() };
        let answers = done(vec![job(dir.path()), job(Path::new("/proc/nowhere"))]);
        let [(3, Done::Index { base: 4096, result, .. }), (3, Done::Index { result: bad, .. })] =
            &answers[..]
        else {
            panic!("{answers:?}")
        };
        let path = dir.path().join(index_name(4096));
        assert!(result.is_ok() && path.exists());
        assert!(bad.as_ref().unwrap_err().operation.contains("/proc/nowhere"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_hole_reads_as_zeros_and_gives_space_back() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let folder = dir.path().to_owned();
        written(&folder, 0);
        let blocks = || fs::metadata(dir.path().join(file_name(0))).unwrap().blocks();
        let before = blocks();
        let punch = |base| Job::Punch {
            shard: 0,
            folder: folder.clone(),
            base,
            at: 4096,
            bytes: 8192,
            done: 0,
        };
        let answers = done(vec![punch(0), punch(BYTES)]);
        let [(0, Done::Punched { position: 4096, result: Ok(()) }), (_, missing)] = &answers[..]
        else {
            panic!("{answers:?}")
        };
        assert!(matches!(missing, Done::Punched { result: Err(_), .. }));
        let bytes = fs::read(dir.path().join(file_name(0))).unwrap();
        let zeros = bytes.iter().enumerate().filter(|(_, b)| **b == 0).map(|(at, _)| at);
        assert!(zeros.eq(4096..3 * 4096) && bytes.len() as u64 == BYTES);
        assert_eq!(blocks(), before - 16);
    }

    /// This happened on ext4 since Linux 6.16 and on XFS, whose pages are large.
    #[test]
    fn a_hole_changes_nothing_that_was_sent_and_not_read_yet() {
        const SENT: usize = 2 << 20;
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join(file_name(0));
        let block = |with| Zeros([with; BLOCK_BYTES]);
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
        let (file, mut sent) = (File::open(&path).unwrap(), 0);
        while let Ok(more) = rustix::fs::sendfile(&socket, &file, Some(&mut sent), SENT)
            && more > 0
        {}
        for (at, bytes) in [(12_288, 8192), (53_248, 300 << 10), (1 << 20, (1 << 20) - 4096)] {
            punch(&path, at, bytes).unwrap();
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
        fs::write(&path, vec![7; (2 * GIVEN_BACK_AT_ONCE + 8192) as usize]).unwrap();
        let (at, bytes) = (4096, 2 * GIVEN_BACK_AT_ONCE);
        let punch = Job::Punch { shard: 0, folder: folder(), base: 0, at, bytes, done: 0 };
        let rows = SegmentRows { base: 4096, bytes: 4096, ..SegmentRows::default() };
        let answers =
            done(vec![punch, Job::Index { shard: 1, folder: folder(), rows: rows.into() }]);
        assert!(
            matches!(
                &answers[..],
                [(1, Done::Index { .. }), (0, Done::Punched { position: 4096, result: Ok(()) })]
            ),
            "{answers:?}"
        );
        // All of its pieces are free, and nothing beside them.
        let left = fs::read(&path).unwrap().into_iter().filter(|byte| *byte == 7).count();
        assert_eq!(left, 8192);
    }

    #[test]
    fn a_retired_segment_becomes_a_spare_unless_it_has_holes_or_none_is_wanted() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let folder = dir.path().to_owned();
        let segments = [0, BYTES, 2 * BYTES].map(|base| written(&folder, base));
        fs::write(folder.join(index_name(0)), b"index").unwrap();
        punch(&folder.join(file_name(BYTES)), 0, 4096).unwrap();
        let retire = |at: usize, keep| Job::Retire {
            shard: 0,
            folder: folder.clone(),
            segment: segments[at],
            keep,
        };
        let answers = done(vec![retire(0, true), retire(1, true), retire(2, false)]);
        let spares = answers.iter().map(|(_, done)| match done {
            Done::Retired { is_spare, .. } => *is_spare,
            other => panic!("{other:?}"),
        });
        assert_eq!(spares.collect::<Vec<_>>(), [true, false, false]);
        let left = || {
            let names = fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().file_name());
            names.collect::<std::collections::BTreeSet<_>>()
        };
        let start = start_name(3 * BYTES);
        let spares = [spare_name(0), "spare-0.index".to_owned(), start.clone()].map(Into::into);
        assert_eq!(left(), spares.into());
        // The next index is written into the spare one, and has its own length.
        let spare = folder.join("spare-0.index");
        fs::write(&spare, vec![9; 1 << 20]).unwrap();
        let inode = |path: &Path| fs::metadata(path).unwrap().ino();
        let was = inode(&spare);
        let rows = SegmentRows { base: 4096, bytes: 4096, ..SegmentRows::default() };
        let bytes = rows.encode();
        done(vec![Job::Index { shard: 0, folder: folder.clone(), rows: rows.into() }]);
        let index = folder.join(index_name(4096));
        assert_eq!((inode(&index), fs::read(&index).unwrap()), (was, bytes));
        assert_eq!(left(), [index_name(4096), spare_name(0), start].map(Into::into).into());
    }
}
