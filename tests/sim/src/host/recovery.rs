//! The log's files as a shard sees them while it recovers; the machine may fail meanwhile.

use crate::disk::SimDisk;
use ringmq_core::interface::{BLOCK_BYTES, DiskError, LogFiles, SegmentFile};
use std::collections::BTreeSet;

/// Synchronous access to a simulated disk for recovery, with an optional crash after a number of
/// calls.
pub(crate) struct SimLogFiles<'a> {
    disk: &'a mut SimDisk,
    /// Calls left until the machine crashes.
    calls_until_crash: Option<u64>,
    /// Whether the machine has crashed.
    pub(crate) crashed: bool,
    /// Set if recovery wrote an index that does not match its segment.
    pub(crate) index_mismatch: Option<String>,
    /// Topics with messages that the written indexes omit.
    pub(crate) omitted_topics: BTreeSet<u32>,
}

impl<'a> SimLogFiles<'a> {
    /// Wraps a disk. After `calls_until_crash` calls, every further one fails.
    pub(crate) fn new(disk: &'a mut SimDisk, calls_until_crash: Option<u64>) -> SimLogFiles<'a> {
        SimLogFiles {
            disk,
            calls_until_crash,
            crashed: false,
            index_mismatch: None,
            omitted_topics: BTreeSet::new(),
        }
    }

    /// Calls left until the crash, which carry over to the next shard.
    pub(crate) fn calls_left(&self) -> Option<u64> {
        self.calls_until_crash
    }

    fn count_call_or_crash(&mut self, operation: &str) -> Result<(), DiskError> {
        let Some(calls) = &mut self.calls_until_crash else { return Ok(()) };
        if *calls > 0 {
            *calls -= 1;
            return Ok(());
        }
        self.crashed = true;
        let operation = operation.to_owned();
        Err(DiskError { operation, reason: "the simulated machine is gone".to_owned() })
    }

    fn assert_in_segment(&self, operation: &str, position: u64, bytes: u64) {
        assert!(
            self.disk.contains_range(position, bytes),
            "{operation} of {bytes} at {position} is in no segment"
        );
    }
}

impl LogFiles for SimLogFiles<'_> {
    fn segments(&mut self) -> Result<Vec<SegmentFile>, DiskError> {
        self.count_call_or_crash("list")?;
        Ok(self.disk.segments())
    }

    fn read(&mut self, position: u64, out: &mut [u8]) -> Result<(), DiskError> {
        self.count_call_or_crash("read")?;
        self.assert_in_segment("read", position, out.len() as u64);
        self.disk.read(position, out);
        Ok(())
    }

    fn write_zeros(&mut self, position: u64, bytes: u64) -> Result<(), DiskError> {
        self.assert_in_segment("wipe", position, bytes);
        let unit = BLOCK_BYTES as u64;
        assert!(
            position.is_multiple_of(unit) && bytes.is_multiple_of(unit),
            "wipe of {bytes} bytes at {position} is not aligned"
        );
        self.count_call_or_crash("wipe")
            .inspect_err(|_| self.disk.wipe_partially(position, bytes))?;
        self.disk.wipe(position, bytes);
        Ok(())
    }

    fn write_repair(&mut self, position: u64, units: &[u8]) -> Result<(), DiskError> {
        self.assert_in_segment("repair", position, units.len() as u64);
        self.count_call_or_crash("repair")?;
        self.disk.repair(position, units);
        Ok(())
    }

    fn index_bytes(&mut self, base: u64) -> Result<Option<u64>, DiskError> {
        self.count_call_or_crash("look at an index")?;
        Ok(self.disk.index(base).map(|index| index.len() as u64))
    }

    fn read_index(&mut self, base: u64, at: u64, out: &mut [u8]) -> Result<(), DiskError> {
        self.count_call_or_crash("read an index")?;
        let range = at as usize..at as usize + out.len();
        let Some(bytes) = self.disk.index(base).and_then(|index| index.get(range)) else {
            let operation = format!("read {} bytes at {at} of index {base}", out.len());
            return Err(DiskError { operation, reason: "they are not there".to_owned() });
        };
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn write_index(&mut self, base: u64, bytes: &[u8]) -> Result<(), DiskError> {
        match self.disk.topics_missing_from_index(base, bytes) {
            Ok(topics) => self.omitted_topics.extend(topics),
            Err(mismatch) => self.index_mismatch = Some(mismatch),
        }
        self.count_call_or_crash("write an index")
            .inspect_err(|_| self.disk.maybe_write_index(base, bytes))?;
        if self.disk.is_full() {
            let operation = format!("write index {base}");
            let reason = "No space left on device (os error 28)".to_owned();
            return Err(DiskError { operation, reason });
        }
        self.disk.write_index(base, bytes);
        Ok(())
    }

    fn remove_index(&mut self, base: u64) -> Result<(), DiskError> {
        self.count_call_or_crash("remove an index")
            .inspect_err(|_| self.disk.maybe_remove_index(base))?;
        self.disk.remove_index(base);
        Ok(())
    }

    fn remove_segment(&mut self, base: u64) -> Result<(), DiskError> {
        self.count_call_or_crash("remove a segment")
            .inspect_err(|_| self.disk.maybe_remove_segment(base))?;
        self.disk.remove_segment(base);
        Ok(())
    }

    fn replica_page(&mut self) -> Result<Vec<u8>, DiskError> {
        Ok(self.disk.replica_page().to_vec())
    }

    fn write_replica_page(&mut self, block: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.count_call_or_crash("write the replica page")
            .inspect_err(|_| self.disk.write_page_torn(block, bytes))?;
        self.disk.write_page(block, bytes);
        Ok(())
    }

    fn read_staging_ring(&mut self) -> Result<Option<Vec<u8>>, DiskError> {
        Ok(self.disk.ring_file().map(<[u8]>::to_vec))
    }

    fn remove_staging_ring(&mut self) -> Result<(), DiskError> {
        self.count_call_or_crash("remove the ring")?;
        self.disk.remove_ring();
        Ok(())
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        self.count_call_or_crash("sync")?;
        self.disk.sync_all();
        Ok(())
    }
}
