//! Starts the group of a simple consumer at its targets, so that it gets every later message.

use super::super::targets::PopTarget;
use super::{GroupStartAtTarget, NOT_READY_BACKOFF, PopEngine};
use crate::boxed::BoxFuture;
use crate::connection::ResponseFrame;
use crate::consumer::ConsumeFrom;
use crate::consumer::group_start::{STRAGGLER_TIMEOUT, uses_start_offsets};
use crate::error::{Error, ErrorKind, Result};
use crate::queues::AT_FIRST;
use crate::race::join_with_grace;
use futures_util::future::join_all;
use ringmq_schema::error::Status;
use ringmq_schema::pop::{PopAnswer, PopQueue};
use std::time::{Duration, Instant};

/// Value of `start` in a `Pop` that selects the group's recorded start offsets.
const AT_GROUP_START: i64 = -3;

impl PopEngine {
    /// Starts the group at every target where it has not started yet.
    pub(in super::super) fn start_group_on_all(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for subscription in &self.settings.subscriptions {
                self.routes.get(&subscription.topic).await?;
            }
            if let Some(retries) = &self.settings.retries {
                // Most groups have no retry topic. Its route is followed from here on, should it appear.
                let _ = self
                    .routes
                    .get_until(&retries.topic, Instant::now() + self.rpc.timeout, |_| true)
                    .await;
            }
            let topics = self.settings.subscriptions.iter().map(|subscription| &subscription.topic);
            self.group_starts.record_start_on_all_brokers(&self.routes, topics).await?;
            self.targets.invalidate();
            let targets = self.targets();
            let mut starts = Vec::new();
            for target in targets.iter().filter(|target| !target.is_retries) {
                starts.push(self.start_group_with_retry(target));
            }
            let mut any = false;
            let mut first = None;
            let started = join_with_grace(starts, STRAGGLER_TIMEOUT, |started| {
                any |= started.is_ok();
                if let Err(error) = started {
                    first.get_or_insert(error);
                }
                any
            });
            // On an offline or unresponsive broker, the group starts with the next request to it.
            let have_all_responded = started.await;
            match first {
                Some(error) if !any || !error.is_retryable() => return Err(error),
                _ if !have_all_responded => self.await_slow_targets_if_filters_differ().await,
                _ => {}
            }
            Ok(())
        })
    }

    /// A slow broker lets other filters of the group skip messages until it knows this consumer's.
    async fn await_slow_targets_if_filters_differ(&self) {
        let targets = self.targets();
        let subscribed = targets.iter().filter(|target| !target.is_retries);
        let (started, slow): (Vec<_>, Vec<_>) =
            subscribed.partition(|it| self.lock().group_start_by_target.contains_key(&it.key()));
        // The other filter may have come during the wait.
        let filters_differ = async |target: &PopTarget| {
            let response = self.renew_filter(target).await?;
            Ok::<_, Error>(response.read::<PopAnswer<'_>>("subscribe")?.filters_differ())
        };
        let waiting = async {
            let results = join_all(started.iter().map(|target| filters_differ(target))).await;
            if results.iter().all(|result| matches!(result, Ok(false))) {
                return true;
            }
            let starts = join_all(slow.iter().map(|target| self.start_group_with_retry(target)));
            starts.await.iter().all(Result::is_ok)
        };
        if tokio::time::timeout(self.rpc.timeout, waiting).await != Ok(true) {
            tracing::warn!(
                group = self.settings.group,
                "a broker does not respond: until it does, consumers of this group with other \
                 filters can skip messages there that this consumer wants"
            );
        }
    }

    async fn renew_filter(&self, target: &PopTarget) -> Result<ResponseFrame> {
        let started = self.start_group(target).await?;
        self.send_pop(target, started, &[], 0, Duration::ZERO).await
    }

    /// Tells the brokers that the consumer's filters are still in use, although it receives nothing.
    pub(in super::super) async fn renew_filters(&self) {
        let targets = self.targets();
        let subscribed = targets.iter().filter(|target| !target.is_retries);
        let renewals = join_all(subscribed.map(|target| self.renew_filter(target))).await;
        for error in renewals.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "cannot renew a filter");
        }
    }

    /// Starts the group at a target, and retries while the shard does not know the topic or the
    /// group yet.
    async fn start_group_with_retry(&self, target: &PopTarget) -> Result<GroupStartAtTarget> {
        let deadline = Instant::now() + self.rpc.timeout;
        loop {
            match self.start_group(target).await {
                Err(error)
                    if error.is_retryable()
                        && error.kind() != ErrorKind::Unreachable
                        && Instant::now() < deadline =>
                {
                    tokio::time::sleep(error.retry_after().unwrap_or(NOT_READY_BACKOFF)).await;
                }
                ended => return ended,
            }
        }
    }

    /// Starts the group at a target, unless that was done in this incarnation of the broker.
    pub(super) async fn start_group(&self, target: &PopTarget) -> Result<GroupStartAtTarget> {
        if let Some(started) = self.lock().group_start_by_target.get(&target.key())
            && started.broker_incarnation == target.broker_incarnation
        {
            return Ok(*started);
        }
        let group_id =
            self.rpc.get_or_create_group_id(&target.broker, &self.settings.group).await?;
        self.record_start_offsets(target, group_id).await?;
        let mut queues = Vec::new();
        if let Some(from @ ConsumeFrom::Time(_)) = self.consume_from(target) {
            let at_ms = from.search_timestamp_ms();
            let searches: Vec<_> =
                target.queues.keys().map(|q| (target.topic_id, *q, at_ms)).collect();
            for found in self.rpc.search_offsets(&target.broker, target.shard, &searches).await? {
                match Status::from_code(found.status()) {
                    Status::Ok => {
                        queues.push(PopQueue::new(found.queue(), 0, found.offset() as i64));
                    }
                    status => return Err(Error::from_status("search offsets", status)),
                }
            }
        }
        let started =
            GroupStartAtTarget { group_id, broker_incarnation: target.broker_incarnation };
        self.send_pop(target, started, &queues, 0, Duration::ZERO).await?;
        self.lock().group_start_by_target.insert(target.key(), started);
        Ok(started)
    }

    /// Has the broker record the group's start offsets, if the consumer uses them.
    async fn record_start_offsets(&self, target: &PopTarget, group_id: u32) -> Result<()> {
        if !uses_start_offsets(self.consume_from(target)) {
            return Ok(());
        }
        let route = self.routes.cached_if_online(&target.topic);
        match route.as_ref().and_then(|route| route.master(&target.broker)) {
            Some(broker) => {
                self.group_starts.record_start_on_broker(broker, &target.topic, group_id).await
            }
            None => {
                let text = "the topic's route does not name the broker at the moment";
                Err(Error::new(ErrorKind::Unreachable, "receive", text).on(target.name()))
            }
        }
    }

    fn consume_from(&self, target: &PopTarget) -> Option<ConsumeFrom> {
        // All messages in the retry topic are still to be consumed.
        if target.is_retries { Some(ConsumeFrom::First) } else { self.settings.from }
    }

    /// Where the group starts in a queue from which it has not popped. Without start offsets, that is
    /// the first message: queues that are added later have no earlier ones.
    pub(super) fn start_of(&self, target: &PopTarget) -> i64 {
        if uses_start_offsets(self.consume_from(target)) { AT_GROUP_START } else { AT_FIRST }
    }
}
