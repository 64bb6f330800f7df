//! Long polls. Each shard with held queues has a loop for them.
//!
//! The next fetch is sent before the records of the last one are processed, and in a backlog
//! even before they are verified (`feed/early_fetch.rs`). Queues that need records while a poll
//! waits at the broker get a poll of their own. When that returns, they join the others.

use super::feed::{FetchPlan, QueueFetchEntry};
use super::fetch_path::{FetchPath, SHARING_SHARDS_MIN, ShardTraffic};
use super::fetch_request::{ShardFetch, send_fetch};
use super::queue_assignment::AssignmentId;
use super::reader::QueueConsumer;
use super::slaves::FetchSource;
use crate::connection::ResponseFrame;
use crate::error::{ErrorKind, Result};
use crate::queues::BrokerShard;
use crate::types::Queue;
use futures_util::future::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Backoff after access was denied. The permission may return, and each denial is a line in the
/// audit log.
const DENIED_BACKOFF: Duration = Duration::from_secs(1);
/// How long a poll waits at the broker.
const LONG_POLL_WAIT: Duration = Duration::from_secs(15);
/// With this many waiting polls at a shard, new ones are short, so that their queues soon share a
/// poll again.
const SHORT_POLL_THRESHOLD: usize = 4;
/// Wait time of a poll once [`SHORT_POLL_THRESHOLD`] is reached, or while others wait for its position.
const SHORT_POLL_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of pending long polls at a shard.
const PENDING_POLLS_MAX: usize = 16;
/// Backoff after a fetch that failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

impl QueueConsumer {
    /// Returns what wakes the fetch loop of a shard. Starts the loop if necessary.
    pub(super) fn fetch_waker(self: &Arc<Self>, place: &BrokerShard) -> Arc<Notify> {
        let mut fetchers = self.fetch_wakers.lock().expect("nothing panics with it locked");
        let key = (Arc::clone(&place.broker), place.shard);
        let begin = || {
            let wake = Arc::new(Notify::new());
            let reader = Arc::clone(self);
            let (broker, shard) = key.clone();
            let fetching = run_fetch_loop(reader, broker, shard, Arc::clone(&wake));
            self.spawn_on(&self.application_runtime, fetching);
            wake
        };
        Arc::clone(fetchers.entry(key.clone()).or_insert_with(begin))
    }
}

/// Fetches from the held queues of a shard until the consumer stops.
async fn run_fetch_loop(
    reader: Arc<QueueConsumer>,
    broker: Arc<str>,
    shard: u16,
    wake: Arc<Notify>,
) {
    let traffic = Mutex::new(ShardTraffic::new(Instant::now()));
    let mut path = FetchPath::Direct;
    let mut shards = None;
    let mut polls = FuturesUnordered::new();
    let start_poll = |plan: &Arc<FetchPlan>, path: &FetchPath, wait| {
        let fetch = ShardFetch { broker: &broker, shard, path: path.clone() };
        Box::pin(long_poll(&reader, fetch, &traffic, Arc::clone(plan), wait))
    };
    let mut sent_early: Option<(Arc<FetchPlan>, _)> = None;
    loop {
        let mut retry_at = None;
        let early = sent_early.take();
        if polls.len() < PENDING_POLLS_MAX {
            match reader.buffer.plan_fetch(&broker, shard) {
                Ok(plan) => {
                    // A position passes what the filter leaves out only when the poll ends.
                    let is_awaited = |it: &QueueFetchEntry| {
                        !it.filter.is_all() && reader.routes.holds_up_children(&it.name, it.offset)
                    };
                    let wait = if polls.len() < SHORT_POLL_THRESHOLD
                        && !plan.queues.iter().any(is_awaited)
                    {
                        LONG_POLL_WAIT
                    } else {
                        SHORT_POLL_WAIT
                    };
                    shards = shards.or_else(|| shard_count(&reader, &broker, &plan));
                    path = match shards {
                        Some(..SHARING_SHARDS_MIN) => FetchPath::Direct,
                        _ => lock(&traffic).next_path(path, &reader.rpc.pool, &broker, shard),
                    };
                    let plan = Arc::new(plan);
                    let poll = match early {
                        Some((predicted, poll)) if plan.is_served_by(&predicted) => poll,
                        _ => start_poll(&plan, &path, wait),
                    };
                    polls.push(poll.map(move |response| (plan, response)));
                    continue;
                }
                Err(at) => {
                    retry_at = at;
                    // The queues may have gone to other members, and then no fetch follows.
                    if polls.is_empty() && !reader.buffer.has_queues_on(&broker, shard) {
                        path = FetchPath::Direct;
                    }
                }
            }
        }
        drop(early);
        tokio::select! {
            Some((plan, response)) = polls.next(), if !polls.is_empty() => {
                if let Ok(response) = &response
                    && let Some(next) = reader.buffer.predict_next_fetch(&broker, shard, &plan, response)
                {
                    let next = Arc::new(next);
                    let mut poll = start_poll(&next, &path, SHORT_POLL_WAIT);
                    // This writes the request.
                    sent_early = poll.as_mut().now_or_never().is_none().then_some((next, poll));
                }
                handle_fetch_result(&reader, &broker, shard, &plan, response);
            }
            () = wake.notified() => {}
            () = sleep_until(retry_at) => {}
            () = reader.wait_stopping() => return,
        }
    }
}

