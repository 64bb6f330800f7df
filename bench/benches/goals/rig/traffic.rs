//! Filling queues and reading them, with the bare client.

use super::bare_client::BareClient;
use super::requests::PrebuiltBatch;
use anyhow::{Context as _, bail};
use ringmq_schema::consume::{FetchAnswer, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::produce::Flush;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// Sends `count` batches, cycling through `batches` with `window` in flight, and waits for all
/// responses.
pub fn fill_queues(
    client: &mut BareClient,
    batches: &[PrebuiltBatch],
    count: u64,
    window: u64,
    flush: Flush,
) -> anyhow::Result<()> {
    let batch = |number: u64| &batches[(number % batches.len() as u64) as usize];
    client.send_pipelined(count, window, |client, number| client.produce(batch(number), flush))
}

/// Repeats `step` on another thread until `work` has ended.
pub fn repeat_during<T>(
    mut step: impl FnMut() -> anyhow::Result<()> + Send,
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let repeating = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                step()?;
            }
            anyhow::Ok(())
        });
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        repeating.join().ok().context("the other client panicked")??;
        result
    })
}

/// What a reader has received.
#[derive(Debug, Default, Clone, Copy)]
pub struct FetchTotals {
    pub records: u64,
    pub bytes: u64,
}

/// Reads the queues from offset 0 until `records` records have arrived.
pub fn read_all(
    client: &mut BareClient,
    topic: u32,
    queues: u32,
    records: u64,
    max_bytes: u32,
) -> anyhow::Result<FetchTotals> {
    let mut reader = BareTopicReader::new(topic, queues);
    reader.read_until(client, max_bytes, None, |read| read.records >= records)?;
    Ok(reader.totals)
}

/// Reads all queues of a topic from offset 0.
#[derive(Debug)]
pub struct BareTopicReader {
    positions: Vec<FetchQueue>,
    pub totals: FetchTotals,
}

impl BareTopicReader {
    pub fn new(topic: u32, queues: u32) -> BareTopicReader {
        let positions =
            (0..queues).map(|queue| FetchQueue::new(topic, queue, 0, 0, 0, 0)).collect();
        BareTopicReader { positions, totals: FetchTotals::default() }
    }

    /// Fetches until `is_done` or until `deadline`. The next request is sent as soon as the head of
    /// a response has given the next offsets.
    pub fn read_until(
        &mut self,
        client: &mut BareClient,
        max_bytes: u32,
        deadline: Option<Instant>,
        is_done: impl Fn(&FetchTotals) -> bool,
    ) -> anyhow::Result<()> {
        client.fetch(&self.positions, max_bytes)?;
        loop {
            let head = client.read_response_head()?;
            let response = frame::read_table::<FetchAnswer<'_>>(&head.table)?;
            for fetched in response.queues().unwrap_or_default() {
                if fetched.status() != 0 {
                    bail!("queue {}: {}", fetched.queue(), Status::from_code(fetched.status()));
                }
                self.positions[fetched.queue() as usize].set_offset(fetched.next_offset());
                self.totals.records += u64::from(fetched.records());
            }
            self.totals.bytes += head.records_bytes as u64;
            let is_last = is_done(&self.totals)
                || deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if !is_last {
                client.fetch(&self.positions, max_bytes)?;
            }
            client.skip(head.records_bytes)?;
            if is_last {
                return Ok(());
            }
        }
    }
}
