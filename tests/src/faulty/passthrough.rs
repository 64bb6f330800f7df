//! The file system itself: each request goes to the file of the same name in another directory.
//!
//! Invariants:
//! - inode numbers are the real ones, except for the root's, which FUSE prescribes;
//! - the kernel caches neither directory entries nor attributes.

use super::{ActiveFaults, DiskOperation};
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    SecurityContext, SetAttr, WriteFlags,
};
use rustix::fs::{FallocateFlags, OFlags};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Result};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

const CACHE_TTL: Duration = Duration::ZERO;
const INODE_GENERATION: Generation = Generation(0);

struct OpenBackingFile {
    ino: INodeNo,
    file: File,
}

#[derive(Default)]
struct InodeAndHandleTables {
    /// The path of each inode, relative to the root.
    paths: BTreeMap<INodeNo, PathBuf>,
    open: BTreeMap<FileHandle, Arc<OpenBackingFile>>,
    last_handle: u64,
}

/// A FUSE file system that forwards each request to a real directory, subject to injected faults.
pub(super) struct PassthroughFs {
    root: PathBuf,
    faults: Arc<ActiveFaults>,
    has_page_cache: bool,
    tables: Mutex<InodeAndHandleTables>,
}

impl PassthroughFs {
    pub(super) fn new(
        root: PathBuf,
        faults: Arc<ActiveFaults>,
        has_page_cache: bool,
    ) -> PassthroughFs {
        let paths = BTreeMap::from([(INodeNo::ROOT, PathBuf::new())]);
        PassthroughFs {
            root,
            faults,
            has_page_cache,
            tables: Mutex::new(InodeAndHandleTables { paths, ..InodeAndHandleTables::default() }),
        }
    }

    fn tables(&self) -> MutexGuard<'_, InodeAndHandleTables> {
        self.tables.lock().expect("not poisoned")
    }

    /// The path of an inode, relative to the root.
    fn path(&self, ino: INodeNo) -> Result<PathBuf> {
        self.tables().paths.get(&ino).cloned().ok_or(ErrorKind::NotFound.into())
    }

    fn child_path(&self, parent: INodeNo, name: &OsStr) -> Result<PathBuf> {
        Ok(self.path(parent)?.join(name))
    }

    /// Reads a file's attributes, and registers its inode.
    fn stat_and_register(&self, path: &Path) -> Result<FileAttr> {
        let found = attributes(&fs::symlink_metadata(self.root.join(path))?, path);
        self.tables().paths.insert(found.ino, path.to_owned());
        Ok(found)
    }

    fn resolve_handle(&self, handle: FileHandle) -> Result<(Arc<OpenBackingFile>, PathBuf)> {
        let tables = self.tables();
        let open = tables.open.get(&handle).cloned();
        let open = open.ok_or(rustix::io::Errno::BADF)?;
        // A removed file gets an empty path: no fault is meant for it.
        let path = tables.paths.get(&open.ino).cloned().unwrap_or_default();
        Ok((open, path))
    }

    fn register_handle(&self, ino: INodeNo, file: File) -> FileHandle {
        let mut tables = self.tables();
        tables.last_handle += 1;
        let handle = FileHandle(tables.last_handle);
        tables.open.insert(handle, Arc::new(OpenBackingFile { ino, file }));
        handle
    }

    fn open_backing_file(&self, path: &Path, flags: i32) -> Result<File> {
        let flags = to_oflags(flags);
        let mode = flags & OFlags::ACCMODE;
        let mut options = OpenOptions::new();
        // The page cache reads the rest of a page that is written in part.
        options.read(mode != OFlags::WRONLY || self.has_page_cache).write(mode != OFlags::RDONLY);
        options.truncate(flags.contains(OFlags::TRUNC) && mode != OFlags::RDONLY);
        options.open(self.root.join(path))
    }

    fn rename_backing_file(&self, from: &Path, to: &Path) -> Result<()> {
        fs::rename(self.root.join(from), self.root.join(to))?;
        let ino = INodeNo(fs::symlink_metadata(self.root.join(to))?.ino());
        let mut tables = self.tables();
        tables.paths.retain(|_, path| path != to && path != from);
        tables.paths.insert(ino, to.to_owned());
        Ok(())
    }

    fn forget_path(&self, path: &Path) {
        self.tables().paths.retain(|_, known| known != path);
    }
}

fn to_oflags(flags: i32) -> OFlags {
    OFlags::from_bits_retain(flags.cast_unsigned())
}

/// O_DIRECT bypasses the page cache, and allows parallel writes to a file, as on ext4.
fn fuse_open_flags(flags: i32) -> FopenFlags {
    match to_oflags(flags).contains(OFlags::DIRECT) {
        true => FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES,
        false => FopenFlags::empty(),
    }
}

