//! Uses the brokers' key index, so that a search by key need not read the messages without it.
//!
//! The index returns the newest messages of a period. This module finds a period next to the cursor
//! for which that response is complete. Outside of it, and if the index fails, queues are read.

use super::{ScanBudget, ScanDirection, TopicScan, from_unix_ms, memory_bytes};
use ringmq::{KeyQuery, Record, SeekTo};
use ringmq_units::epoch_ms;

/// Messages requested per index query: a few more than a page.
const RECORDS_PER_QUERY: usize = 64;
/// Enough bisections to narrow any period to one millisecond.
const QUERIES_MAX: usize = 48;

/// A period, and all of its messages that have the key.
pub(super) struct KeyIndexWindow {
    pub(super) from_ms: Option<u64>,
    pub(super) until_ms: Option<u64>,
    pub(super) records: Vec<Record>,
}

pub(super) async fn find_window<T>(scan: &TopicScan<'_, T>) -> Option<KeyIndexWindow> {
    let time = |bound: Option<SeekTo>| match bound {
        Some(SeekTo::Time(at)) => Some(epoch_ms(at)),
        _ => None,
    };
    let near_ms = scan.cursor.store_time_hint_ms();
    match scan.direction {
        ScanDirection::Newer => find_window_after(scan, near_ms.or(time(scan.from))).await,
        ScanDirection::Older => {
            let until_ms = near_ms.map(|ms| ms + 1).or(time(scan.until));
            let records = query_index(scan, None, until_ms).await?;
            // More messages may have the time of the oldest one.
            let from_ms =
                records.get(RECORDS_PER_QUERY - 1).map(|oldest| epoch_ms(oldest.stored_at()) + 1);
            Some(KeyIndexWindow { from_ms, until_ms, records })
        }
    }
}

/// Bisects the period that starts at `from_ms` until it has about a page of messages.
async fn find_window_after<T>(
    scan: &TopicScan<'_, T>,
    from_ms: Option<u64>,
) -> Option<KeyIndexWindow> {
    let mut budget = ScanBudget::new(scan.limits);
    let mut best = None;
    let mut until_ms = None;
    // The result is complete up to `complete_ms`, and has too many messages up to `full_ms`.
    let mut complete_ms = from_ms.unwrap_or(0);
    let mut full_ms = None;
    for _ in 0..QUERIES_MAX {
        let Some(records) = query_index(scan, from_ms, until_ms).await else { break };
        budget.spend(records.len(), records.iter().map(memory_bytes).sum());
        if records.len() >= RECORDS_PER_QUERY {
            full_ms = Some(epoch_ms(records[0].stored_at()) + 1);
        } else {
            let is_enough = records.len() >= scan.page_size;
            best = Some(KeyIndexWindow { from_ms, until_ms, records });
            match until_ms {
                Some(ms) if !is_enough => complete_ms = ms,
                _ => break,
            }
        }
        let half = full_ms.unwrap_or(0).saturating_sub(complete_ms) / 2;
        if half == 0 || budget.is_spent() {
            break;
        }
        until_ms = Some(complete_ms + half);
    }
    best
}

/// The newest messages of a period, the newest first. `None`: there is no key, or some may be missing.
async fn query_index<T>(
    scan: &TopicScan<'_, T>,
    from_ms: Option<u64>,
    until_ms: Option<u64>,
) -> Option<Vec<Record>> {
    let mut query = KeyQuery::new(scan.filter.key()?).most(RECORDS_PER_QUERY);
    if let Some(ms) = from_ms {
        query = query.from(from_unix_ms(ms));
    }
    if let Some(ms) = until_ms {
        query = query.until(from_unix_ms(ms));
    }
    let found = scan.admin.find_messages(&scan.queues.first()?.topic, query).await.ok()?;
    (found.unreadable == 0).then_some(found.records)
}