/// The number of a broker's shards, if the routes have the broker.
fn shard_count(reader: &QueueConsumer, broker: &str, plan: &FetchPlan) -> Option<u16> {
    let route = reader.routes.cached_or_empty(&plan.queues.first()?.name.topic)?;
    route.master(broker).map(|master| master.shards)
}

fn lock(traffic: &Mutex<ShardTraffic>) -> MutexGuard<'_, ShardTraffic> {
    traffic.lock().expect("nothing panics with it locked")
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

fn handle_fetch_result(
    reader: &Arc<QueueConsumer>,
    broker: &Arc<str>,
    shard: u16,
    plan: &FetchPlan,
    response: Result<ResponseFrame>,
) {
    let mut withheld = Vec::new();
    let withhold = |id, queue: &Queue| {
        let is_child = !reader.routes.parents_of(queue).is_empty();
        withheld.extend(is_child.then_some(id));
        is_child
    };
    let applied = response.and_then(|response| {
        reader.buffer.buffer_response_and_drop_fenced(plan, &response, withhold)
    });
    withheld.into_iter().for_each(|id| reader.spawn(Arc::clone(reader).open_after_parents(id)));
    match applied {
        Ok(fenced) => {
            let place = BrokerShard { broker: Arc::clone(broker), shard };
            fenced.into_iter().for_each(|id: AssignmentId| reader.handle_fenced(id, &place));
        }
        Err(error) => {
            reader.buffer.fail_fetch(plan);
            if matches!(
                error.kind(),
                ErrorKind::Invalid
                    | ErrorKind::BadFilter
                    | ErrorKind::Denied
                    | ErrorKind::SubscriptionMismatch
            ) {
                tracing::error!(%error, %broker, shard, "the broker permanently refuses a fetch");
                reader.buffer.set_fetch_error(error);
            } else {
                tracing::debug!(%error, %broker, shard, "fetch failed");
            }
        }
    }
}

async fn long_poll(
    reader: &Arc<QueueConsumer>,
    fetch: ShardFetch<'_>,
    traffic: &Mutex<ShardTraffic>,
    plan: Arc<FetchPlan>,
    wait: Duration,
) -> Result<ResponseFrame> {
    let response = fetch_from_replica(reader, &fetch, traffic, &plan, wait).await;
    if let Ok(response) = &response {
        lock(traffic).count_response(response.records().len(), Instant::now());
    }
    if let Err(error) = &response {
        let backoff_min =
            if error.kind() == ErrorKind::Denied { DENIED_BACKOFF } else { RETRY_BACKOFF };
        tokio::time::sleep(error.retry_after().unwrap_or(backoff_min).max(backoff_min)).await;
    }
    response
}

async fn fetch_from_replica(
    reader: &QueueConsumer,
    fetch: &ShardFetch<'_>,
    traffic: &Mutex<ShardTraffic>,
    plan: &FetchPlan,
    wait: Duration,
) -> Result<ResponseFrame> {
    let source = reader.choose_master_or_fetch_slave(fetch, plan).await;
    let connection = match source.inspect_err(|_| lock(traffic).count_failure_to_connect())? {
        FetchSource::Master(connection) => connection,
        FetchSource::SlaveResponse(response) => return Ok(response),
    };
    let response =
        send_fetch(reader, &connection, fetch, plan, wait).await.inspect_err(|error| {
            if fetch.path.is_shared() {
                lock(traffic).count_shared_failure(error, Instant::now());
            }
        })?;
    reader.record_master_hint(fetch.broker, fetch.shard, &response);
    Ok(response)
}
