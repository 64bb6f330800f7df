//! The position between two pages of messages, and its encoding in URLs.
//!
//! Its text is `BEGUN.NEAR`, then `*BROKER*QUEUE.OFFSET.OFFSET…` for each run of consecutive queues
//! from `QUEUE` on. Numbers are hexadecimal.

use super::from_unix_ms;
use crate::text;
use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use ringmq::Queue;
use ringmq_units::epoch_ms;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

/// An offset for each queue that has been read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PageCursor {
    /// When the first page was shown. Times such as `-10m` count from then on all pages.
    search_started_ms: u64,
    /// Store time of a message next to the cursor. It only guides the key index.
    store_time_hint_ms: Option<u64>,
    /// For each broker and queue, the offset of the first message after the cursor.
    offsets: BTreeMap<Arc<str>, BTreeMap<u32, u64>>,
    /// No page was shown yet.
    is_first_page: bool,
}

impl PageCursor {
    /// The cursor of a new search.
    pub(crate) fn new() -> PageCursor {
        let started_ms = epoch_ms(SystemTime::now());
        PageCursor {
            search_started_ms: started_ms,
            store_time_hint_ms: None,
            offsets: BTreeMap::new(),
            is_first_page: true,
        }
    }

    pub(crate) fn parse(text: &str) -> Option<PageCursor> {
        let time = |text: &str| {
            let ms = i64::from_str_radix(text, 16).ok()?;
            Timestamp::from_millisecond(ms).ok().and(u64::try_from(ms).ok())
        };
        let mut parts = text.split('*');
        let (started, near) = parts.next()?.split_once('.')?;
        let near_ms = if near.is_empty() { None } else { Some(time(near)?) };
        let mut offsets: BTreeMap<Arc<str>, BTreeMap<u32, u64>> = BTreeMap::new();
        while let Some(broker) = parts.next() {
            let mut numbers = parts.next()?.split('.');
            let first = u32::from_str_radix(numbers.next()?, 16).ok()?;
            let broker = percent_decode_str(broker).decode_utf8().ok()?;
            let queues = offsets.entry(Arc::from(&*broker)).or_default();
            for (at, offset) in numbers.enumerate() {
                let id = first.checked_add(u32::try_from(at).ok()?)?;
                queues.insert(id, u64::from_str_radix(offset, 16).ok()?);
            }
        }
        Some(PageCursor {
            search_started_ms: time(started)?,
            store_time_hint_ms: near_ms,
            offsets,
            is_first_page: false,
        })
    }

    pub(crate) fn is_first_page(&self) -> bool {
        self.is_first_page
    }

    pub(crate) fn search_started_at(&self) -> SystemTime {
        from_unix_ms(self.search_started_ms)
    }

    pub(super) fn store_time_hint_ms(&self) -> Option<u64> {
        self.store_time_hint_ms
    }

    pub(super) fn offset(&self, queue: &Queue) -> Option<u64> {
        self.offsets.get(&queue.broker)?.get(&queue.id).copied()
    }

    /// A cursor for the next page, with the same offsets so far.
    pub(super) fn for_next_page(&self, ms: Option<u64>) -> PageCursor {
        PageCursor {
            store_time_hint_ms: ms.or(self.store_time_hint_ms),
            is_first_page: false,
            ..self.clone()
        }
    }

    pub(super) fn set_offset(&mut self, queue: &Queue, offset: u64) {
        self.offsets.entry(Arc::clone(&queue.broker)).or_default().insert(queue.id, offset);
    }
}

impl fmt::Display for PageCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.", self.search_started_ms)?;
        if let Some(ms) = self.store_time_hint_ms {
            write!(f, "{ms:x}")?;
        }
        for (broker, offsets) in &self.offsets {
            let mut next = None;
            for (id, offset) in offsets {
                // Each run of consecutive queues names its broker.
                if next != Some(*id) {
                    write!(f, "*{}*{id:x}", text::url_encode(broker))?;
                }
                write!(f, ".{offset:x}")?;
                next = id.checked_add(1);
            }
        }
        Ok(())
    }
}
