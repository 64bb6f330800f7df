//! Runs the parts of a mirror side by side, or with `stop_at_initial_end` one after the other.

use super::MirrorOptions;
use super::context::MirrorContext;
use super::copying::{BACKLOG_CONCURRENCY, CopyContext};
use super::delayed::{DelayedCopyRecallHandles, DelayedMessageCopier};
use super::errors::{MostSevereError, OutageTracker, PermanentError};
use super::groups::GroupCopier;
use super::handover::RetryHandover;
use super::ledger::{LedgerKey, QueueMapping};
use super::pending::PendingMessages;
use super::progress::{MirrorProgress, QueueProgress};
use super::targets::TargetKind;
use super::topics;
use anyhow::Context as _;
use futures_util::StreamExt;
use futures_util::future::{FutureExt, LocalBoxFuture, join_all, try_join_all};
use futures_util::stream::FuturesUnordered;
use ringmq::{Client, Queue};
use ringmq_schema::names::owning_group;
use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};

/// Minimum intervals between two reads of the source's topics, of its offsets, and of its pending
/// messages.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);
const OFFSETS_INTERVAL: Duration = Duration::from_millis(500);
const PENDING_INTERVAL: Duration = Duration::from_secs(1);
/// A copy waits this long for a target broker. One that timed out could still be stored, and must
/// not be sent again.
const SEND_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// What is known of each broker of the source.
type BrokerStates = BTreeMap<String, (PendingMessages, RetryHandover)>;

struct MirrorTasks<'a> {
    copying: CopyContext<'a>,
    groups: RefCell<GroupCopier>,
    /// Topics whose standbys are known.
    topics_with_loaded_timers: RefCell<HashSet<String>>,
}

pub(super) async fn run(
    options: &MirrorOptions,
    client: &Client,
    progress: &MirrorProgress,
) -> anyhow::Result<()> {
    let cx = &MirrorContext::open(options, client).await?;
    // Retried sends are stored once. A topic of any type accepts the copies.
    let producer = client
        .producer("ringmq-mirror")
        .idempotent(true)
        .timeout(options.max_outage.unwrap_or(SEND_TIMEOUT));
    let producer = ringmq::gateway::relaying(producer);
    let producer = &ringmq::gateway::any_type(producer, true).build().await?;
    let standbys = &DelayedCopyRecallHandles::default();
    let copying = CopyContext {
        cx,
        producer,
        progress,
        standbys,
        backlog_permits: Semaphore::new(BACKLOG_CONCURRENCY),
    };
    let tasks = MirrorTasks {
        copying,
        groups: RefCell::default(),
        topics_with_loaded_timers: RefCell::default(),
    };
    if options.stop_at_initial_end {
        tasks.run_until_end().await
    } else {
        tasks.run_continuously().await
    }
}

