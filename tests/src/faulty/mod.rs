//! A directory on a disk that fails on command: a pass-through file system of our own (FUSE).
//!
//! A fault injected with [`FaultyDisk::fail`] or [`FaultyDisk::hang`] lasts until its
//! [`DiskFaultGuard`] is dropped. Everything else passes through to a directory of the real file
//! system.
//!
//! Invariants:
//! - an operation fails entirely or not at all: io_uring's retry of short writes over FUSE corrupts
//!   them;
//! - a failed write or sync may have reached the disk or not, as the test says: a real one may do either;
//! - a hanging operation is executed when the fault is lifted, so that no process stays in the
//!   kernel for ever;
//! - nothing stays mounted when the disk is dropped, whatever happened to the test.
//!
//! Writes are synced as the writer asks (O_DSYNC), so that a failed sync is one of that very write.
//! The page cache of the kernel is bypassed for O_DIRECT only, as on a real file system.

mod passthrough;

use fuser::{BackgroundSession, Config, MountOption, Session, SessionACL};
use passthrough::PassthroughFs;
use rustix::io::Errno;
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use ringmq_test_kit::eventually;

/// A kind of file operation into which a fault can be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskOperation {
    /// Writing bytes, durably or not.
    Write,
    /// fsync, fdatasync, and writes that are to be durable. A sync of the directory `DIR` has the
    /// path `DIR.names`.
    Sync,
    /// Reading bytes, also by sendfile.
    Read,
    /// Giving a file its length (fallocate).
    Allocate,
}

/// Selects the operations that a fault affects.
#[derive(Debug, Clone)]
pub struct OperationFilter {
    operation: DiskOperation,
    path_part: String,
    range: Range<u64>,
}

impl OperationFilter {
    /// Selects operations on files whose relative path contains `path_part`.
    pub fn new(operation: DiskOperation, path_part: &str) -> OperationFilter {
        OperationFilter { operation, path_part: path_part.to_owned(), range: 0..u64::MAX }
    }

    /// Selects only operations that touch these bytes of the file.
    pub fn within(self, range: Range<u64>) -> OperationFilter {
        OperationFilter { range, ..self }
    }

    fn matches(&self, operation: DiskOperation, path: &Path, touched: &Range<u64>) -> bool {
        let touches = self.range.start < touched.end && touched.start < self.range.end;
        operation == self.operation && touches && path.to_string_lossy().contains(&self.path_part)
    }
}

/// What a fault does to the operations that it affects.
enum FaultEffect {
    /// The operation fails without any effect.
    Fail(Errno),
    /// The operation is executed, but reports an error.
    ExecuteAndFail(Errno),
    /// The operation waits in this list until the fault is lifted.
    Hang(Mutex<Vec<Box<dyn FnOnce() + Send>>>),
}

struct InjectedFault {
    filter: OperationFilter,
    effect: FaultEffect,
    hits: AtomicU64,
}

#[derive(Default)]
struct ActiveFaults(Mutex<Vec<Arc<InjectedFault>>>);

impl ActiveFaults {
    fn find_matching(
        &self,
        operation: DiskOperation,
        path: &Path,
        touched: &Range<u64>,
    ) -> Option<Arc<InjectedFault>> {
        let faults = self.0.lock().expect("not poisoned");
        let fault = faults.iter().find(|fault| fault.filter.matches(operation, path, touched))?;
        Some(Arc::clone(fault))
    }

    /// Runs an operation subject to the active faults. `work` executes it and responds, with the
    /// injected error if there is one.
    fn intercept(
        &self,
        operations: &[DiskOperation],
        path: &Path,
        touched: &Range<u64>,
        work: impl FnOnce(FaultDecision) + Send + 'static,
    ) {
        let fault =
            operations.iter().find_map(|operation| self.find_matching(*operation, path, touched));
        let Some(fault) = fault else { return work(FaultDecision::Execute) };
        let count_hit = || fault.hits.fetch_add(1, Ordering::SeqCst);
        let decision = match &fault.effect {
            FaultEffect::Fail(error) => FaultDecision::Fail(*error),
            FaultEffect::ExecuteAndFail(error) => FaultDecision::ExecuteAndFail(*error),
            FaultEffect::Hang(held) => {
                held.lock().expect("not poisoned").push(Box::new(|| work(FaultDecision::Execute)));
                // Counted once it waits: a test that sees the count may lift the fault.
                count_hit();
                return;
            }
        };
        // Counted before the response: a test that sees the error may check the count.
        count_hit();
        work(decision);
    }
}

/// What to do with one operation.
#[derive(Debug, Clone, Copy)]
enum FaultDecision {
    Execute,
    Fail(Errno),
    ExecuteAndFail(Errno),
}

