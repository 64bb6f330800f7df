//! Copies one queue.

use super::progress::Counts;
use super::records::{self, Original};
use super::resume::{From, Place, mark};
use super::source::{Servers, check};
use crate::rocketmq::codec::codes::{answer, request};
use crate::rocketmq::codec::fields::Fields;
use crate::rocketmq::codec::frame::Frame;
use crate::rocketmq::codec::stored::MIRRORED;
use anyhow::{Context, anyhow};
use ringmq::{Client, ErrorKind, Message, Producer};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

/// The group that RocketMQ lists as the reader.
const GROUP: &str = "ringmq-mirror";
/// Flags of a request: it may wait for messages, and says which ones it wants.
const MAY_WAIT: u32 = 2;
const HAS_FILTER: u32 = 4;
/// Longest wait for new messages there.
const WAIT_MS: u64 = 15_000;
/// Messages of one request. RocketMQ returns at most 32 unless it is set otherwise.
const MOST: u32 = 1024;
/// Pause after an error that may pass.
const PAUSE: Duration = Duration::from_secs(1);
/// A batch has at most 4 MiB with its headers.
const BATCH_BYTES: usize = 2 << 20;
/// Bytes that are gathered for a batch.
const GATHERED_BYTES: usize = 256 << 10;

/// Copies queues of one topic.
pub(super) struct Copier {
    servers: Arc<Servers>,
    producer: Producer,
    counts: Arc<Counts>,
    skips_invalid: bool,
}

impl Copier {
    pub(super) async fn new(
        client: &Client,
        servers: Arc<Servers>,
        counts: Arc<Counts>,
        skips_invalid: bool,
    ) -> anyhow::Result<Copier> {
        // What is sent again is stored once. While a broker is away, copying waits for it.
        let producer = client.producer(GROUP).idempotent(true).timeout(Duration::from_secs(60));
        Ok(Copier {
            servers,
            producer: producer.accept_weaker(true).build().await?,
            counts,
            skips_invalid,
        })
    }

