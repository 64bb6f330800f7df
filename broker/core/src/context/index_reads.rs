//! Reads index pages for fetches and pops.

use crate::context::ShardContext;
use crate::index::PAGE_BYTES;
use crate::interface::{DiskError, LogBlock, Outbox};
use crate::queue::ConsumerWaiter;
use crate::queue::locate::IndexPageRange;
use crate::reads::{DiskReadOwner, PendingIndexRead};
use std::rc::Rc;

/// Pages are read ahead only while fewer reads of indexes than this are in flight.
const PAGES_AHEAD_MAX: usize = 8;

/// The outcome of a read of index pages.
pub(crate) struct IndexPageReadOutcome {
    /// Base of the segment that the index belongs to.
    pub(crate) segment_base: u64,
    pub(crate) waiters: Vec<ConsumerWaiter>,
    /// The pages are unreadable or corrupt. Otherwise they are in the cache, or must be read again.
    pub(crate) has_failed: bool,
}

/// Prefetches index pages, unless too many reads are in flight.
pub(crate) fn prefetch_pages(cx: &mut ShardContext, pages: IndexPageRange, out: &mut Outbox) {
    if cx.reads.read_ids_by_pages.len() < PAGES_AHEAD_MAX {
        read_pages(cx, None, pages, out);
    }
}

/// Reads index pages for `waiter`, or as a prefetch if there is none.
pub(crate) fn read_pages(
    cx: &mut ShardContext,
    waiter: Option<ConsumerWaiter>,
    pages: IndexPageRange,
    out: &mut Outbox,
) {
    if let Some(read) = covering_read(cx, &pages) {
        read.waiters.extend(waiter);
        return;
    }
    cx.metrics.index_reads += u64::from(pages.count);
    let read = cx.reads.next_id();
    let waiters = waiter.into_iter().collect();
    let changes = cx.indexes.generation();
    cx.reads
        .index_reads_by_id
        .insert(read.number, PendingIndexRead { pages, waiters, index_generation: changes });
    cx.reads.read_ids_by_pages.insert(pages, read.number);
    let at = u64::from(pages.first_page) * PAGE_BYTES as u64;
    let bytes = pages.count * PAGE_BYTES as u32;
    cx.read_index_at(read, pages.segment_base, at, bytes, out);
}

/// Lets a fetch or a pop wait for a read of these pages, if one is in flight.
pub(crate) fn join_page_read(
    cx: &mut ShardContext,
    waiter: ConsumerWaiter,
    pages: &IndexPageRange,
) -> bool {
    let read = covering_read(cx, pages);
    read.map(|read| read.waiters.push(waiter)).is_some()
}

/// The last read in flight that begins no later than these pages, if it covers the first of them.
fn covering_read<'a>(
    cx: &'a mut ShardContext,
    pages: &IndexPageRange,
) -> Option<&'a mut PendingIndexRead> {
    let up_to = IndexPageRange { count: u32::MAX, ..*pages };
    let (last, read) = cx.reads.read_ids_by_pages.range(..=up_to).next_back()?;
    let has_first =
        last.segment_base == pages.segment_base && pages.first_page < last.first_page + last.count;
    if has_first { cx.reads.index_reads_by_id.get_mut(read) } else { None }
}

/// Completes a read and caches its pages. `None`: it was not a read of index pages.
pub(crate) fn complete_page_read(
    cx: &mut ShardContext,
    read: u64,
    result: &Result<Rc<LogBlock>, DiskError>,
) -> Option<IndexPageReadOutcome> {
    let PendingIndexRead { pages, waiters, index_generation: changes } =
        cx.reads.index_reads_by_id.remove(&read)?;
    if cx.reads.read_ids_by_pages.get(&pages) == Some(&read) {
        cx.reads.read_ids_by_pages.remove(&pages);
    }
    let IndexPageRange { segment_base: base, first_page: first, .. } = pages;
    // The index was replaced during the read: its waiters must read the new one.
    if changes != cx.indexes.generation() {
        return Some(IndexPageReadOutcome { segment_base: base, waiters, has_failed: false });
    }
    let mut is_cached = false;
    if let Ok(block) = result {
        is_cached = true;
        // The first page is the one that is needed. It is inserted last, so that it is still in the
        // cache when the waiter continues.
        for (n, bytes) in block.bytes().as_chunks::<PAGE_BYTES>().0.iter().enumerate().rev() {
            is_cached &= cx.index_pages.insert(base, first + n as u32, bytes).is_some();
        }
    }
    if !is_cached {
        cx.note_bad_index_read(DiskReadOwner::Consumers, base, result.is_err());
    }
    Some(IndexPageReadOutcome { segment_base: base, waiters, has_failed: !is_cached })
}
