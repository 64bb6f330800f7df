//! What the tasks of a mirror, and a check, share. They all run on one thread.

use super::Mirror;
use super::cluster::{Broker, Cluster};
use super::errors::{Logged, Outage};
use super::ledger::{Assignment, Key, Ledger, Outcome};
use super::source::{Link, Servers};
use super::targets::Targets;
use anyhow::{Context as _, anyhow};
use ringmq::{Admin, Client, ErrorKind, Queue, TopicRoute};
use std::cell::RefCell;
use std::rc::Rc;

/// See the module.
pub(super) struct Context {
    pub(super) options: Mirror,
    pub(super) client: Client,
    pub(super) admin: Admin,
    pub(super) servers: Servers,
    pub(super) ledger: Ledger,
    pub(super) targets: Targets,
    cluster: RefCell<Rc<Cluster>>,
    logged: Logged,
}

impl Context {
    /// Fails before it creates anything if the source cannot be reached, or lacks a topic that is named.
    pub(super) async fn open(options: &Mirror, client: &Client) -> anyhow::Result<Context> {
        let servers = Servers::new(&options.source);
        let cluster = Cluster::default().discover(&servers).await?;
        let topics = cluster.topics(&options.topics);
        let missing = options.topics.iter().find(|name| !topics.contains(name.as_str()));
        let missing = missing.filter(|_| cluster.brokers.values().all(|on| on.master.is_ok()));
        let unknown = |topic| anyhow!("the source has no topic {topic}");
        if let Some(missing) = missing
            && !Ledger::exists(client).await?
        {
            return Err(unknown(missing));
        }
        let logged = Logged::default();
        let mut outage = Outage::new(options.max_outage, &logged);
        let cx = Context {
            options: options.clone(),
            client: client.clone(),
            admin: client.admin(),
            ledger: outage.outlast(async || Ledger::open(client).await).await?,
            cluster: RefCell::new(Rc::new(cluster)),
            targets: Targets::new(client.admin()),
            servers,
            logged,
        };
        // A broker that is offline may have the topic.
        missing
            .filter(|_| cx.vanished_brokers().is_empty())
            .map_or(Ok(cx), |missing| Err(unknown(missing)))
    }

    pub(super) fn outage(&self) -> Outage {
        Outage::new(self.options.max_outage, &self.logged)
    }

    /// The source as it was seen last.
    pub(super) fn cluster(&self) -> Rc<Cluster> {
        Rc::clone(&self.cluster.borrow())
    }

    pub(super) async fn discover(&self) -> anyhow::Result<()> {
        let cluster = self.cluster().discover(&self.servers).await?;
        self.cluster.replace(Rc::new(cluster));
        Ok(())
    }

    /// The brokers of the source, without those that are gone for good.
    pub(super) fn brokers(&self) -> Vec<Broker> {
        let cluster = self.cluster();
        let is_gone =
            |on: &Broker| on.master.is_err() && self.options.removed_brokers.contains(&on.name);
        cluster.brokers.values().filter(|on| !is_gone(on)).cloned().collect()
    }

    /// Brokers that a mirror has seen, and of which the source's name servers say nothing.
    pub(super) fn vanished_brokers(&self) -> Vec<String> {
        let (cluster, mut seen) = (self.cluster(), self.ledger.brokers());
        seen.retain(|name| {
            !cluster.brokers.contains_key(name) && !self.options.removed_brokers.contains(name)
        });
        seen
    }

    /// The connection to the master of a broker of the source.
    pub(super) async fn link(&self, broker: &str) -> anyhow::Result<Rc<Link>> {
        let cluster = self.cluster();
        let known = cluster
            .brokers
            .get(broker)
            .with_context(|| format!("the source has no broker {broker}"))?;
        known.link(&self.servers).await
    }

    /// Whether a retry or dead letter was copied or skipped. `None`: neither, or its copy was deleted.
    pub(super) async fn is_copied(&self, key: Key<'_>) -> anyhow::Result<Option<bool>> {
        let targets = match self.ledger.get(key)? {
            None => return Ok(None),
            Some(Outcome::Final(is_copied)) => return Ok(Some(is_copied)),
            Some(Outcome::CopiedTo(targets)) => targets,
        };
        for it in targets {
            if self.targets.id(&it.broker, it.kind, &it.name).await? != Some(it.id) {
                return Ok(None);
            }
        }
        Ok(Some(true))
    }

    /// The route of a topic here, if it exists.
    pub(super) async fn route(&self, topic: &str) -> anyhow::Result<Option<TopicRoute>> {
        match self.admin.route(topic).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            route => Ok(Some(route?)),
        }
    }

    /// Where the copies of a source queue are, unless the topic with this route was created since.
    pub(super) fn assignment(
        &self,
        from: &Queue,
        route: &TopicRoute,
    ) -> anyhow::Result<Option<Assignment>> {
        let mut masters = route.brokers.iter().chain(&route.away).filter(|on| on.broker_id == 0);
        let known = self.ledger.get::<Assignment>(Key::Queue(from))?;
        // A broker that the route lacks may be offline.
        let is_current = |to: &Assignment| {
            masters.find(|on| *on.broker == to.broker).is_none_or(|on| on.topic_id == to.topic_id)
        };
        Ok(known.filter(is_current))
    }
}
