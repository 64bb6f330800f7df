//! How far the copies of a topic are.

use std::sync::atomic::{AtomicU64, Ordering};

/// How far the copies of one topic are.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// Which topic.
    pub topic: String,
    /// Messages that this run copied.
    pub copied: u64,
    /// Messages that are still to be copied.
    pub behind: u64,
    /// Messages that were deleted there before they could be copied, or left out as invalid.
    pub missed: u64,
}

/// The same while it changes.
#[derive(Debug)]
pub(super) struct Counts {
    topic: String,
    copied: AtomicU64,
    missed: AtomicU64,
    behind: Vec<AtomicU64>,
}

impl Counts {
    pub(super) fn new(topic: &str, queues: usize) -> Counts {
        let behind = (0..queues).map(|_| AtomicU64::new(0)).collect();
        let (copied, missed) = Default::default();
        Counts { topic: topic.to_owned(), copied, missed, behind }
    }

    pub(super) fn copied(&self, messages: usize) {
        self.copied.fetch_add(messages as u64, Ordering::Relaxed);
    }

    pub(super) fn missed(&self, messages: u64) {
        self.missed.fetch_add(messages, Ordering::Relaxed);
    }

    /// `queue`: its place in the route.
    pub(super) fn is_behind(&self, queue: usize, messages: u64) {
        self.behind[queue].store(messages, Ordering::Relaxed);
    }

    pub(super) fn now(&self) -> Progress {
        Progress {
            topic: self.topic.clone(),
            copied: self.copied.load(Ordering::Relaxed),
            missed: self.missed.load(Ordering::Relaxed),
            behind: self.behind.iter().map(|behind| behind.load(Ordering::Relaxed)).sum(),
        }
    }
}
