//! The queue of unsent output of one connection.
//!
//! Invariants:
//! - bytes leave in the order in which they were added;
//! - a range of a file is never sent from here. It is handed to a transfer thread when it is at the
//!   front;
//! - large ranges of log blocks are sent without a copy. Small ones are copied, because a reference
//!   count and an entry in a system call's list cost more than 16 KiB of copying.

use crate::disk::segment::SegmentUseGuard;
use ringmq_core::BlockSlice;
use std::collections::VecDeque;
use std::io::IoSlice;
use std::rc::Rc;

/// Ranges of at least this length are not copied.
const SHARED_BYTES_MIN: usize = 16 << 10;
/// A part of a block is copied too if it is shorter than this and than a quarter of the block.
const PINNED_BYTES_MIN: usize = 128 << 10;
/// Maximum number of buffers in one system call.
const RANGES_MAX: usize = 64;
/// Maximum bytes that a transfer sends before its file range: the heads of many responses.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Memory for copied bytes that an idle connection keeps.
const KEPT_BYTES: usize = 16 << 10;

/// A range of the log in one segment.
#[derive(Debug, Clone)]
pub(crate) struct FileRange {
    pub(crate) segment: Rc<SegmentUseGuard>,
    pub(crate) position: u64,
    pub(crate) bytes: usize,
    /// The index of its shard in the executor's slots.
    pub(crate) shard_slot: usize,
}

#[derive(Debug)]
enum OutputChunk {
    /// This many bytes of `copied`.
    CopiedBytes(usize),
    Shared(BlockSlice),
    File(FileRange),
}

impl OutputChunk {
    fn len(&self) -> usize {
        match self {
            OutputChunk::CopiedBytes(bytes) => *bytes,
            OutputChunk::Shared(slice) => slice.range.len(),
            OutputChunk::File(file) => file.bytes,
        }
    }
}

/// A connection's unsent output, in order: copied bytes, slices of log blocks, and file ranges.
#[derive(Debug, Default)]
pub(crate) struct OutputQueue {
    chunks: VecDeque<OutputChunk>,
    copied: Vec<u8>,
    /// Bytes at the front of `copied` that are already sent.
    copied_sent: usize,
    bytes: usize,
}

