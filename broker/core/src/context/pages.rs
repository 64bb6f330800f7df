//! Reads index pages for fetches and pops.

use crate::context::Context;
use crate::index::PAGE_BYTES;
use crate::queue::Waiter;
use crate::queue::locate::PageName;
use crate::reads::PagesRead;
use crate::seam::{Block, DiskError, Memory, Outbox};
use std::rc::Rc;

/// Pages are read ahead only while fewer reads of indexes than this are under way.
const PAGES_AHEAD_MAX: usize = 8;

/// The outcome of a read of pages.
pub(crate) struct PagesEnded {
    /// Base of their segment.
    pub(crate) base: u64,
    pub(crate) waiters: Vec<Waiter>,
    /// They cannot be read. Otherwise they are in the cache, or must be read again.
    pub(crate) is_bad: bool,
}

/// Reads pages ahead, unless enough other reads are under way.
pub(crate) fn prepare_pages<M: Memory>(
    cx: &mut Context<M>,
    pages: PageName,
    out: &mut Outbox<M::Block>,
) {
    if cx.reads.pages_under_way.len() < PAGES_AHEAD_MAX {
        read_pages(cx, None, pages, out);
    }
}

/// Reads pages for `waiter`, or ahead if there is none.
pub(crate) fn read_pages<M: Memory>(
    cx: &mut Context<M>,
    waiter: Option<Waiter>,
    pages: PageName,
    out: &mut Outbox<M::Block>,
) {
    if let Some(read) = read_with(cx, &pages) {
        read.waiters.extend(waiter);
        return;
    }
    cx.figures.index_reads += u64::from(pages.count);
    let read = cx.reads.next_id();
    let (waiters, changes) = (waiter.into_iter().collect(), cx.indexes.changes());
    cx.reads.pages.insert(read.number, PagesRead { pages, waiters, changes });
    cx.reads.pages_under_way.insert(pages, read.number);
    let at = u64::from(pages.page) * PAGE_BYTES as u64;
    let bytes = pages.count * PAGE_BYTES as u32;
    cx.read_index_at(read, pages.base, (at, bytes), out);
}

/// Lets a fetch or a pop wait for a read of these pages, if one is under way.
pub(crate) fn join<M: Memory>(cx: &mut Context<M>, waiter: Waiter, pages: &PageName) -> bool {
    let read = read_with(cx, pages);
    read.map(|read| read.waiters.push(waiter)).is_some()
}

/// The last read under way that begins no later than these pages, if it covers the first of them.
fn read_with<'a, M: Memory>(cx: &'a mut Context<M>, pages: &PageName) -> Option<&'a mut PagesRead> {
    let up_to = PageName { count: u32::MAX, ..*pages };
    let (last, read) = cx.reads.pages_under_way.range(..=up_to).next_back()?;
    let has_first = last.base == pages.base && pages.page < last.page + last.count;
    if has_first { cx.reads.pages.get_mut(read) } else { None }
}

/// Ends a read. `None`: it was not a read of pages.
pub(crate) fn ended<M: Memory>(
    cx: &mut Context<M>,
    read: u64,
    result: &Result<Rc<M::Block>, DiskError>,
) -> Option<PagesEnded> {
    let PagesRead { pages, waiters, changes } = cx.reads.pages.remove(&read)?;
    if cx.reads.pages_under_way.get(&pages) == Some(&read) {
        cx.reads.pages_under_way.remove(&pages);
    }
    let PageName { base, page: first, .. } = pages;
    // The index was replaced during the read: its waiters must read the new one.
    if changes != cx.indexes.changes() {
        return Some(PagesEnded { base, waiters, is_bad: false });
    }
    let mut is_there = false;
    if let Ok(block) = result {
        is_there = true;
        // The first page is the one that is needed. It is inserted last, so that it is still in the
        // cache when the waiter continues.
        for (n, bytes) in block.bytes().chunks_exact(PAGE_BYTES).enumerate().rev() {
            is_there &= cx.index_pages.insert(base, first + n as u32, bytes).is_some();
        }
    }
    if !is_there {
        cx.mend(base);
    }
    Some(PagesEnded { base, waiters, is_bad: !is_there })
}
