//! Runs the parts of a mirror side by side, or with `until_end` one after the other.

use super::Mirror;
use super::context::Context;
use super::copying::{BACKLOGS, Copying};
use super::delayed::{Delayed, Standbys};
use super::errors::{Errors, Outage, Permanent};
use super::groups::Groups;
use super::handover::Handover;
use super::ledger::{Assignment, Key};
use super::progress::{Board, Position};
use super::targets::TargetKind;
use super::topics;
use super::waiting::Waiting;
use anyhow::Context as _;
use futures_util::StreamExt;
use futures_util::future::{FutureExt, LocalBoxFuture, join_all, try_join_all};
use futures_util::stream::FuturesUnordered;
use ringmq::{Client, Queue};
use ringmq_schema::names::group_of;
use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};

/// Shortest pauses between two looks at the source's topics, at its offsets, and at what it holds back.
const DISCOVERY: Duration = Duration::from_secs(2);
const OFFSETS: Duration = Duration::from_millis(500);
const HELD: Duration = Duration::from_secs(1);
/// A copy waits this long for a broker here. One that timed out could still be stored, and must not be sent again.
const SEND_LIMIT: Duration = Duration::from_secs(24 * 3_600);

/// What is known of each broker of the source.
type Brokers = BTreeMap<String, (Waiting, Handover)>;

struct Tasks<'a> {
    copying: Copying<'a>,
    groups: RefCell<Groups>,
    /// Topics whose standbys are known.
    loaded: RefCell<HashSet<String>>,
}

pub(super) async fn run(options: &Mirror, client: &Client, board: &Board) -> anyhow::Result<()> {
    let cx = &Context::open(options, client).await?;
    // What is sent again is stored once. A topic of any type takes the copies.
    let producer = client
        .producer("ringmq-mirror")
        .idempotent(true)
        .timeout(options.max_outage.unwrap_or(SEND_LIMIT));
    let producer = &ringmq::gateway::any_type(producer, true).accept_weaker(true).build().await?;
    let standbys = &Standbys::default();
    let copying = Copying { cx, producer, board, standbys, backlogs: Semaphore::new(BACKLOGS) };
    let tasks = Tasks { copying, groups: RefCell::default(), loaded: RefCell::default() };
    if options.until_end { tasks.once().await } else { tasks.follow().await }
}