    /// Copies a queue from this place on. With `until_end`, up to its end at the start.
    pub(super) async fn copy(
        self: Arc<Copier>,
        from: From,
        mut place: Place,
        until_end: bool,
    ) -> anyhow::Result<()> {
        let mut end = None;
        loop {
            let pulled = match self.gather(&from, place.offset, end.is_some() && !until_end).await {
                Ok(pulled) => pulled,
                Err(error) => {
                    tracing::warn!("{} is not being mirrored at the moment: {error:#}", from.queue);
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            let end = *end.get_or_insert(pulled.max);
            anyhow::ensure!(
                pulled.next >= place.offset,
                "{} has messages up to {} in the source, but more were already mirrored: its topic \
                 was recreated or lost messages. Delete the topic here to mirror it from the start",
                from.queue,
                pulled.max
            );
            if pulled.next > place.offset && pulled.originals.is_empty() {
                self.counts.missed(pulled.next - place.offset);
                tracing::warn!(
                    "{} is missing messages {} to {}: RocketMQ has deleted them",
                    from.queue,
                    place.offset,
                    pulled.next - 1
                );
            }
            self.store(&from, &place, &pulled.originals).await?;
            place.offset = pulled.next;
            self.counts.is_behind(from.index, pulled.max.saturating_sub(place.offset));
            if until_end && place.offset >= end {
                return Ok(());
            }
        }
    }

    async fn store(&self, from: &From, to: &Place, originals: &[Original]) -> anyhow::Result<()> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for original in originals {
            let mark = mark(&from.queue, original.offset);
            let copy = match original.copy(&to.to, (MIRRORED, &mark)) {
                Ok(copy) => copy,
                Err(why) => {
                    self.send(from, std::mem::take(&mut batch)).await?;
                    self.leave_out(from, original.offset, &why)?;
                    continue;
                }
            };
            // The copy of a compressed body is larger.
            let size = copy.body().len() + original.bytes();
            if bytes + size > BATCH_BYTES {
                self.send(from, std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
            bytes += size;
            batch.push((original.offset, copy));
        }
        self.send(from, batch).await
    }

    /// Stores copies, each with the offset of its original.
    async fn send(&self, from: &From, batch: Vec<(u64, Message)>) -> anyhow::Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        let failed = || format!("copying {}; start again to continue there", from.queue);
        let is_invalid = |error: &ringmq::Error| error.kind() == ErrorKind::Invalid;
        // A batch that may have been stored must not be sent by another producer. After an error, the next
        // run finds out.
        match self.producer.send_batch(batch.iter().map(|(_, copy)| copy.clone())).await {
            // Nothing of it was stored.
            Err(error) if is_invalid(&error) => {}
            sent => return sent.map(|_| self.counts.copied(batch.len())).with_context(failed),
        }
        for (offset, copy) in batch {
            match self.producer.send(copy).await {
                Err(error) if is_invalid(&error) => self.leave_out(from, offset, &error)?,
                sent => sent.map(|_| self.counts.copied(1)).with_context(failed)?,
            }
        }
        Ok(())
    }

    /// A message cannot be stored here.
    fn leave_out(&self, from: &From, offset: u64, why: &dyn Display) -> anyhow::Result<()> {
        let text = format!("message {offset} of {} cannot be copied: {why}", from.queue);
        anyhow::ensure!(self.skips_invalid, "{text}. --skip-invalid leaves such messages out");
        tracing::warn!("{text}");
        self.counts.missed(1);
        Ok(())
    }

    /// Pulls until there is enough for a batch. RocketMQ returns few messages at once.
    async fn gather(&self, from: &From, offset: u64, waits: bool) -> anyhow::Result<Pulled> {
        let mut pulled = self.pull(from, offset, waits).await?;
        let (mut last, mut bytes) = (0, 0);
        while pulled.originals.len() > last && pulled.next < pulled.max && bytes < GATHERED_BYTES {
            last = pulled.originals.len();
            let more = self.pull(from, pulled.next, false).await?;
            bytes += more.originals.iter().map(Original::bytes).sum::<usize>();
            pulled.originals.extend(more.originals);
            (pulled.next, pulled.max) = (more.next, more.max);
        }
        Ok(pulled)
    }

    async fn pull(&self, from: &From, offset: u64, waits: bool) -> anyhow::Result<Pulled> {
        let fields = Fields::default()
            .with("consumerGroup", GROUP)
            .with("topic", &*from.queue.topic)
            .with("queueId", from.queue.id)
            .with("queueOffset", offset)
            .with("maxMsgNums", MOST)
            .with("sysFlag", HAS_FILTER | if waits { MAY_WAIT } else { 0 })
            .with("commitOffset", 0)
            .with("suspendTimeoutMillis", WAIT_MS)
            .with("subscription", "*")
            .with("expressionType", "TAG")
            .with("subVersion", 0);
        let found = self.servers.ask(&from.address, request::PULL_MESSAGE, fields).await?;
        let codes = [
            answer::SUCCESS,
            answer::PULL_NOT_FOUND,
            answer::PULL_RETRY_IMMEDIATELY,
            answer::PULL_OFFSET_MOVED,
        ];
        check(&found, &codes)?;
        Pulled::read(found, offset)
    }
}

/// The answer to a pull.
struct Pulled {
    originals: Vec<Original>,
    next: u64,
    max: u64,
}

impl Pulled {
    fn read(answer: Frame, offset: u64) -> anyhow::Result<Pulled> {
        let number = |name| {
            let found = answer.header.fields.number::<u64>(name);
            found.map_err(|error| anyhow!("invalid pull response: {error:?}"))
        };
        let (next, max) = (number("nextBeginOffset")?, number("maxOffset")?);
        let (mut originals, mut body) = (Vec::new(), answer.body.clone());
        while let Some(original) = records::take(&mut body).map_err(|error| anyhow!(error))? {
            // RocketMQ may begin with a batch that was read in part.
            if original.offset >= offset {
                originals.push(original);
            }
        }
        Ok(Pulled { originals, next, max })
    }
}
