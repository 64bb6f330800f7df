//! A segment of a log, and a staging ring.
#![no_main]

use ringmq_core::offline::{LogWalker, VerifyLevel};
use ringmq_core::{RecoveredRingUnits, SegmentFile, StagingRingLayout};
use std::ops::ControlFlow;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    // Segments are made of whole pages.
    let mut segment = bytes.to_vec();
    segment.resize(bytes.len().next_multiple_of(4096).max(4096), 0);
    let file = SegmentFile { base: 0, bytes: segment.len() as u64 };
    let mut read = |position: u64, out: &mut [u8]| {
        let at = position as usize;
        let found = segment.get(at..at + out.len());
        found.is_some_and(|found| {
            out.copy_from_slice(found);
            true
        })
    };
    let mut walk = LogWalker::new(None, VerifyLevel::Everything);
    let _ = walk.walk_segment(file, &mut read, &mut |_| ControlFlow::Continue(()));

    let _ = RecoveredRingUnits::read(bytes, None);
    let mut ring = StagingRingLayout { log_id: 1, secret_key: 0, bytes: file.bytes }.header();
    ring.resize(4096, 0);
    ring.extend_from_slice(&segment);
    let mut staged = RecoveredRingUnits::read(&ring, None).expect("the header is whole");
    let _ = staged.retain_units_continuing_log(&[file], |_, position, out| {
        read(position, out).then_some(()).ok_or(())
    });
    staged.overlay_on_log_bytes(0, &mut segment);
});