impl OutputQueue {
    /// Returns the number of unsent bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a copy of `bytes`.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        self.copied.extend_from_slice(bytes);
        self.bytes += bytes.len();
        match self.chunks.back_mut() {
            Some(OutputChunk::CopiedBytes(length)) => *length += bytes.len(),
            _ => self.chunks.push_back(OutputChunk::CopiedBytes(bytes.len())),
        }
    }

    /// Adds a range of a block.
    pub(crate) fn push_slice(&mut self, slice: &BlockSlice) {
        // A small part of a large block is copied too: otherwise it would hold the whole block
        // while it waits.
        let pins = slice.range.len() * 4 < slice.block.bytes().len();
        if slice.range.len() < SHARED_BYTES_MIN || pins && slice.range.len() < PINNED_BYTES_MIN {
            return self.push(slice.bytes());
        }
        self.bytes += slice.range.len();
        let slice = BlockSlice { block: Rc::clone(&slice.block), range: slice.range.clone() };
        self.chunks.push_back(OutputChunk::Shared(slice));
    }

    /// Adds a range of a file.
    pub(crate) fn push_file(&mut self, file: FileRange) {
        if file.bytes > 0 {
            self.bytes += file.bytes;
            self.chunks.push_back(OutputChunk::File(file));
        }
    }

    /// Returns the first range of a file after `handed_off` bytes, at most `max_bytes` bytes of it,
    /// and the few bytes in front of it. Returns `None` if there is none, or if more than the head
    /// of a response must be sent before it.
    pub(crate) fn next_file_range_and_head(
        &self,
        handed_off: usize,
        max_bytes: usize,
    ) -> Option<(&[u8], FileRange)> {
        let mut left = handed_off;
        let mut at = self.copied_sent;
        let mut head = at..at;
        for piece in &self.chunks {
            let skipped = left.min(piece.len());
            left -= skipped;
            match piece {
                OutputChunk::CopiedBytes(length) => {
                    (head, at) = (at + skipped..at + length, at + length);
                }
                OutputChunk::File(file) if skipped < file.bytes => {
                    let position = file.position + skipped as u64;
                    let bytes = file.bytes - skipped;
                    let file = FileRange { position, bytes: bytes.min(max_bytes), ..file.clone() };
                    return (head.len() <= HEAD_BYTES_MAX).then_some((&self.copied[head], file));
                }
                OutputChunk::Shared(slice) if skipped < slice.range.len() => return None,
                OutputChunk::File(_) | OutputChunk::Shared(_) => head = at..at,
            }
        }
        None
    }

    /// Collects the buffers for the next system call, up to a range of a file. Returns whether such
    /// a range follows.
    pub(crate) fn fill_io_slices<'a>(&'a self, into: &mut Vec<IoSlice<'a>>) -> bool {
        let mut copied = &self.copied[self.copied_sent..];
        for piece in self.chunks.iter().take(RANGES_MAX) {
            match piece {
                OutputChunk::CopiedBytes(length) => {
                    let (now, later) = copied.split_at(*length);
                    into.push(IoSlice::new(now));
                    copied = later;
                }
                OutputChunk::Shared(slice) => into.push(IoSlice::new(slice.bytes())),
                OutputChunk::File(_) => return true,
            }
        }
        false
    }

    /// Removes this many sent bytes from the front.
    pub(crate) fn advance(&mut self, mut bytes: usize) {
        self.bytes -= bytes;
        while bytes > 0 {
            let piece = self.chunks.front_mut().expect("no more is sent than waits");
            let part = bytes.min(piece.len());
            match piece {
                OutputChunk::CopiedBytes(length) => {
                    *length -= part;
                    self.copied_sent += part;
                }
                OutputChunk::Shared(slice) => slice.range.start += part as u32,
                OutputChunk::File(file) => {
                    file.position += part as u64;
                    file.bytes -= part;
                }
            }
            if piece.len() == 0 {
                self.chunks.pop_front();
            }
            bytes -= part;
        }
        if self.chunks.is_empty() {
            self.copied.clear();
            self.copied_sent = 0;
            self.copied.shrink_to(KEPT_BYTES);
        } else if self.copied_sent > KEPT_BYTES && self.copied_sent * 2 >= self.copied.len() {
            // A connection that always has more to send is never empty, so the sent bytes are
            // removed here too.
            self.copied.drain(..self.copied_sent);
            self.copied_sent = 0;
        }
    }

    /// Drops everything.
    pub(crate) fn clear(&mut self) {
        *self = OutputQueue::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::memory::LogBlockAllocator;
    use crate::disk::segment::ShardSegments;
    use ringmq_core::{Memory, SegmentFile};

    #[test]
    fn bytes_are_sent_in_order_however_the_writes_are_split() {
        let mut block = LogBlockAllocator.allocate(64 << 10);
        for (i, byte) in block.bytes_mut().iter_mut().enumerate() {
            *byte = (i / 7) as u8;
        }
        let block = Rc::new(block);
        for step in [1usize, 1000, 17_000, 1 << 20] {
            let mut output = OutputQueue::default();
            let mut expected = Vec::new();
            for range in [0..10u32, 100..20_000, 0..16_384, 5..6] {
                output.push(b"head");
                expected.extend_from_slice(b"head");
                let slice = BlockSlice { block: Rc::clone(&block), range };
                expected.extend_from_slice(slice.bytes());
                output.push_slice(&slice);
            }
            let mut got = Vec::new();
            while output.bytes() > 0 {
                let mut ranges = Vec::new();
                output.fill_io_slices(&mut ranges);
                let all = ranges.iter().map(|range| &range[..]).collect::<Vec<_>>().concat();
                assert_eq!(all.len(), output.bytes());
                let part = step.min(all.len());
                got.extend_from_slice(&all[..part]);
                output.advance(part);
            }
            assert_eq!(got, expected, "step {step}");
            assert!(output.chunks.is_empty() && output.copied.is_empty());
        }
    }

    #[test]
    fn a_file_range_keeps_its_order_among_other_output() {
        let segment = SegmentFile { base: 4096, bytes: 8192 };
        let segments = ShardSegments::new("unused".into(), &[segment], Vec::new(), 1);
        let segment = Rc::new(segments.containing(5000).unwrap());
        let mut output = OutputQueue::default();
        output.push(b"head");
        let file =
            FileRange { segment: Rc::clone(&segment), position: 5000, bytes: 100, shard_slot: 0 };
        output.push_file(file);
        output.push(b"later");
        assert_eq!(output.bytes(), 109);
        let mut ranges = Vec::new();
        assert!(
            output.fill_io_slices(&mut ranges) && ranges.len() == 1 && &ranges[0][..] == b"head"
        );
        drop(ranges);
        let next = |output: &OutputQueue, handed_off, max_bytes| {
            let found = output.next_file_range_and_head(handed_off, max_bytes);
            found.map(|(head, file)| (head.to_vec(), file.position, file.bytes))
        };
        assert_eq!(next(&output, 0, 70), Some((b"head".to_vec(), 5000, 70)));
        output.advance(4);
        assert_eq!(next(&output, 0, 1000), Some((Vec::new(), 5000, 100)));
        assert_eq!(next(&output, 70, 1000), Some((Vec::new(), 5070, 30)), "behind what is lent");
        assert_eq!(next(&output, 100, 1000), None);
        output.push_file(FileRange {
            segment: Rc::clone(&segment),
            position: 6000,
            bytes: 9,
            shard_slot: 0,
        });
        assert_eq!(next(&output, 100, 1000), Some((b"later".to_vec(), 6000, 9)));
        output.push(&[0; HEAD_BYTES_MAX + 1]);
        output.push_file(FileRange {
            segment: Rc::clone(&segment),
            position: 6009,
            bytes: 1,
            shard_slot: 0,
        });
        assert_eq!(next(&output, 114, 1000), None, "more than a head");
        assert!(output.fill_io_slices(&mut Vec::new()));
        output.advance(60);
        assert_eq!(next(&output, 0, 1000), Some((Vec::new(), 5060, 40)));
        output.advance(40);
        let mut ranges = Vec::new();
        assert!(
            output.fill_io_slices(&mut ranges) && ranges.len() == 1 && &ranges[0][..] == b"later"
        );
        drop(ranges);
        output.advance(output.bytes());
        assert_eq!((output.bytes(), Rc::strong_count(&segment)), (0, 1));
    }
}
