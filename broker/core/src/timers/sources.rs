//! The pending timers of each segment, from memory or from its index, and the next of them all.
//!
//! Invariants:
//! - [`Sources::pull`] returns timers in the order of their keys, except for those that are set
//!   meanwhile;
//! - while the next timer of a segment is not known, later timers of the other segments wait;
//! - of a segment with an index, one or two pages are in memory (promise: bounded).

use crate::index::Pages;
use crate::state::timer_key::Key;
use crate::timers::run::{Next, Run};
use std::collections::{BTreeMap, BTreeSet};

/// Rows in memory that are dropped in one step.
const ROWS_A_STEP: usize = 1000;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    segments: BTreeMap<u64, Source>,
    /// For each source that has timers left: its next key or, if that is not known, one before it.
    heads: BTreeSet<(Key, u64)>,
    /// Segments whose index may have to be read.
    hungry: BTreeSet<u64>,
    /// Rows that an index has replaced.
    stale: Vec<BTreeMap<Key, u32>>,
}

/// The pending timers of one segment.
#[derive(Debug, Default)]
struct Source {
    /// All of them. `None`: the index has them.
    memory: Option<BTreeMap<Key, u32>>,
    run: Option<Run>,
    head: Option<Key>,
    /// End of the last record in the log that ended one of them.
    ended_at: u64,
}

/// The next timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Head {
    /// This one.
    Is(Key),
    /// Not known before a page is read, but it comes after this.
    After(Key),
}

impl Head {
    /// No timer that is left comes before this.
    pub(crate) fn key(self) -> Key {
        match self {
            Head::Is(key) | Head::After(key) => key,
        }
    }
}

/// A timer that was handed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pulled {
    pub(crate) key: Key,
    pub(crate) bytes: u32,
    /// Its segment.
    pub(crate) base: u64,
}

impl Source {
    fn next(&self) -> Next {
        if let Some(memory) = &self.memory {
            return memory
                .first_key_value()
                .map_or(Next::End, |(key, bytes)| Next::Is(*key, *bytes));
        }
        self.run.as_ref().map_or(Next::End, Run::next)
    }

    fn left(&self) -> usize {
        match (&self.memory, &self.run) {
            (Some(memory), _) => memory.len(),
            (None, Some(run)) => run.left() as usize,
            (None, None) => 0,
        }
    }
}

impl Sources {
    /// A timer of a segment without an index.
    pub(crate) fn insert(&mut self, base: u64, key: Key, bytes: u32) {
        let source = self.segments.entry(base).or_default();
        source.memory.get_or_insert_default().insert(key, bytes);
        if source.head.is_none_or(|head| key < head) {
            self.refresh(base);
        }
    }

    /// The index of a segment is there; everything up to `over` is over. Rows in memory stay in use
    /// until the place in the index is found.
    pub(crate) fn index(&mut self, base: u64, pages: Pages, over: Key) {
        let has_more = pages.timer_rows > 0 && pages.newest_due_ms >= over.due_ms;
        let source = self.segments.entry(base).or_default();
        source.run = has_more.then(|| Run::new(base, pages, over));
        if !has_more {
            self.stale.extend(source.memory.take());
        }
        self.hungry.insert(base);
        self.refresh(base);
    }

    /// The index of a segment must not be read until there is a new one.
    pub(super) fn lose(&mut self, base: u64) {
        if let Some(run) = self.segments.get_mut(&base).and_then(|source| source.run.as_mut()) {
            run.lose();
            self.refresh(base);
        }
    }

    /// A segment was deleted.
    pub(crate) fn forget(&mut self, base: u64) {
        if let Some(source) = self.segments.remove(&base) {
            self.heads.retain(|(_, of)| *of != base);
            self.stale.extend(source.memory);
        }
        self.hungry.remove(&base);
    }

    /// The next timer of all.
    pub(crate) fn head(&self) -> Option<Head> {
        let (key, base) = self.heads.first()?;
        Some(self.head_of(*key, *base))
    }

    /// The next timer of one segment.
    pub(super) fn head_in(&self, base: u64) -> Option<Head> {
        let key = self.segments.get(&base)?.head?;
        Some(self.head_of(key, base))
    }

    fn head_of(&self, key: Key, base: u64) -> Head {
        match self.segments[&base].next() {
            Next::Is(key, _) => Head::Is(key),
            Next::After(_) | Next::End => Head::After(key),
        }
    }

    /// Hands out the next timer of all, if it is known. Timers that were handed out from memory may
    /// be returned again when the index takes over.
    pub(super) fn pull(&mut self) -> Option<Pulled> {
        let (_, base) = *self.heads.first()?;
        self.pull_from(base)
    }

    /// Hands out the next timer of one segment, if it is known.
    pub(super) fn pull_from(&mut self, base: u64) -> Option<Pulled> {
        let source = self.segments.get_mut(&base)?;
        let Next::Is(key, bytes) = source.next() else { return None };
        match (&mut source.memory, &mut source.run) {
            (Some(memory), _) => drop(memory.pop_first()),
            (None, Some(run)) => {
                run.pass(key);
                self.hungry.insert(base);
            }
            (None, None) => return None,
        }
        self.refresh(base);
        Some(Pulled { key, bytes, base })
    }

