//! Copies topics of a RocketMQ cluster while both clusters are in use.
//!
//! Invariants:
//! - a queue there has one queue here, in which its messages keep their order;
//! - each copy says which message it is a copy of. So the copies themselves say where the next run
//!   continues: none is missing and none is there twice, however a run ended.

mod copying;
mod progress;
pub(crate) mod records;
mod resume;
mod routes;
mod source;

pub use progress::Progress;

use anyhow::{Context, bail};
use copying::Copier;
use ringmq::{Client, ErrorKind, MessageType, Queue, TopicSpec};
use routes::Route;
use source::Servers;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// What is copied.
#[derive(Debug, Clone)]
pub struct Mirror {
    /// Name servers of the RocketMQ cluster: `host:port`, separated by `;`.
    pub from: String,
    /// Which topics; empty: all but those that RocketMQ keeps for itself.
    pub topics: Vec<String>,
    /// Ends when everything is copied that was there at the start.
    pub until_end: bool,
    /// Leaves out messages that are beyond the limits of this cluster, instead of ending at them.
    pub skip_invalid: bool,
}

/// How often progress is reported.
const REPORTS: Duration = Duration::from_secs(1);

impl Mirror {
    /// Copies to the cluster of `client`, and reports how far each topic is. Without `until_end` this
    /// returns only if something is wrong that does not pass by itself.
    pub async fn run(self, client: &Client, report: impl Fn(&[Progress])) -> anyhow::Result<()> {
        let servers = Arc::new(Servers::new(&self.from));
        let names = match self.topics.is_empty() {
            true => routes::topics(&servers).await?,
            false => self.topics.clone(),
        };
        let mut copies = tokio::task::JoinSet::new();
        let mut all = Vec::new();
        for topic in names {
            let from = routes::route(&servers, &topic).await?;
            let to = create(client, &topic, &from).await?;
            let progress = Arc::new(progress::Counts::new(&topic, from.queues.len()));
            let copier =
                Copier::new(client, Arc::clone(&servers), Arc::clone(&progress), self.skip_invalid)
                    .await?;
            let copier = Arc::new(copier);
            all.push(progress);
            let places = resume::places(client, &servers, &from, &to).await?;
            for (queue, place) in places {
                copies.spawn(Arc::clone(&copier).copy(queue, place, self.until_end));
            }
        }
        let mut reports = tokio::time::interval_at(Instant::now() + REPORTS, REPORTS);
        let shown = || all.iter().map(|counts| counts.now()).collect::<Vec<_>>();
        loop {
            tokio::select! {
                ended = copies.join_next() => match ended {
                    Some(ended) => ended.context("a task that copies a queue ended")??,
                    None => break,
                },
                _ = reports.tick() => report(&shown()),
            }
        }
        report(&shown());
        Ok(())
    }
}

/// The queues that take the copies of a topic. Creates it with at least as many as the other one has.
async fn create(client: &Client, topic: &str, from: &Route) -> anyhow::Result<Vec<Queue>> {
    let admin = client.admin();
    let brokers = admin.brokers().await?.len().max(1);
    let each = from.queues.len().div_ceil(brokers).max(1) as u32;
    // Producers that move here may send delayed messages and transactions.
    let spec = TopicSpec::new(topic).queues(each).message_type(MessageType::Unspecified);
    match admin.create_topic(spec).await {
        Err(error) if error.kind() != ErrorKind::Exists => return Err(error.into()),
        _ => {}
    }
    let producer = client.producer("ringmq-mirror").build().await?;
    let mut queues = producer.queues(topic).await?;
    queues.sort_by_key(|queue| (queue.broker.clone(), queue.id));
    if queues.is_empty() {
        bail!("topic {topic} accepts no messages here: see `ringmq topic describe {topic}`");
    }
    Ok(queues)
}