impl MirrorTasks<'_> {
    async fn run_continuously(&self) -> anyhow::Result<()> {
        let (sender, mut new) = mpsc::unbounded_channel();
        let mut brokers = BrokerStates::new();
        let mut running = FuturesUnordered::new();
        running.push(self.repeat_every(DISCOVERY_INTERVAL, async || {
            self.discover_queues(&|found| _ = sender.send(found)).await
        }));
        running.push(
            self.repeat_every(DISCOVERY_INTERVAL, async || self.fail_if_copies_deleted().await),
        );
        running.push(self.repeat_every(OFFSETS_INTERVAL, async || self.copy_offsets().await));
        running.push(self.repeat_every(PENDING_INTERVAL, async move || {
            self.copy_delayed_and_failed(&mut brokers).await
        }));
        loop {
            tokio::select! {
                Some((from, to)) = new.recv() => running.push(async move { self.copying.copy_queue(&from, to).await }.boxed_local()),
                Some(ended) = running.next() => ended?,
            }
        }
    }

    /// Repeats a step for ever.
    fn repeat_every<'a>(
        &'a self,
        interval: Duration,
        mut step: impl AsyncFnMut() -> anyhow::Result<()> + 'a,
    ) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            loop {
                self.outage_tracker().retry(&mut step).await?;
                tokio::time::sleep(interval).await;
            }
        })
    }

    fn outage_tracker(&self) -> OutageTracker {
        self.copying.cx.outage_tracker()
    }

    async fn run_until_end(&self) -> anyhow::Result<()> {
        let cx = self.copying.cx;
        let found = RefCell::new(Vec::new());
        self.outage_tracker()
            .retry(async || self.discover_queues(&|(from, _)| found.borrow_mut().push(from)).await)
            .await?;
        let queues = found.into_inner();
        let mut brokers = BrokerStates::new();
        let copy_all = async || {
            let copying = queues.iter().map(async |from: &Queue| {
                let to = cx
                    .ledger
                    .get(LedgerKey::QueueMapping(from))?
                    .context("a queue has no assignment")?;
                self.copying.copy_queue(from, to).await
            });
            try_join_all(copying).await
        };
        // Offsets come before standbys, which they would skip. What the source delivered meanwhile has no standby.
        copy_all().await?;
        self.outage_tracker().retry(async || self.copy_offsets().await).await?;
        self.outage_tracker()
            .retry(async || self.copy_delayed_and_failed(&mut brokers).await)
            .await?;
        copy_all().await.map(drop)
    }

    /// Refreshes the source's metadata, and reports each queue that is not being copied yet.
    async fn discover_queues(
        &self,
        on_new_queue: &dyn Fn((Queue, QueueMapping)),
    ) -> anyhow::Result<()> {
        let CopyContext { cx, progress: board, standbys, .. } = &self.copying;
        let started_at = Instant::now();
        let mut errors = MostSevereError::default();
        errors.record(cx.refresh_source().await);
        let cluster = cx.source_cluster();
        let mut offline = cx.vanished_brokers();
        let took = started_at.elapsed();
        if let Some(name) = offline.first() {
            let text = format!(
                "broker {name} of the source is offline. If it will not return, add --removed-broker {name}"
            );
            errors.record::<()>(Err(anyhow::anyhow!(text)));
        }
        for broker in cx.source_brokers() {
            if !cx.ledger.has(LedgerKey::SeenBroker(&broker.name)) {
                cx.ledger.put(LedgerKey::SeenBroker(&broker.name), &true).await?;
            }
            if errors.record(broker.connection(&cx.source_connections).await).is_none() {
                offline.push(broker.name);
            }
        }
        board.set_offline(offline);
        for topic in cluster.chosen_topics(&cx.options.topics) {
            if let Some((broker, _)) =
                cluster.topic_configs(topic).find(|(_, config)| !config.is_readable())
            {
                let text = format!(
                    "topic {topic} is not readable on broker {} of the source",
                    broker.name
                );
                errors.record::<()>(Err(anyhow::anyhow!(text)));
            }
            if cluster.queues(topic).iter().all(|from| board.queue_progress(from).is_some()) {
                continue;
            }
            let assigning = async {
                let assigned = topics::map_queues(cx, &cluster, topic).await?;
                if !self.topics_with_loaded_timers.borrow().contains(topic) {
                    standbys.load(&cx.admin, topic, &assigned).await?;
                    self.topics_with_loaded_timers.borrow_mut().insert(topic.to_owned());
                }
                anyhow::Ok(assigned)
            };
            let assigned = errors.record(assigning.await.with_context(|| format!("topic {topic}")));
            for (from, to) in assigned
                .into_iter()
                .flatten()
                .filter(|(from, _)| board.queue_progress(from).is_none())
            {
                board.set_queue_progress(&from, Some(QueueProgress::default()));
                on_new_queue((from, to));
            }
        }
        errors.into_result()?;
        if !cx.options.stop_at_initial_end {
            // A source with many topics spends at most a fifth of its time on listing them.
            tokio::time::sleep(took * 4).await;
        }
        Ok(())
    }

    /// Ends the mirror if copies were deleted in the target whose originals the source still has.
    async fn fail_if_copies_deleted(&self) -> anyhow::Result<()> {
        let cx = self.copying.cx;
        let deleted = cx.targets.deleted_since_first_seen().await;
        let cluster = cx.source_cluster();
        let has_group =
            |name: &str| cluster.mirrorable_groups(&cx.options.source.group).contains(name);
        for (kind, name) in deleted {
            let (kind, is_in_source) = match (kind, owning_group(&name)) {
                (TargetKind::Group, _) => ("group", has_group(&name)),
                (TargetKind::Topic, Some(group)) => ("topic", has_group(group)),
                (TargetKind::Topic, None) => {
                    ("topic", cluster.topic_configs(&name).next().is_some())
                }
            };
            if is_in_source {
                let text = format!(
                    "{kind} {name} was deleted here, with its copies. Start the mirror again to copy it \
                     from the beginning, or choose the other topics with --topic"
                );
                return Err(PermanentError(text).into());
            }
        }
        Ok(())
    }

    async fn copy_offsets(&self) -> anyhow::Result<()> {
        let CopyContext { cx, progress: board, .. } = &self.copying;
        let mut errors = MostSevereError::default();
        let brokers = cx.source_brokers();
        let online = brokers.iter().filter(|broker| broker.master_address.is_ok());
        let requests = online.map(async |broker| {
            anyhow::Ok((
                &*broker.name,
                broker.connection(&cx.source_connections).await?.committed_offsets().await?,
            ))
        });
        let read: Vec<_> =
            join_all(requests).await.into_iter().filter_map(|read| errors.record(read)).collect();
        let offsets = read.iter().map(|(broker, offsets)| (*broker, offsets)).collect();
        // The other task reads the state of the last round meanwhile.
        let mut groups = self.groups.borrow().clone();
        errors.record(
            groups
                .copy_settings_and_offsets(cx, board, &offsets)
                .await
                .context("copying consumer groups"),
        );
        self.groups.replace(groups);
        errors.into_result()
    }

    async fn copy_delayed_and_failed(
        &self,
        broker_states: &mut BrokerStates,
    ) -> anyhow::Result<()> {
        let CopyContext { cx, producer, progress: board, standbys, .. } = self.copying;
        let cluster = cx.source_cluster();
        let brokers = cx.source_brokers();
        let mut errors = MostSevereError::default();
        let mut topics = cluster.chosen_topics(&cx.options.topics);
        topics.retain(|topic| self.topics_with_loaded_timers.borrow().contains(*topic));
        brokers.iter().for_each(|broker| _ = broker_states.entry(broker.name.clone()).or_default());
        let online = broker_states.iter_mut().filter_map(|(name, state)| {
            Some((cluster.brokers.get(name).filter(|on| on.master_address.is_ok())?, state))
        });
        let copying = online.map(async |(broker, (pending, handover))| {
            let link = broker.connection(&cx.source_connections).await?;
            if !pending.is_from_connection(&link) {
                *handover = RetryHandover::default();
            }
            pending.update(&link, broker).await?;
            DelayedMessageCopier { cx, producer, progress: board, standbys }
                .copy(&link, pending, &topics)
                .await?;
            let groups = self.groups.borrow().clone();
            handover.copy_retries_and_dead_letters(cx, board, &groups, broker, &link, pending).await
        });
        join_all(copying).await.into_iter().for_each(|copied| _ = errors.record(copied));
        errors.into_result()
    }
}