fn attributes(metadata: &fs::Metadata, path: &Path) -> FileAttr {
    let is_root = path.as_os_str().is_empty();
    let time = |time: Result<SystemTime>| time.unwrap_or(SystemTime::UNIX_EPOCH);
    FileAttr {
        ino: if is_root { INodeNo::ROOT } else { INodeNo(metadata.ino()) },
        size: metadata.len(),
        blocks: metadata.blocks(),
        atime: time(metadata.accessed()),
        mtime: time(metadata.modified()),
        ctime: time(metadata.modified()),
        crtime: time(metadata.created()),
        kind: FileType::from_std(metadata.file_type()).unwrap_or(FileType::RegularFile),
        perm: (metadata.permissions().mode() & 0o7777) as u16,
        nlink: metadata.nlink() as u32,
        uid: metadata.uid(),
        gid: metadata.gid(),
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

/// Reads `size` bytes, or fewer at the end of the file.
fn read_up_to(file: &File, offset: u64, size: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; size];
    let mut filled = 0;
    while filled < size {
        match file.read_at(&mut bytes[filled..], offset + filled as u64)? {
            0 => break,
            count => filled += count,
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

fn respond(reply: ReplyEmpty, result: Result<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error.into()),
    }
}

impl Filesystem for PassthroughFs {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> Result<()> {
        // With it, the kernel would turn a short direct write into an error.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        if self.has_page_cache {
            let added = config.add_capabilities(InitFlags::FUSE_WRITEBACK_CACHE);
            added.map_err(|_| ErrorKind::Unsupported)?;
        }
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.child_path(parent, name).and_then(|path| self.stat_and_register(&path)) {
            Ok(found) => reply.entry(&CACHE_TTL, &found, INODE_GENERATION),
            Err(error) => reply.error(error.into()),
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        // An open file may have no name any more.
        let found = match handle.map(|handle| self.resolve_handle(handle)) {
            Some(Ok((open, path))) => open.file.metadata().map(|found| {
                let path = if ino == INodeNo::ROOT { PathBuf::new() } else { path.join("file") };
                attributes(&found, &path)
            }),
            _ => self.path(ino).and_then(|path| self.stat_and_register(&path)),
        };
        match found {
            Ok(found) => reply.attr(&CACHE_TTL, &found),
            Err(error) => reply.error(error.into()),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        SetAttr { mode, size, .. }: SetAttr,
        _handle: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let set = || {
            let path = self.path(ino)?;
            let real = self.root.join(&path);
            if let Some(mode) = mode {
                fs::set_permissions(&real, fs::Permissions::from_mode(mode.bits().into()))?;
            }
            if let Some(size) = size {
                OpenOptions::new().write(true).open(&real)?.set_len(size)?;
            }
            self.stat_and_register(&path)
        };
        match set() {
            Ok(found) => reply.attr(&CACHE_TTL, &found),
            Err(error) => reply.error(error.into()),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let make = || {
            let path = self.child_path(parent, name)?;
            fs::create_dir(self.root.join(&path))?;
            self.stat_and_register(&path)
        };
        match make() {
            Ok(found) => reply.entry(&CACHE_TTL, &found, INODE_GENERATION),
            Err(error) => reply.error(error.into()),
        }
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let remove = || {
            let path = self.child_path(parent, name)?;
            fs::remove_file(self.root.join(&path))?;
            self.forget_path(&path);
            Ok(())
        };
        respond(reply, remove());
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        _flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let from = self.child_path(parent, name);
        let paths = from.and_then(|from| Ok((from, self.child_path(new_parent, new_name)?)));
        respond(reply, paths.and_then(|(from, to)| self.rename_backing_file(&from, &to)));
    }

    fn open(
        &self,
        _: &Request,
        ino: INodeNo,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        match self.path(ino).and_then(|path| self.open_backing_file(&path, flags.0)) {
            Ok(file) => reply.opened(self.register_handle(ino, file), fuse_open_flags(flags.0)),
            Err(error) => reply.error(error.into()),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        OpenFlags(flags): OpenFlags,
        _kill_suid_gid: bool,
        _owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let path = match self.child_path(parent, name) {
            Ok(path) => path,
            Err(error) => return reply.error(error.into()),
        };
        let make = || {
            let mut options = OpenOptions::new();
            options.read(true).write(true).create(true);
            options.create_new(to_oflags(flags).contains(OFlags::EXCL));
            let file = options.truncate(to_oflags(flags).contains(OFlags::TRUNC));
            let file = file.open(self.root.join(&path))?;
            Ok((self.stat_and_register(&path)?, file))
        };
        match make() {
            Ok((found, file)) => {
                let handle = self.register_handle(found.ino, file);
                reply.created(&CACHE_TTL, &found, INODE_GENERATION, handle, fuse_open_flags(flags));
            }
            Err::<_, std::io::Error>(error) => reply.error(error.into()),
        }
    }

    fn read(
        &self,
        _: &Request,
        _ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let (open, path) = match self.resolve_handle(handle) {
            Ok(found) => found,
            Err(error) => return reply.error(error.into()),
        };
        let touched = offset..offset + u64::from(size);
        self.faults.intercept(&[DiskOperation::Read], &path, &touched, move |decision| {
            match decision.apply(|| read_up_to(&open.file, offset, size as usize)) {
                Ok(bytes) => reply.data(&bytes),
                Err(error) => reply.error(error.into()),
            }
        });
    }

    fn write(
        &self,
        _: &Request,
        _ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        bytes: &[u8],
        _how: WriteFlags,
        flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let (open, path) = match self.resolve_handle(handle) {
            Ok(found) => found,
            Err(error) => return reply.error(error.into()),
        };
        let is_durable = flags.0 & libc::O_DSYNC != 0;
        let operations = [DiskOperation::Write, DiskOperation::Sync];
        let operations = if is_durable { &operations[..] } else { &operations[..1] };
        let touched = offset..offset + bytes.len() as u64;
        let bytes = bytes.to_vec();
        self.faults.intercept(operations, &path, &touched, move |decision| {
            let written = decision.apply(|| {
                open.file.write_all_at(&bytes, offset)?;
                if is_durable { open.file.sync_data() } else { Ok(()) }
            });
            match written {
                Ok(()) => reply.written(bytes.len() as u32),
                Err(error) => reply.error(error.into()),
            }
        });
    }

    fn flush(
        &self,
        _: &Request,
        _ino: INodeNo,
        _handle: FileHandle,
        _owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        reply.ok();
    }

    fn release(
        &self,
        _: &Request,
        _ino: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.tables().open.remove(&handle);
        reply.ok();
    }

    fn fsync(
        &self,
        _: &Request,
        _ino: INodeNo,
        handle: FileHandle,
        _data_only: bool,
        reply: ReplyEmpty,
    ) {
        let (open, path) = match self.resolve_handle(handle) {
            Ok(found) => found,
            Err(error) => return reply.error(error.into()),
        };
        self.faults.intercept(&[DiskOperation::Sync], &path, &(0..u64::MAX), move |decision| {
            respond(reply, decision.apply(|| open.file.sync_data()));
        });
    }

    fn fsyncdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        _data_only: bool,
        reply: ReplyEmpty,
    ) {
        let path = match self.path(ino) {
            Ok(path) => path,
            Err(error) => return reply.error(error.into()),
        };
        let real = self.root.join(&path);
        let names = path.with_added_extension("names");
        self.faults.intercept(&[DiskOperation::Sync], &names, &(0..u64::MAX), move |decision| {
            respond(reply, decision.apply(|| File::open(real)?.sync_all()));
        });
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let list = || -> Result<Vec<(INodeNo, FileType, std::ffi::OsString)>> {
            let mut all = Vec::new();
            for entry in fs::read_dir(self.root.join(self.path(ino)?))? {
                let entry = entry?;
                let kind = FileType::from_std(entry.file_type()?).unwrap_or(FileType::RegularFile);
                all.push((INodeNo(entry.metadata()?.ino()), kind, entry.file_name()));
            }
            all.sort_by(|a, b| a.2.cmp(&b.2));
            Ok(all)
        };
        let all = match list() {
            Ok(all) => all,
            Err(error) => return reply.error(error.into()),
        };
        for (at, (ino, kind, name)) in all.into_iter().enumerate().skip(offset as usize) {
            if reply.add(ino, at as u64 + 1, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        match rustix::fs::statvfs(&self.root) {
            Ok(found) => reply.statfs(
                found.f_blocks,
                found.f_bfree,
                found.f_bavail,
                found.f_files,
                found.f_ffree,
                found.f_bsize as u32,
                found.f_namemax as u32,
                found.f_frsize as u32,
            ),
            Err(error) => reply.error(Errno::from_i32(error.raw_os_error())),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        _ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let (open, path) = match self.resolve_handle(handle) {
            Ok(found) => found,
            Err(error) => return reply.error(error.into()),
        };
        let flags = FallocateFlags::from_bits_retain(mode.bits().cast_unsigned());
        self.faults.intercept(&[DiskOperation::Allocate], &path, &(0..u64::MAX), move |decision| {
            let allocated =
                decision.apply(|| Ok(rustix::fs::fallocate(&open.file, flags, offset, length)?));
            respond(reply, allocated);
        });
    }
}