impl FaultDecision {
    /// Runs or skips `work`, and returns its result or the injected error.
    fn apply<T>(self, work: impl FnOnce() -> std::io::Result<T>) -> std::io::Result<T> {
        match self {
            FaultDecision::Execute => work(),
            FaultDecision::Fail(error) => Err(error.into()),
            FaultDecision::ExecuteAndFail(error) => work().and(Err(error.into())),
        }
    }
}

/// Keeps an injected disk fault active until it is dropped.
#[must_use]
pub struct DiskFaultGuard {
    faults: Arc<ActiveFaults>,
    fault: Arc<InjectedFault>,
}

impl DiskFaultGuard {
    /// How many operations the fault has hit.
    pub fn hits(&self) -> u64 {
        self.fault.hits.load(Ordering::SeqCst)
    }

    /// Waits until the fault has hit an operation.
    pub fn wait_for_hit(&self) {
        eventually("the disk's fault is met", || self.hits() > 0);
    }

    /// Ends the fault.
    pub fn lift(self) {}
}

impl fmt::Debug for DiskFaultGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DiskFaultGuard").field(&self.fault.filter).finish()
    }
}

impl Drop for DiskFaultGuard {
    fn drop(&mut self) {
        // Not `expect`: this runs while a failed test unwinds.
        if let Ok(mut faults) = self.faults.0.lock() {
            faults.retain(|fault| !Arc::ptr_eq(fault, &self.fault));
        }
        if let FaultEffect::Hang(held) = &self.fault.effect {
            let held = held.lock().map(|mut held| std::mem::take(&mut *held)).unwrap_or_default();
            held.into_iter().for_each(|work| work());
        }
    }
}

/// A directory whose disk fails on command, unmounted when dropped.
pub struct FaultyDisk {
    mount: PathBuf,
    faults: Arc<ActiveFaults>,
    session: Option<BackgroundSession>,
}

impl fmt::Debug for FaultyDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultyDisk").field("mount", &self.mount).finish_non_exhaustive()
    }
}

impl FaultyDisk {
    /// Mounts a disk in an empty directory: `directory/real` is seen through `directory/faulty`.
    pub fn new(directory: &Path) -> FaultyDisk {
        FaultyDisk::mount(directory, false)
    }

    /// Mounts a disk with a write-back page cache: buffered writes reach the disk later, and fail
    /// then.
    pub fn with_page_cache(directory: &Path) -> FaultyDisk {
        FaultyDisk::mount(directory, true)
    }

    fn mount(directory: &Path, has_page_cache: bool) -> FaultyDisk {
        let real = directory.join("real");
        let mount = directory.join("faulty");
        std::fs::create_dir(&real).expect("the folder is empty");
        std::fs::create_dir(&mount).expect("the folder is empty");
        let faults = Arc::new(ActiveFaults::default());
        let files = PassthroughFs::new(real, Arc::clone(&faults), has_page_cache);
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName("ringmq-faulty".to_owned())];
        config.acl = SessionACL::Owner;
        let session = Session::new(files, &mount, &config).and_then(Session::spawn);
        let session = session.unwrap_or_else(|error| {
            panic!("no FUSE file system can be mounted ({error}): root and /dev/fuse are needed")
        });
        FaultyDisk { mount, faults, session: Some(session) }
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Makes the matching operations fail without any effect.
    pub fn fail(&self, filter: OperationFilter, error: Errno) -> DiskFaultGuard {
        self.inject(filter, FaultEffect::Fail(error))
    }

    /// Makes the matching operations report an error although they are executed.
    pub fn execute_and_fail(&self, filter: OperationFilter, error: Errno) -> DiskFaultGuard {
        self.inject(filter, FaultEffect::ExecuteAndFail(error))
    }

    /// Makes the matching operations hang until the fault is lifted; then they are executed.
    pub fn hang(&self, filter: OperationFilter) -> DiskFaultGuard {
        self.inject(filter, FaultEffect::Hang(Mutex::default()))
    }

    fn inject(&self, filter: OperationFilter, effect: FaultEffect) -> DiskFaultGuard {
        let fault = Arc::new(InjectedFault { filter, effect, hits: AtomicU64::new(0) });
        self.faults.0.lock().expect("not poisoned").push(Arc::clone(&fault));
        DiskFaultGuard { faults: Arc::clone(&self.faults), fault }
    }
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        // The mount is busy for a moment after a kill. Detach it now; it is released when the last
        // file is closed.
        let flags = rustix::mount::UnmountFlags::DETACH;
        if let Err(error) = rustix::mount::unmount(&self.mount, flags) {
            eprintln!("{} stays mounted: {error}", self.mount.display());
        }
        // The session's thread ends with the last file. It must not unmount the path, which may
        // belong to another mount by then.
        std::mem::forget(self.session.take());
    }
}
