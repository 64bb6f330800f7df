//! The files of a shard, in memory.

use super::{TestResponse, parse_response};
use ringmq_core::{BLOCK_BYTES, DiskError, Input, LogFiles, SegmentFile};
use ringmq_sim::disk::DiskOp;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Segments by base, their indexes, the replica page, and the staging ring.
#[derive(Clone, Default)]
pub struct MemoryFiles(
    pub Rc<RefCell<BTreeMap<u64, Vec<u8>>>>,
    pub Rc<RefCell<BTreeMap<u64, Vec<u8>>>>,
    pub Rc<RefCell<Vec<u8>>>,
    pub Rc<RefCell<Option<Vec<u8>>>>,
);

impl MemoryFiles {
    pub fn write(&self, position: u64, bytes: &[u8]) {
        let mut files = self.0.borrow_mut();
        let (base, file) = files.range_mut(..=position).next_back().expect("a segment");
        let at = (position - base) as usize;
        file[at..at + bytes.len()].copy_from_slice(bytes);
    }

    pub fn write_ring(&self, at: u64, bytes: &[u8]) {
        let mut ring = self.3.borrow_mut();
        ring.as_mut().expect("a ring")[at as usize..][..bytes.len()].copy_from_slice(bytes);
    }

    pub fn read_bytes(&self, position: u64, bytes: u32) -> Vec<u8> {
        let mut out = vec![0; bytes as usize];
        self.read_at(position, &mut out);
        out
    }

    /// Carries out an operation, and returns its completion. A transfer adds a response instead.
    pub fn execute(
        &mut self,
        op: DiskOp,
        responses: &mut Vec<TestResponse>,
    ) -> Option<Input<'static>> {
        let mut read = None;
        match &op {
            DiskOp::Write { position, block, .. } | DiskOp::Repair { position, block } => {
                self.write(*position, block.bytes())
            }
            DiskOp::Sync { .. } => {}
            DiskOp::CreateSegment { base, bytes } => {
                self.0.borrow_mut().insert(*base, vec![0; *bytes as usize]);
            }
            DiskOp::Read { position, bytes, .. } => read = Some(self.read_bytes(*position, *bytes)),
            DiskOp::ReadIndex { base, at, bytes, .. } => {
                let mut page = vec![0; *bytes as usize];
                self.read_index(*base, *at, &mut page).unwrap();
                read = Some(page);
            }
            DiskOp::WriteIndex { rows } => self.write_index(rows.base, &rows.encode()).unwrap(),
            DiskOp::RetireSegment { base } => self.remove_segment(*base).unwrap(),
            DiskOp::PunchHole { position, bytes } => self.write_zeros(*position, *bytes).unwrap(),
            DiskOp::WriteReplicaPage { block, bytes } => {
                self.write_replica_page(*block, bytes).unwrap()
            }
            DiskOp::Transfer { connection, head, position, bytes } => {
                let records = self.read_bytes(*position, *bytes);
                responses.push(parse_response(*connection, &[&head[..], &records[..]].concat()));
            }
        }
        op.into_completion(Ok(read))
    }

    pub fn read_at(&self, position: u64, out: &mut [u8]) {
        let files = self.0.borrow();
        let (base, file) = files.range(..=position).next_back().expect("a segment");
        let at = (position - base) as usize;
        out.copy_from_slice(&file[at..at + out.len()]);
    }
}

