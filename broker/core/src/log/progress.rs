//! The progress positions of a log.
//!
//! Invariant: watermark <= flushed <= written <= staged <= next, and each only rises.

use crate::position::LogPosition;

/// Up to where a log is appended, written, durable and readable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogProgress {
    next: LogPosition,
    staged: LogPosition,
    written: LogPosition,
    flushed: LogPosition,
    watermark: LogPosition,
}

impl LogProgress {
    /// The progress of a log that is durable up to `end`.
    pub(crate) fn new(end: LogPosition) -> LogProgress {
        LogProgress { next: end, staged: end, written: end, flushed: end, watermark: end }
    }

    /// Where the next unit begins.
    pub(crate) fn next(&self) -> LogPosition {
        self.next
    }

    /// End of what survives `kill -9`: the device or the staging ring has it.
    pub(crate) fn staged(&self) -> LogPosition {
        self.staged
    }

    /// End of what the device has written.
    pub(crate) fn written(&self) -> LogPosition {
        self.written
    }

    /// End of what is durable here.
    pub(crate) fn flushed(&self) -> LogPosition {
        self.flushed
    }

    /// End of what is durable on all replicas and may be read. With a single replica, this is what
    /// is durable here.
    pub(crate) fn watermark(&self) -> LogPosition {
        self.watermark
    }

    /// The next unit begins at `to`, because one was closed or the rest of a segment is skipped.
    pub(super) fn advance_next(&mut self, to: LogPosition) {
        assert!(to >= self.next, "the log grows: {to} after {}", self.next);
        self.next = to;
    }

    pub(super) fn advance_written(&mut self, to: LogPosition) {
        let LogProgress { next, written, .. } = *self;
        assert!((written..=next).contains(&to), "written moves from {written} up to {next}: {to}");
        self.written = to;
        self.advance_staged(to);
    }

    /// Ignores a lower position, because the device and the staging ring may overtake each other.
    pub(super) fn advance_staged(&mut self, to: LogPosition) {
        assert!(to <= self.next, "staged moves up to {}: {to}", self.next);
        self.staged = self.staged.max(to);
    }

    pub(super) fn advance_flushed(&mut self, to: LogPosition) {
        let LogProgress { written, flushed, .. } = *self;
        assert!(
            (flushed..=written).contains(&to),
            "flushed moves from {flushed} up to {written}: {to}"
        );
        self.flushed = to;
    }

    pub(super) fn advance_watermark(&mut self, to: LogPosition) {
        let LogProgress { flushed, watermark, .. } = *self;
        assert!(
            (watermark..=flushed).contains(&to),
            "the watermark moves from {watermark} up to {flushed}: {to}"
        );
        self.watermark = to;
    }
}
