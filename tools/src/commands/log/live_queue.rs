//! Finds what the queues of a running cluster have of the saved ones that are appended to them.
//!
//! A queue that has lost the end of its log has jumped from there, so its jump says where it diverges
//! from a directory that has that end. Delayed messages have no offsets, and are known by their IDs.
//!
//! Invariant: a message counts as live only if the queue has just served it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

use ringmq::gateway::TopicRestore;
use ringmq::{Admin, ErrorKind, MessageType, Queue, QueueStats, Record};
use ringmq_core::moves::{LiveQueue, SavedQueue};

/// Messages of one pull.
const PULL_MESSAGES: usize = 1_000;

/// Sets [`SavedQueue::live`] of the saved queues, which are in the order of those of `restore`. Each
/// begins where that one does, if the live queue has the messages before.
pub(super) async fn read_live_queues(
    admin: &Admin,
    restore: &TopicRestore,
    saved: Vec<&mut SavedQueue>,
) -> ringmq::Result<()> {
    let all_stats = admin.topic_stats(&restore.topic).await?;
    let described = admin.describe_topic(&restore.topic).await?;
    let takes_timers = saved.iter().any(|it| it.may_have_timers())
        || described
            .iter()
            .any(|it| matches!(it.message_type, MessageType::Delay | MessageType::Unspecified));
    // They are listed first, so one that falls due meanwhile is found among the delivered ones.
    let mut pending: BTreeMap<Queue, LiveQueue> = BTreeMap::new();
    if takes_timers {
        for message in admin.pending_messages(Some(&restore.topic), usize::MAX).await?.messages {
            let handle = message.handle;
            let timer = (handle.message_id().0, unix_ms(handle.deliver_at()));
            pending.entry(handle.queue().clone()).or_default().timers.insert(timer);
        }
    }
    for (saved, queue) in saved.into_iter().zip(&restore.queues) {
        let mut live = pending.get(&queue.target).cloned().unwrap_or_default();
        if let Ok(at) = all_stats.binary_search_by(|it| it.queue.cmp(&queue.target)) {
            let stats = &all_stats[at];
            let moved = saved.offsets.start..queue.restored.offsets.start;
            if serves_all(admin, stats, saved, moved).await? {
                saved.offsets.start = queue.restored.offsets.start;
            }
            let lost_from = start_of_loss(stats, saved);
            live.intact_from = stats.min_offset.max(saved.offsets.start);
            let before = stats.jumps.parts(live.intact_from..lost_from.unwrap_or(0)).next_back();
            if let Some(before) = before
                && serves_all(admin, stats, saved, live.intact_from..before.end).await?
            {
                let (records, _) = pull(admin, stats, before.end - 1, 1).await?;
                live.last_before_loss = records
                    .first()
                    .map(|it| (it.offset(), it.message_id().0, unix_ms(it.stored_at())))
                    .filter(|it| it.0 < before.end);
            }
            if saved.may_have_timers() || takes_timers && lost_from.is_some() {
                add_delivered_timers(admin, stats, lost_from.unwrap_or(0), &mut live).await?;
            }
        }
        saved.live = live;
    }
    Ok(())
}

/// The first offset that the live queue has lost, and that the saved one may have.
fn start_of_loss(live: &QueueStats, saved: &SavedQueue) -> Option<u64> {
    let jump = live.jumps.iter().find(|jump| saved.jumps.iter().all(|it| it != *jump))?;
    (jump.start <= saved.offsets.end).then_some(jump.start)
}

/// Whether the live queue serves as many messages at these offsets as the saved one has.
async fn serves_all(
    admin: &Admin,
    stats: &QueueStats,
    saved: &SavedQueue,
    offsets: Range<u64>,
) -> ringmq::Result<bool> {
    let mut served = 0;
    let mut offset = stats.jumps.skip(offsets.start);
    while offset < offsets.end {
        let (records, next) = pull(admin, stats, offset, PULL_MESSAGES).await?;
        served += records.iter().filter(|it| offsets.contains(&it.offset())).count() as u64;
        if next <= offset {
            break;
        }
        offset = stats.jumps.skip(next);
    }
    Ok(served == saved.jumps.count(offsets))
}

async fn add_delivered_timers(
    admin: &Admin,
    stats: &QueueStats,
    mut offset: u64,
    live: &mut LiveQueue,
) -> ringmq::Result<()> {
    loop {
        offset = stats.jumps.skip(offset.max(stats.min_offset));
        let (records, next) = pull(admin, stats, offset, PULL_MESSAGES).await?;
        let timers =
            records.iter().filter_map(|it| Some((it.message_id().0, unix_ms(it.deliver_at()?))));
        live.timers.extend(timers);
        if next <= offset || offset >= stats.max_offset {
            return Ok(());
        }
        offset = next;
    }
}

/// The records from an offset on, and the next offset. Corrupt ones count as missing, so they are
/// appended.
async fn pull(
    admin: &Admin,
    stats: &QueueStats,
    offset: u64,
    max: usize,
) -> ringmq::Result<(Vec<Record>, u64)> {
    match admin.pull(&stats.queue, offset, max).await {
        Err(error) if error.kind() == ErrorKind::Corrupt => Ok((Vec::new(), offset)),
        pulled => pulled.map(|it| (it.records, it.next_offset)),
    }
}

fn unix_ms(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |it| it.as_millis() as i64)
}
