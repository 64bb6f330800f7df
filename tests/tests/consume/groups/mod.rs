//! Consumer groups: start offsets, resets,
//! queue assignment, lag, and pull and broadcasting consumers.

mod assignment;
mod batches;
mod broadcasting;
mod draining;
mod lag;
mod leases;
mod pull;
mod readers;
mod reset;
mod rollout;
mod start;
mod start_at_last;

use crate::consume::support::DeliveryLog;
use ringmq::{Client, PullConsumer, PushConsumer};
use ringmq_test_kit::messages::{pull_from_first, push_from_first};
use std::future::pending;
use std::time::Duration;

/// Lets a fixed time pass, where there is no condition to wait for.
async fn let_time_pass(time: Duration) {
    let _ = tokio::time::timeout(time, pending::<()>()).await;
}

fn numbered_bodies(range: std::ops::Range<u32>) -> impl Iterator<Item = String> {
    range.map(|n| format!("{n:05}"))
}

/// Starts a push consumer that records every message in `seen`, and never fails.
async fn start_recording_member(
    client: &Client,
    group: &str,
    topic: &str,
    seen: &DeliveryLog,
) -> PushConsumer {
    push_from_first(client, group, topic).listen(seen.accepting()).await.unwrap()
}

async fn start_polling_member(client: &Client, group: &str, topic: &str) -> PullConsumer {
    pull_from_first(client, group, topic).build().await.unwrap()
}
