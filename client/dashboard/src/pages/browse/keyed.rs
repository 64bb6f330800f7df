//! Uses the brokers' key index, so that a search by key need not read the messages without it.
//!
//! The index returns the newest messages of a period. This module finds a period next to the cursor
//! for which that response is complete. Outside of it, and if the index fails, queues are read.

use super::{Budget, Direction, Scan, bytes_of, time_of, unix_ms};
use ringmq::{KeyQuery, Record, SeekTo};

/// Messages that one query asks for: a few more than a page.
const RECORDS: usize = 64;
/// Enough halvings to get from all time to one millisecond.
const QUERIES_MAX: usize = 48;

/// A period, and all of its messages that have the key.
pub(super) struct Window {
    pub(super) from_ms: Option<u64>,
    pub(super) until_ms: Option<u64>,
    pub(super) records: Vec<Record>,
}

pub(super) async fn window<T>(scan: &Scan<'_, T>) -> Option<Window> {
    let time = |bound: Option<SeekTo>| match bound {
        Some(SeekTo::Time(at)) => Some(unix_ms(at)),
        _ => None,
    };
    let near_ms = scan.cursor.near_ms();
    match scan.direction {
        Direction::Newer => after(scan, near_ms.or(time(scan.from))).await,
        Direction::Older => {
            let until_ms = near_ms.map(|ms| ms + 1).or(time(scan.until));
            let records = query(scan, None, until_ms).await?;
            // More messages may have the time of the oldest one.
            let from_ms = records.get(RECORDS - 1).map(|oldest| unix_ms(oldest.stored_at()) + 1);
            Some(Window { from_ms, until_ms, records })
        }
    }
}

/// Halves the period from this time on until it has about a page of messages.
async fn after<T>(scan: &Scan<'_, T>, from_ms: Option<u64>) -> Option<Window> {
    let mut budget = Budget::new(scan.limits);
    let (mut best, mut until_ms) = (None, None);
    // The period is complete up to the one, and has too many messages up to the other.
    let (mut complete_ms, mut full_ms) = (from_ms.unwrap_or(0), None);
    for _ in 0..QUERIES_MAX {
        let Some(records) = query(scan, from_ms, until_ms).await else { break };
        budget.spend(records.len(), records.iter().map(bytes_of).sum());
        if records.len() >= RECORDS {
            full_ms = Some(unix_ms(records[0].stored_at()) + 1);
        } else {
            let is_enough = records.len() >= scan.most;
            best = Some(Window { from_ms, until_ms, records });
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
async fn query<T>(
    scan: &Scan<'_, T>,
    from_ms: Option<u64>,
    until_ms: Option<u64>,
) -> Option<Vec<Record>> {
    let mut query = KeyQuery::new(scan.selection.key()?).most(RECORDS);
    if let Some(ms) = from_ms {
        query = query.from(time_of(ms));
    }
    if let Some(ms) = until_ms {
        query = query.until(time_of(ms));
    }
    let found = scan.admin.find_messages(&scan.queues.first()?.topic, query).await.ok()?;
    (found.unreadable == 0).then_some(found.records)
}
