//! The lag of a consumer group in one topic, for autoscalers.
//!
//! Invariant: the number is never too small. If a queue cannot be counted, the request fails.

use crate::problem::{HttpProblem, Result};
use crate::query::QueryParams;
use crate::to_json;
use hyper::StatusCode;
use ringmq::{ClientSubscription, LagBounds, QueueLag};
use ringmq_access::{AclResource, Action};
use ringmq_gateway_base::GatewayBase;
use ringmq_gateway_base::users::UserClient;
use ringmq_schema::names::check_topic;
use serde::Serialize;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// A result is served for this long after its count has begun.
const CACHE_TIME: Duration = Duration::from_secs(5);
/// How long a broker may apply an SQL filter to one queue.
const COUNT_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct LagRequest {
    group: String,
    topic: String,
}

#[derive(Clone, Copy, Serialize)]
struct LagJson {
    /// With the group's retries that are due, because only a consumer can finish them.
    messages: u64,
    seconds: u64,
    consumers: usize,
}

/// When a count began, and its result.
type CachedLag = (Instant, Arc<OnceCell<LagJson>>);

/// Recent results, which all users share: each request is authorized by itself.
#[derive(Default)]
pub(crate) struct LagCache(Mutex<HashMap<LagRequest, CachedLag>>);

impl LagRequest {
    pub(crate) fn new(group: String, query: &QueryParams) -> Result<LagRequest> {
        let topic = query.required_topic()?;
        check_topic(topic).map_err(HttpProblem::bad_request)?;
        Ok(LagRequest { group, topic: topic.to_owned() })
    }

    pub(crate) async fn run(
        &self,
        base: &GatewayBase,
        cache: &LagCache,
        user_client: &UserClient,
    ) -> Result<String> {
        for resource in [AclResource::Group(&self.group), AclResource::for_topic(&self.topic)] {
            if let Some(denial) = user_client.denial(base, Action::Get, resource).await {
                return Err(HttpProblem::new(StatusCode::FORBIDDEN, denial));
            }
        }
        let cell = {
            let mut all = cache.0.lock().expect("nothing panics with it locked");
            all.retain(|_, (begun, _)| begun.elapsed() < CACHE_TIME);
            let new = || (Instant::now(), Arc::default());
            Arc::clone(&all.entry(self.clone()).or_insert_with(new).1)
        };
        Ok(to_json(cell.get_or_try_init(|| self.count(base)).await?))
    }

    async fn count(&self, base: &GatewayBase) -> Result<LagJson> {
        let LagRequest { group, topic } = self;
        let bounds = LagBounds::default().time(COUNT_TIME_MAX);
        let queues = ringmq::gateway::lag_in_topic(&base.admin, group, topic, bounds).await?;
        let is_own =
            |it: &ClientSubscription| it.group.as_ref() == Some(group) && it.topic == *topic;
        let clients = base.admin.clients().await?;
        Ok(LagJson {
            messages: queues.iter().map(messages_at_most).sum(),
            seconds: queues
                .iter()
                .filter_map(|queue| queue.age)
                .max()
                .unwrap_or_default()
                .as_secs(),
            consumers: clients.iter().filter(|it| it.subscriptions.iter().any(is_own)).count(),
        })
    }
}

/// Where the broker has not counted to the end, every message after the committed offset counts.
fn messages_at_most(queue: &QueueLag) -> u64 {
    let begin = queue.committed.unwrap_or(0).max(queue.min_offset);
    if queue.at_least { queue.jumps.count(begin..queue.max_offset) } else { queue.messages }
}
