//! `topic consume --last`: the newest messages of all queues together, by store time.
//!
//! Each queue is read backwards in windows, and the queues are merged. So the cost follows the
//! number of messages that are asked for, not the size of the topic, unless a filter is sparse.

use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::time::SystemTime;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use ringmq::{Client, ConsumeFrom, MessageId, PullConsumer, Queue, Record};
use ringmq_args::{Consume, Global};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::count;

use super::super::{CLOSE_LIMIT, stdout};
use super::{assign, filter, write};

/// Number of queues that are read at once.
const AT_ONCE: usize = 16;
/// Offsets in the first window of a queue, and in the largest. Each has twice those of the last.
const WINDOW_FIRST: u64 = 16;
const WINDOW_MAX: u64 = 1 << 16;
/// Most records of one request.
const PULL_RECORDS: u64 = 1024;

/// Reads a queue backwards.
struct Backwards {
    queue: Queue,
    /// Everything from this offset on was read.
    end: u64,
    /// First offset that is still stored, as far as known.
    first: u64,
    window: u64,
    /// Records that were read and not taken, in the order of the queue.
    records: VecDeque<Record>,
    corrupt: u64,
}

/// Prints the newest `most` messages before these ends, the oldest first.
pub(super) async fn print(
    client: &Client,
    most: u64,
    ends: &HashMap<Queue, u64>,
    args: &Consume,
    global: &Global,
) -> Result<(), Failure> {
    // It only carries the filter for pulls.
    let builder = client.pull_consumer("").from(ConsumeFrom::Last);
    let consumer = assign(builder, &filter(args), ends).build().await?;
    let mut queues: Vec<Backwards> = ends.iter().map(Backwards::new).collect();
    let found = merge(&consumer, &mut queues, most).await;
    consumer.close(CLOSE_LIMIT).await?;
    let mut text = Vec::new();
    for record in found?.into_iter().rev() {
        write(&record, args, global.output, &mut text);
    }
    stdout::write(text).await?;
    match queues.iter().map(|queue| queue.corrupt).sum() {
        0 => Ok(()),
        corrupt => Err(Failure::new(
            format!("missed {} among the newest", count(corrupt, "corrupt message")),
            "`ringmq log verify` on the broker's host shows the corrupt ranges",
        )),
    }
}

/// Returns the newest records, the newest first.
async fn merge(
    consumer: &PullConsumer,
    queues: &mut [Backwards],
    most: u64,
) -> ringmq::Result<Vec<Record>> {
    let filling = queues.iter_mut().map(|queue| queue.fill(consumer, most));
    stream::iter(filling).buffer_unordered(AT_ONCE).try_collect::<()>().await?;
    let newest = |(at, queue): (usize, &Backwards)| Some((queue.newest()?, at));
    let mut heads: BinaryHeap<_> = queues.iter().enumerate().filter_map(newest).collect();
    let mut found = Vec::new();
    while (found.len() as u64) < most
        && let Some((_, at)) = heads.pop()
    {
        let queue = &mut queues[at];
        found.extend(queue.records.pop_back());
        queue.fill(consumer, most - found.len() as u64).await?;
        heads.extend(queue.newest().map(|key| (key, at)));
    }
    Ok(found)
}

impl Backwards {
    fn new((queue, end): (&Queue, &u64)) -> Backwards {
        let (queue, records) = (queue.clone(), VecDeque::new());
        Backwards { queue, end: *end, first: 0, window: WINDOW_FIRST, records, corrupt: 0 }
    }

    /// The rank of the newest record. Within a millisecond, IDs have the order of sending.
    fn newest(&self) -> Option<(SystemTime, MessageId)> {
        self.records.back().map(|record| (record.stored_at(), record.message_id()))
    }

    /// Reads windows until there is a record or the queue begins. Keeps the newest `wanted`.
    async fn fill(&mut self, consumer: &PullConsumer, wanted: u64) -> ringmq::Result<()> {
        while wanted > 0 && self.records.is_empty() && self.end > self.first {
            let begin = self.end.saturating_sub(self.window).max(self.first);
            let mut at = begin;
            while at < self.end {
                let next = self.pull(consumer, at).await?;
                let surplus = (self.records.len() as u64).saturating_sub(wanted);
                self.records.drain(..surplus as usize);
                if next <= at {
                    break;
                }
                at = next;
            }
            (self.end, self.window) = (begin, (self.window * 2).min(WINDOW_MAX));
        }
        Ok(())
    }

    /// Reads from an offset towards `end`, and returns where to continue.
    async fn pull(&mut self, consumer: &PullConsumer, at: u64) -> ringmq::Result<u64> {
        let end = self.end;
        match consumer.pull(&self.queue, at, (end - at).min(PULL_RECORDS) as usize).await {
            Ok(pulled) => {
                self.first = pulled.min_offset;
                self.records.extend(pulled.records.into_iter().filter(|it| it.offset() < end));
                Ok(pulled.next_offset)
            }
            Err(error) => {
                let offsets = error.corrupt_offsets().ok_or(error)?;
                self.corrupt += offsets.end.min(end).saturating_sub(offsets.start.max(at));
                Ok(offsets.end)
            }
        }
    }
}
