//! What the tasks of a mirror, and a check, share. They all run on one thread.

use super::MirrorOptions;
use super::cluster::{SourceBroker, SourceCluster};
use super::errors::{ErrorLogTimes, OutageTracker, PermanentError};
use super::ledger::{CopyOutcome, LedgerKey, MirrorLedger, QueueMapping};
use super::source::{SourceConnection, SourceConnections};
use super::targets::TargetDeletionDetector;
use anyhow::{Context as _, anyhow};
use ringmq::{Admin, Client, ErrorKind, Queue, TopicRoute};
use std::cell::RefCell;
use std::rc::Rc;

/// The connections to both clusters, the ledger, and the latest snapshot of the source.
pub(super) struct MirrorContext {
    pub(super) options: MirrorOptions,
    pub(super) client: Client,
    pub(super) admin: Admin,
    pub(super) source_connections: SourceConnections,
    pub(super) ledger: MirrorLedger,
    pub(super) targets: TargetDeletionDetector,
    source_cluster: RefCell<Rc<SourceCluster>>,
    logged: ErrorLogTimes,
}

impl MirrorContext {
    /// Fails before it creates anything if the source cannot be reached, or lacks a topic that is named.
    pub(super) async fn open(
        options: &MirrorOptions,
        client: &Client,
    ) -> anyhow::Result<MirrorContext> {
        let servers = SourceConnections::new(&options.source);
        let cluster = SourceCluster::default().discover(&servers).await?;
        let topics = cluster.chosen_topics(&options.topics);
        let missing = options.topics.iter().find(|name| !topics.contains(name.as_str()));
        let missing =
            missing.filter(|_| cluster.brokers.values().all(|on| on.master_address.is_ok()));
        let unknown = |topic| anyhow!("the source has no topic {topic}");
        if let Some(missing) = missing
            && !MirrorLedger::exists(client).await?
        {
            return Err(unknown(missing));
        }
        let logged = ErrorLogTimes::default();
        let mut outage = OutageTracker::new(options.max_outage, &logged);
        let cx = MirrorContext {
            options: options.clone(),
            client: client.clone(),
            admin: client.admin(),
            ledger: outage.retry(async || MirrorLedger::open(client).await).await?,
            source_cluster: RefCell::new(Rc::new(cluster)),
            targets: TargetDeletionDetector::new(client.admin()),
            source_connections: servers,
            logged,
        };
        // A broker that is offline may have the topic.
        missing
            .filter(|_| cx.vanished_brokers().is_empty())
            .map_or(Ok(cx), |missing| Err(unknown(missing)))
    }

    /// Fails for a message that cannot be copied, or only logs `text` with `--skip-invalid`.
    pub(super) fn skip_or_fail(&self, text: &str) -> anyhow::Result<()> {
        if !self.options.skip_invalid {
            let text = format!("{text}. --skip-invalid skips such messages");
            return Err(PermanentError(text).into());
        }
        tracing::warn!("{text}");
        Ok(())
    }

    pub(super) fn outage_tracker(&self) -> OutageTracker {
        OutageTracker::new(self.options.max_outage, &self.logged)
    }

    /// The source as it was seen last.
    pub(super) fn source_cluster(&self) -> Rc<SourceCluster> {
        Rc::clone(&self.source_cluster.borrow())
    }

    pub(super) async fn refresh_source(&self) -> anyhow::Result<()> {
        let cluster = self.source_cluster().discover(&self.source_connections).await?;
        self.source_cluster.replace(Rc::new(cluster));
        Ok(())
    }

    /// The brokers of the source, without those that were removed permanently.
    pub(super) fn source_brokers(&self) -> Vec<SourceBroker> {
        let cluster = self.source_cluster();
        let is_gone = |on: &SourceBroker| {
            on.master_address.is_err() && self.options.removed_brokers.contains(&on.name)
        };
        cluster.brokers.values().filter(|on| !is_gone(on)).cloned().collect()
    }

    /// Brokers that a mirror has seen, and that the source's name servers no longer list.
    pub(super) fn vanished_brokers(&self) -> Vec<String> {
        let cluster = self.source_cluster();
        let mut seen = self.ledger.seen_source_brokers();
        seen.retain(|name| {
            !cluster.brokers.contains_key(name) && !self.options.removed_brokers.contains(name)
        });
        seen
    }

    /// The connection to the master of a broker of the source.
    pub(super) async fn source_connection(
        &self,
        broker: &str,
    ) -> anyhow::Result<Rc<SourceConnection>> {
        let cluster = self.source_cluster();
        let known = cluster
            .brokers
            .get(broker)
            .with_context(|| format!("the source has no broker {broker}"))?;
        known.connection(&self.source_connections).await
    }

    /// Whether a retry or dead letter was copied or skipped. `None`: neither, or its copy was deleted.
    pub(super) async fn is_copied(&self, key: LedgerKey<'_>) -> anyhow::Result<Option<bool>> {
        let targets = match self.ledger.get(key)? {
            None => return Ok(None),
            Some(CopyOutcome::Final(is_copied)) => return Ok(Some(is_copied)),
            Some(CopyOutcome::CopiedTo(targets)) => targets,
        };
        for it in targets {
            if self.targets.first_seen_id(&it.broker, it.kind, &it.name).await? != Some(it.id) {
                return Ok(None);
            }
        }
        Ok(Some(true))
    }

    /// The route of a topic in the target, if it exists.
    pub(super) async fn target_route(&self, topic: &str) -> anyhow::Result<Option<TopicRoute>> {
        match self.admin.route(topic).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            route => Ok(Some(route?)),
        }
    }

    /// Where the copies of a source queue are, unless the topic with this route was created since.
    pub(super) fn current_queue_mapping(
        &self,
        from: &Queue,
        route: &TopicRoute,
    ) -> anyhow::Result<Option<QueueMapping>> {
        let mut masters = route.brokers.iter().chain(&route.away).filter(|on| on.broker_id == 0);
        let known = self.ledger.get::<QueueMapping>(LedgerKey::QueueMapping(from))?;
        // A broker that is missing from the route may be offline.
        let is_current = |to: &QueueMapping| {
            masters.find(|on| *on.broker == to.broker).is_none_or(|on| on.topic_id == to.topic_id)
        };
        Ok(known.filter(is_current))
    }
}
