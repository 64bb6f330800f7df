//! What the tests of consumers and producers share, beside the test kit.

use ringmq::{Client, ConsumeFrom, Filter, PullConsumer, Record};
use ringmq_test_kit::messages::{body_number, body_text, read_topic};
use ringmq_test_kit::{
    BoxedFuture, Cluster, ClusterBuilder, WAIT_TIMEOUT, sorted, until, until_ok,
};
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{AcquireError, Semaphore};

pub(crate) const CLOSE_TIMEOUT: Duration = WAIT_TIMEOUT;
pub(crate) const GROUP: &str = "billing";
/// The dead-letter topic of [`GROUP`].
pub(crate) const DLQ_TOPIC: &str = "%DLQ%billing";

/// Starts a cluster and runs a test. Afterwards the client and the brokers must stop cleanly.
pub(crate) fn with_cluster(builder: ClusterBuilder, test: impl AsyncFnOnce(&Cluster, &Client)) {
    let cluster = builder.start();
    cluster.run(async |client| test(&cluster, &client).await);
    cluster.shut_down();
}

/// A pull consumer that is assigned each queue of these topics, from its first message on.
pub(crate) async fn assign_all(client: &Client, topics: &[&str], filter: Filter) -> PullConsumer {
    let mut builder = client.pull_consumer("audit").from(ConsumeFrom::First);
    for topic in topics {
        for stats in client.admin().topic_stats(topic).await.unwrap() {
            builder = builder.assign(stats.queue, filter.clone());
        }
    }
    builder.build().await.unwrap()
}

/// A listener that always succeeds.
pub(crate) async fn accept_all(_: Record) -> Result<(), Infallible> {
    Ok(())
}

/// The records that listeners received, in order, each with its arrival time.
#[derive(Clone, Default)]
pub(crate) struct DeliveryLog(pub(crate) Arc<Mutex<Vec<(Record, Instant)>>>);

impl DeliveryLog {
    pub(crate) fn add(&self, record: &Record) {
        self.0.lock().unwrap().push((record.clone(), Instant::now()));
    }

    /// A listener that logs each record, and then calls `listener`.
    pub(crate) fn logging<T, L: Fn(Record) -> T>(
        &self,
        listener: L,
    ) -> impl Fn(Record) -> T + use<T, L> {
        let log = self.clone();
        move |record| {
            log.add(&record);
            listener(record)
        }
    }

    /// A listener that logs each record, and succeeds.
    pub(crate) fn accepting(&self) -> impl Fn(Record) -> Ready<Result<(), Infallible>> + use<> {
        self.logging(|_| ready(Ok(())))
    }

    /// A listener that logs each record, and succeeds as soon as the gate has a permit.
    pub(crate) fn waiting_for(
        &self,
        gate: &Arc<Semaphore>,
    ) -> impl Fn(Record) -> BoxedFuture<Result<(), AcquireError>> + use<> {
        let gate = Arc::clone(gate);
        self.logging(move |_| -> BoxedFuture<_> {
            let gate = Arc::clone(&gate);
            Box::pin(async move { gate.acquire().await.map(drop) })
        })
    }

    pub(crate) fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    /// Waits for at least `count` deliveries.
    pub(crate) async fn wait_for(&self, count: usize) {
        until(&format!("{count} messages are delivered"), async || self.count() >= count).await;
    }

    pub(crate) fn clear(&self) {
        self.0.lock().unwrap().clear();
    }

    pub(crate) fn with_times(&self) -> Vec<(Record, Instant)> {
        self.0.lock().unwrap().clone()
    }

    pub(crate) fn records(&self) -> Vec<Record> {
        self.map(Record::clone)
    }

    pub(crate) fn bodies_and_attempts(&self) -> Vec<(String, u32)> {
        self.map(|record| (body_text(record), record.delivery_attempt()))
    }

    pub(crate) fn sorted_bodies(&self) -> Vec<String> {
        sorted(self.map(body_text))
    }

    pub(crate) fn sorted_numbers(&self) -> Vec<u64> {
        sorted(self.map(body_number))
    }

    pub(crate) fn map<T>(&self, part: impl Fn(&Record) -> T) -> Vec<T> {
        self.0.lock().unwrap().iter().map(|(record, _)| part(record)).collect()
    }
}

/// Waits for exactly `count` dead letters of [`GROUP`], and returns them.
pub(crate) async fn dead_letters(client: &Client, count: usize) -> Vec<Record> {
    until_ok("dead letters come", async || {
        let stats = client.admin().topic_stats(DLQ_TOPIC).await.unwrap_or_default();
        let stored: u64 = stats.iter().map(|stat| stat.max_offset).sum();
        if stored >= count as u64 { Ok(()) } else { Err(format!("{stored} of {count}")) }
    })
    .await;
    let all = Vec::from_iter(read_topic(client, DLQ_TOPIC).await.into_values().flatten());
    assert_eq!(all.len(), count);
    all
}

/// Waits until [`GROUP`] has committed everything of its topics, and no message is delayed.
pub(crate) async fn wait_for_no_lag(client: &Client) {
    until_ok("everything is consumed", async || {
        let lag = client.admin().lag(GROUP).await.map_err(|error| error.to_string())?;
        let is_consumed = !lag.is_empty() && lag.iter().all(|it| it.messages + it.delayed == 0);
        if is_consumed { Ok(()) } else { Err(format!("{lag:?}")) }
    })
    .await;
}