    /// The pages to be read now, with their segments.
    pub(crate) fn ask(&mut self) -> Vec<(u64, u32)> {
        let mut wanted = Vec::new();
        for base in std::mem::take(&mut self.hungry) {
            let Some(source) = self.segments.get_mut(&base) else { continue };
            let Some(run) = source.run.as_mut() else { continue };
            wanted.extend(run.ask().map(|page| (base, page)));
            // From here on the index is used instead of memory.
            if matches!(run.next(), Next::Is(..) | Next::End) {
                self.stale.extend(source.memory.take());
            }
            self.refresh(base);
        }
        wanted
    }

    /// A page was read, or could not be. Returns whether it is good.
    pub(super) fn take_page(&mut self, base: u64, page: u32, bytes: Option<&[u8]>) -> bool {
        let source = self.segments.get_mut(&base);
        let Some(run) = source.and_then(|source| source.run.as_mut()) else { return true };
        let is_good = run.take(page, bytes);
        self.hungry.insert(base);
        self.refresh(base);
        is_good
    }

    /// A page was read of an index that may have been replaced since: it is asked for again.
    /// Returns true.
    pub(crate) fn take_old(&mut self, base: u64, page: u32) -> bool {
        let source = self.segments.get_mut(&base);
        if let Some(run) = source.and_then(|source| source.run.as_mut()) {
            run.take_old(page);
            self.hungry.insert(base);
        }
        true
    }

    /// A timer of a segment is over. The record that says so ends at `end`.
    pub(crate) fn ended(&mut self, base: u64, end: u64) {
        let source = self.segments.entry(base).or_default();
        source.ended_at = source.ended_at.max(end);
    }

    /// Whether a segment has no timers left here, and that is durable once everything below
    /// `flushed` is.
    pub(super) fn is_clear(&self, base: u64, flushed: u64) -> bool {
        let source = self.segments.get(&base);
        source.is_none_or(|source| source.head.is_none() && source.ended_at <= flushed)
    }

    /// How many timers a segment has left. The number is too high until the place in its index is
    /// found.
    pub(super) fn left_in(&self, base: u64) -> usize {
        self.segments.get(&base).map_or(0, Source::left)
    }

    /// How many timers all segments have left.
    pub(crate) fn left(&self) -> usize {
        self.segments.values().map(Source::left).sum()
    }

    /// Whether there are rows to drop.
    pub(super) fn has_stale(&self) -> bool {
        !self.stale.is_empty()
    }

    /// Whether a page may have to be read.
    pub(super) fn is_hungry(&self) -> bool {
        !self.hungry.is_empty()
    }

    /// Drops some of the rows that an index has replaced.
    pub(super) fn drop_stale(&mut self) {
        let Some(rows) = self.stale.last_mut() else { return };
        for _ in 0..ROWS_A_STEP {
            if rows.pop_first().is_none() {
                self.stale.pop();
                return;
            }
        }
    }

    /// Another reader of the timers after a key, of which at most `most` are needed. `over` returns
    /// up to where those of a segment are over. `beside` are timers that were already handed out,
    /// or that are pending below the mark.
    pub(super) fn view(
        &self,
        after: Key,
        most: usize,
        over: impl Fn(u64) -> Key,
        beside: impl Iterator<Item = (Key, u32)>,
    ) -> Sources {
        use std::ops::Bound::{Excluded, Unbounded};
        let mut view = Sources::default();
        for (base, source) in &self.segments {
            let copy = view.segments.entry(*base).or_default();
            if let Some(memory) = &source.memory {
                let rows = memory.range((Excluded(after), Unbounded)).take(most);
                copy.memory = Some(rows.map(|(key, bytes)| (*key, *bytes)).collect());
            } else if let Some(run) = &source.run {
                copy.run = Some(run.view(after.max(over(*base))));
                view.hungry.insert(*base);
            }
            view.refresh(*base);
        }
        // No segment begins at this position.
        let base = u64::MAX;
        let copy = view.segments.entry(base).or_default();
        copy.memory = Some(beside.filter(|(key, _)| *key > after).collect());
        view.refresh(base);
        view
    }

    /// Whether an index that has to be read is being rebuilt.
    pub(crate) fn is_lost(&self) -> bool {
        let first = self.heads.first().and_then(|(_, base)| self.segments.get(base));
        first.is_some_and(|source| {
            source.memory.is_none() && source.run.as_ref().is_some_and(Run::is_lost)
        })
    }

    /// Updates the head of a source.
    fn refresh(&mut self, base: u64) {
        let Some(source) = self.segments.get_mut(&base) else { return };
        let head = match source.next() {
            Next::Is(key, _) | Next::After(key) => Some(key),
            Next::End => None,
        };
        if head == source.head {
            return;
        }
        if let Some(before) = std::mem::replace(&mut source.head, head) {
            self.heads.remove(&(before, base));
        }
        self.heads.extend(head.map(|key| (key, base)));
    }
}
