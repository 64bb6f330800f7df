//! `topic consume --last`: the newest messages of all queues together, by store time.
//!
//! Each queue is read backwards in windows, and the queues are merged. So the cost is proportional
//! to the number of requested messages, not the size of the topic, unless a filter is sparse.

use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::time::SystemTime;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use ringmq::{Client, ConsumeFrom, MessageId, OffsetJumps, PullConsumer, Queue, Record};
use ringmq_args::{GlobalOptions, TopicConsumeArgs};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::count;

use super::super::{CLOSE_TIMEOUT, stdout};
use super::{assign_queues, filter_from_args, format_record};

/// Number of queues that are read at once.
const CONCURRENT_READS: usize = 16;
/// Number of offsets in a queue's first window. Each window doubles, up to `WINDOW_MAX`.
const WINDOW_FIRST: u64 = 16;
const WINDOW_MAX: u64 = 1 << 16;
/// Maximum number of records in one pull request.
const PULL_RECORDS: u64 = 1024;

/// Reads a queue backwards.
struct ReverseQueueReader {
    queue: Queue,
    /// Everything from this offset on was read.
    unread_end_offset: u64,
    /// First offset that is still stored, as far as known.
    min_offset: u64,
    jumps: OffsetJumps,
    window_size: u64,
    /// Records that were read and not yet merged, in the order of the queue.
    records: VecDeque<Record>,
    corrupt_messages: u64,
}

/// Prints the newest `max` messages before these end offsets, the oldest first.
pub(super) async fn print(
    client: &Client,
    max: u64,
    ends: &HashMap<Queue, u64>,
    args: &TopicConsumeArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let admin = client.admin();
    let mut queues = Vec::new();
    for (queue, end) in ends {
        queues.push(ReverseQueueReader::new(queue, *end, admin.offset_jumps(queue, *end).await?));
    }
    // This consumer only carries the filter for pulls.
    let builder = client.pull_consumer("").from(ConsumeFrom::Last);
    let consumer = assign_queues(builder, &filter_from_args(args), ends).build().await?;
    let found = merge_newest(&consumer, &mut queues, max).await;
    consumer.close(CLOSE_TIMEOUT).await?;
    let mut text = Vec::new();
    for record in found?.into_iter().rev() {
        format_record(&record, args, global.output, &mut text);
    }
    stdout::write(text).await?;
    match queues.iter().map(|queue| queue.corrupt_messages).sum() {
        0 => Ok(()),
        corrupt => Err(CommandError::new(
            format!("missed {} among the newest", count(corrupt, "corrupt message")),
            "`ringmq log verify` on the broker's host shows the corrupt ranges",
        )),
    }
}

/// Returns the newest records, the newest first.
async fn merge_newest(
    consumer: &PullConsumer,
    queues: &mut [ReverseQueueReader],
    max: u64,
) -> ringmq::Result<Vec<Record>> {
    let filling = queues.iter_mut().map(|queue| queue.fill(consumer, max));
    stream::iter(filling).buffer_unordered(CONCURRENT_READS).try_collect::<()>().await?;
    let newest = |(index, queue): (usize, &ReverseQueueReader)| {
        Some((queue.newest_record_sort_key()?, index))
    };
    let mut heads: BinaryHeap<_> = queues.iter().enumerate().filter_map(newest).collect();
    let mut found = Vec::new();
    while (found.len() as u64) < max
        && let Some((_, index)) = heads.pop()
    {
        let queue = &mut queues[index];
        found.extend(queue.records.pop_back());
        queue.fill(consumer, max - found.len() as u64).await?;
        heads.extend(queue.newest_record_sort_key().map(|key| (key, index)));
    }
    Ok(found)
}

impl ReverseQueueReader {
    fn new(queue: &Queue, end: u64, jumps: OffsetJumps) -> ReverseQueueReader {
        ReverseQueueReader {
            queue: queue.clone(),
            unread_end_offset: end,
            min_offset: 0,
            jumps,
            window_size: WINDOW_FIRST,
            records: VecDeque::new(),
            corrupt_messages: 0,
        }
    }

    /// The sort key of the newest record. Within a millisecond, IDs have the order of sending.
    fn newest_record_sort_key(&self) -> Option<(SystemTime, MessageId)> {
        self.records.back().map(|record| (record.stored_at(), record.message_id()))
    }

    /// Reads windows until there is a record or the start of the queue is reached. Keeps the newest
    /// `max` records.
    async fn fill(&mut self, consumer: &PullConsumer, max: u64) -> ringmq::Result<()> {
        while max > 0 && self.records.is_empty() && self.unread_end_offset > self.min_offset {
            let begin =
                self.jumps.start_of_last(self.window_size, self.min_offset..self.unread_end_offset);
            let mut offset = begin;
            while offset < self.unread_end_offset {
                let next = self.pull_and_next_offset(consumer, offset).await?;
                let surplus = (self.records.len() as u64).saturating_sub(max);
                self.records.drain(..surplus as usize);
                if next <= offset {
                    break;
                }
                offset = next;
            }
            (self.unread_end_offset, self.window_size) =
                (begin, (self.window_size * 2).min(WINDOW_MAX));
        }
        Ok(())
    }

    /// Reads from an offset towards `end`, and returns where to continue.
    async fn pull_and_next_offset(
        &mut self,
        consumer: &PullConsumer,
        offset: u64,
    ) -> ringmq::Result<u64> {
        let end = self.unread_end_offset;
        match consumer.pull(&self.queue, offset, (end - offset).min(PULL_RECORDS) as usize).await {
            Ok(pulled) => {
                self.min_offset = pulled.min_offset;
                self.records.extend(pulled.records.into_iter().filter(|it| it.offset() < end));
                Ok(pulled.next_offset)
            }
            Err(error) => {
                let offsets = error.corrupt_offsets().ok_or(error)?;
                self.corrupt_messages +=
                    offsets.end.min(end).saturating_sub(offsets.start.max(offset));
                Ok(offsets.end)
            }
        }
    }
}