impl LogFiles for MemoryFiles {
    fn segments(&mut self) -> Result<Vec<SegmentFile>, DiskError> {
        let files = self.0.borrow();
        Ok(files
            .iter()
            .map(|(base, f)| SegmentFile { base: *base, bytes: f.len() as u64 })
            .collect())
    }
    fn read(&mut self, position: u64, out: &mut [u8]) -> Result<(), DiskError> {
        self.read_at(position, out);
        Ok(())
    }
    fn write_zeros(&mut self, position: u64, bytes: u64) -> Result<(), DiskError> {
        self.write(position, &vec![0; bytes as usize]);
        Ok(())
    }
    fn write_repair(&mut self, position: u64, units: &[u8]) -> Result<(), DiskError> {
        self.write(position, units);
        Ok(())
    }
    fn index_bytes(&mut self, base: u64) -> Result<Option<u64>, DiskError> {
        Ok(self.1.borrow().get(&base).map(|index| index.len() as u64))
    }
    fn read_index(&mut self, base: u64, at: u64, out: &mut [u8]) -> Result<(), DiskError> {
        out.copy_from_slice(&self.1.borrow()[&base][at as usize..][..out.len()]);
        Ok(())
    }
    fn write_index(&mut self, base: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.1.borrow_mut().insert(base, bytes.to_vec());
        Ok(())
    }
    fn remove_index(&mut self, base: u64) -> Result<(), DiskError> {
        self.1.borrow_mut().remove(&base);
        Ok(())
    }
    fn remove_segment(&mut self, base: u64) -> Result<(), DiskError> {
        self.0.borrow_mut().remove(&base);
        self.remove_index(base)
    }
    fn replica_page(&mut self) -> Result<Vec<u8>, DiskError> {
        Ok(self.2.borrow().clone())
    }
    fn write_replica_page(&mut self, block: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let mut page = self.2.borrow_mut();
        page.resize(2 * BLOCK_BYTES, 0);
        page[block as usize * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(bytes);
        Ok(())
    }
    fn read_staging_ring(&mut self) -> Result<Option<Vec<u8>>, DiskError> {
        Ok(self.3.borrow().clone())
    }
    fn remove_staging_ring(&mut self) -> Result<(), DiskError> {
        self.3.take();
        Ok(())
    }
    fn sync(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
}

impl MemoryFiles {
    /// A copy that does not share the files.
    pub fn deep_copy(&self) -> MemoryFiles {
        let copy = MemoryFiles::default();
        copy.0.replace(self.0.borrow().clone());
        copy.1.replace(self.1.borrow().clone());
        copy.2.replace(self.2.borrow().clone());
        copy.3.replace(self.3.borrow().clone());
        copy
    }
}

/// Files that accept `changes_until_failure` changes and then fail, or whose indexes cannot
/// be read.
pub struct FailingFiles {
    pub files: MemoryFiles,
    changes_until_failure: usize,
    are_indexes_readable: bool,
}

impl FailingFiles {
    pub fn after_changes(files: MemoryFiles, changes_until_failure: usize) -> FailingFiles {
        FailingFiles { files, changes_until_failure, are_indexes_readable: true }
    }

    pub fn with_unreadable_indexes(files: MemoryFiles) -> FailingFiles {
        FailingFiles { files, changes_until_failure: usize::MAX, are_indexes_readable: false }
    }

    fn count_change(&mut self) -> Result<&mut MemoryFiles, DiskError> {
        let stopped = || DiskError { operation: "anything".into(), reason: "it stopped".into() };
        self.changes_until_failure =
            self.changes_until_failure.checked_sub(1).ok_or_else(stopped)?;
        Ok(&mut self.files)
    }
}

impl LogFiles for FailingFiles {
    fn segments(&mut self) -> Result<Vec<SegmentFile>, DiskError> {
        self.files.segments()
    }
    fn read(&mut self, position: u64, out: &mut [u8]) -> Result<(), DiskError> {
        self.files.read(position, out)
    }
    fn write_zeros(&mut self, position: u64, bytes: u64) -> Result<(), DiskError> {
        self.count_change()?.write_zeros(position, bytes)
    }
    fn write_repair(&mut self, position: u64, units: &[u8]) -> Result<(), DiskError> {
        self.count_change()?.write_repair(position, units)
    }
    fn index_bytes(&mut self, base: u64) -> Result<Option<u64>, DiskError> {
        self.files.index_bytes(base)
    }
    fn read_index(&mut self, base: u64, at: u64, out: &mut [u8]) -> Result<(), DiskError> {
        if !self.are_indexes_readable {
            return Err(DiskError { operation: "read an index".into(), reason: "EIO".into() });
        }
        self.files.read_index(base, at, out)
    }
    fn write_index(&mut self, base: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.count_change()?.write_index(base, bytes)
    }
    fn remove_index(&mut self, base: u64) -> Result<(), DiskError> {
        self.count_change()?.remove_index(base)
    }
    fn remove_segment(&mut self, base: u64) -> Result<(), DiskError> {
        self.count_change()?.remove_segment(base)
    }
    fn replica_page(&mut self) -> Result<Vec<u8>, DiskError> {
        self.files.replica_page()
    }
    fn write_replica_page(&mut self, block: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.count_change()?.write_replica_page(block, bytes)
    }
    fn sync(&mut self) -> Result<(), DiskError> {
        self.count_change()?.sync()
    }
    fn read_staging_ring(&mut self) -> Result<Option<Vec<u8>>, DiskError> {
        self.files.read_staging_ring()
    }
    fn remove_staging_ring(&mut self) -> Result<(), DiskError> {
        self.count_change()?.remove_staging_ring()
    }
}
