//! How far a log has come.
//!
//! Invariant: watermark <= flushed <= written <= staged <= next, and each only rises.

use crate::position::LogPosition;

/// Up to where a log is appended, written, durable and readable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ends {
    next: LogPosition,
    staged: LogPosition,
    written: LogPosition,
    flushed: LogPosition,
    watermark: LogPosition,
}

impl Ends {
    /// For a log that is durable up to `end`.
    pub(crate) fn new(end: LogPosition) -> Ends {
        Ends { next: end, staged: end, written: end, flushed: end, watermark: end }
    }

    /// Where the next unit begins.
    pub(crate) fn next(&self) -> LogPosition {
        self.next
    }

    /// End of what survives `kill -9`: the device or the staging ring has it.
    pub(crate) fn staged(&self) -> LogPosition {
        self.staged
    }

    /// End of what the device has taken.
    pub(crate) fn written(&self) -> LogPosition {
        self.written
    }

    /// End of what is durable here.
    pub(crate) fn flushed(&self) -> LogPosition {
        self.flushed
    }

    /// End of what is durable on all replicas and may be read. With one copy of the log, this is
    /// what is durable here.
    pub(crate) fn watermark(&self) -> LogPosition {
        self.watermark
    }

    /// The next unit begins at `to`, because one was closed or the rest of a segment is skipped.
    pub(super) fn move_next(&mut self, to: LogPosition) {
        assert!(to >= self.next, "the log grows: {to} after {}", self.next);
        self.next = to;
    }

    pub(super) fn move_written(&mut self, to: LogPosition) {
        let Ends { next, written, .. } = *self;
        assert!((written..=next).contains(&to), "written moves from {written} up to {next}: {to}");
        self.written = to;
        self.move_staged(to);
    }

    /// The device and the ring may overtake each other.
    pub(super) fn move_staged(&mut self, to: LogPosition) {
        assert!(to <= self.next, "staged moves up to {}: {to}", self.next);
        self.staged = self.staged.max(to);
    }

    pub(super) fn move_flushed(&mut self, to: LogPosition) {
        let Ends { written, flushed, .. } = *self;
        assert!(
            (flushed..=written).contains(&to),
            "flushed moves from {flushed} up to {written}: {to}"
        );
        self.flushed = to;
    }

    pub(super) fn move_watermark(&mut self, to: LogPosition) {
        let Ends { flushed, watermark, .. } = *self;
        assert!(
            (watermark..=flushed).contains(&to),
            "the watermark moves from {watermark} up to {flushed}: {to}"
        );
        self.watermark = to;
    }
}