impl Tasks<'_> {
    async fn follow(&self) -> anyhow::Result<()> {
        let (sender, mut new) = mpsc::unbounded_channel();
        let (mut brokers, mut running) = (Brokers::new(), FuturesUnordered::new());
        running.push(
            self.every(DISCOVERY, async || self.discover(&|found| _ = sender.send(found)).await),
        );
        running.push(self.every(DISCOVERY, async || self.check_targets().await));
        running.push(self.every(OFFSETS, async || self.copy_offsets().await));
        running.push(self.every(HELD, async move || self.copy_held(&mut brokers).await));
        loop {
            tokio::select! {
                Some((from, to)) = new.recv() => running.push(async move { self.copying.copy(&from, to).await }.boxed_local()),
                Some(ended) = running.next() => ended?,
            }
        }
    }

    /// Repeats a step for ever.
    fn every<'a>(
        &'a self,
        pause: Duration,
        mut step: impl AsyncFnMut() -> anyhow::Result<()> + 'a,
    ) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            loop {
                self.outage().outlast(&mut step).await?;
                tokio::time::sleep(pause).await;
            }
        })
    }

    fn outage(&self) -> Outage {
        self.copying.cx.outage()
    }

    async fn once(&self) -> anyhow::Result<()> {
        let (cx, found) = (self.copying.cx, RefCell::new(Vec::new()));
        self.outage()
            .outlast(async || self.discover(&|(from, _)| found.borrow_mut().push(from)).await)
            .await?;
        let (queues, mut brokers) = (found.into_inner(), Brokers::new());
        let copy_all = async || {
            let copying = queues.iter().map(async |from: &Queue| {
                let to = cx.ledger.get(Key::Queue(from))?.context("a queue has no assignment")?;
                self.copying.copy(from, to).await
            });
            try_join_all(copying).await
        };
        // Offsets come before standbys, which they would skip. What the source delivered meanwhile has no standby.
        copy_all().await?;
        self.outage().outlast(async || self.copy_offsets().await).await?;
        self.outage().outlast(async || self.copy_held(&mut brokers).await).await?;
        copy_all().await.map(drop)
    }

    /// Looks at the source, and reports each queue that is not being copied yet.
    async fn discover(&self, found: &dyn Fn((Queue, Assignment))) -> anyhow::Result<()> {
        let (Copying { cx, board, standbys, .. }, begun) = (&self.copying, Instant::now());
        let mut errors = Errors::default();
        errors.note(cx.discover().await);
        let (cluster, mut offline, took) = (cx.cluster(), cx.vanished_brokers(), begun.elapsed());
        if let Some(name) = offline.first() {
            let text = format!(
                "broker {name} of the source is offline. If it will not return, add --removed-broker {name}"
            );
            errors.note::<()>(Err(anyhow::anyhow!(text)));
        }
        for broker in cx.brokers() {
            if !cx.ledger.has(Key::Broker(&broker.name)) {
                cx.ledger.put(Key::Broker(&broker.name), &true).await?;
            }
            if errors.note(broker.link(&cx.servers).await).is_none() {
                offline.push(broker.name);
            }
        }
        board.set_offline(offline);
        for topic in cluster.topics(&cx.options.topics) {
            if let Some((broker, _)) =
                cluster.configs(topic).find(|(_, config)| !config.is_readable())
            {
                let text = format!(
                    "topic {topic} is not readable on broker {} of the source",
                    broker.name
                );
                errors.note::<()>(Err(anyhow::anyhow!(text)));
            }
            if cluster.queues(topic).iter().all(|from| board.position(from).is_some()) {
                continue;
            }
            let assigning = async {
                let assigned = topics::assign(cx, &cluster, topic).await?;
                if !self.loaded.borrow().contains(topic) {
                    standbys.load(&cx.admin, topic, &assigned).await?;
                    self.loaded.borrow_mut().insert(topic.to_owned());
                }
                anyhow::Ok(assigned)
            };
            let assigned = errors.note(assigning.await.with_context(|| format!("topic {topic}")));
            for (from, to) in
                assigned.into_iter().flatten().filter(|(from, _)| board.position(from).is_none())
            {
                board.set(&from, Some(Position::default()));
                found((from, to));
            }
        }
        errors.result()?;
        if !cx.options.until_end {
            // A source with many topics spends at most a fifth of its time on listing them.
            tokio::time::sleep(took * 4).await;
        }
        Ok(())
    }

    /// Ends the mirror if copies were deleted here whose originals the source still has.
    async fn check_targets(&self) -> anyhow::Result<()> {
        let cx = self.copying.cx;
        let (deleted, cluster) = (cx.targets.deleted().await, cx.cluster());
        let has_group = |name: &str| cluster.groups(&cx.options.source.group).contains(name);
        for (kind, name) in deleted {
            let (kind, is_in_source) = match (kind, group_of(&name)) {
                (TargetKind::Group, _) => ("group", has_group(&name)),
                (TargetKind::Topic, Some(group)) => ("topic", has_group(group)),
                (TargetKind::Topic, None) => ("topic", cluster.configs(&name).next().is_some()),
            };
            if is_in_source {
                let text = format!(
                    "{kind} {name} was deleted here, with its copies. Start the mirror again to copy it \
                     from the beginning, or choose the other topics with --topic"
                );
                return Err(Permanent(text).into());
            }
        }
        Ok(())
    }

    async fn copy_offsets(&self) -> anyhow::Result<()> {
        let (Copying { cx, board, .. }, mut errors) = (&self.copying, Errors::default());
        let brokers = cx.brokers();
        let online = brokers.iter().filter(|broker| broker.master.is_ok());
        let asking = online.map(async |broker| {
            anyhow::Ok((&*broker.name, broker.link(&cx.servers).await?.offsets().await?))
        });
        let read: Vec<_> =
            join_all(asking).await.into_iter().filter_map(|read| errors.note(read)).collect();
        let offsets = read.iter().map(|(broker, offsets)| (*broker, offsets)).collect();
        // The other task reads the state of the last round meanwhile.
        let mut groups = self.groups.borrow().clone();
        errors.note(groups.copy(cx, board, &offsets).await.context("copying consumer groups"));
        self.groups.replace(groups);
        errors.result()
    }

    async fn copy_held(&self, known: &mut Brokers) -> anyhow::Result<()> {
        let Copying { cx, producer, board, standbys, .. } = self.copying;
        let (cluster, brokers, mut errors) = (cx.cluster(), cx.brokers(), Errors::default());
        let mut topics = cluster.topics(&cx.options.topics);
        topics.retain(|topic| self.loaded.borrow().contains(*topic));
        brokers.iter().for_each(|broker| _ = known.entry(broker.name.clone()).or_default());
        let online = known.iter_mut().filter_map(|(name, state)| {
            Some((cluster.brokers.get(name).filter(|on| on.master.is_ok())?, state))
        });
        let copying = online.map(async |(broker, (waiting, handover))| {
            let link = broker.link(&cx.servers).await?;
            if !waiting.is_of(&link) {
                *handover = Handover::default();
            }
            waiting.update(&link, broker).await?;
            Delayed { cx, producer, board, standbys }.copy(&link, waiting, &topics).await?;
            let groups = self.groups.borrow().clone();
            handover.copy((cx, board, &groups), (broker, &link), waiting).await
        });
        join_all(copying).await.into_iter().for_each(|copied| _ = errors.note(copied));
        errors.result()
    }
}
