//! Topics that are created by sending to them.
//!
//! Invariants:
//! - a topic is created only if every broker allows that (`auto_create_topics`), and none is
//!   offline that may have it;
//! - a client never recreates a deleted topic that it has used.

use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::retry::RetryDeadline;
use crate::types::AutoCreateQueues;
use ringmq_schema::names;
use std::pin::Pin;
use std::time::Instant;

/// Waits until it is known which brokers have a topic; they need not be online. Creates a topic
/// that no broker has, with these queues, if the brokers allow that.
pub(super) fn resolve_or_create_topic<'a>(
    client: &'a Client,
    topic: &'a str,
    queues: AutoCreateQueues,
    deadline: Instant,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let mut unknown = match await_route(client, topic, deadline).await {
            Err(error) if error.kind() == ErrorKind::NotFound => error,
            found => return found,
        };
        if client.inner.routes().topic_ever_existed(topic) {
            unknown.set_message("the topic was deleted; create it again to send to it");
            return Err(unknown);
        }
        // All other names belong to the system.
        if names::check_application_topic(topic).is_err() {
            return Err(unknown);
        }
        let mut retry = RetryDeadline::until(deadline);
        let mut last = None;
        loop {
            let creating = create(client, topic, queues, deadline, &unknown);
            let error = match tokio::time::timeout_at(deadline.into(), creating).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => error,
                Err(cause) => {
                    let text = "the topic is new, and was not created before the deadline";
                    let late = || Error::new(ErrorKind::Timeout, "send", text).caused_by(cause);
                    return Err(last.unwrap_or_else(late).on(topic));
                }
            };
            last = Some(error.clone());
            retry.back_off(error).await?;
        }
    })
}

/// Like [`resolve_or_create_topic`], and postpones the deadline by stalls.
pub(super) fn resolve_for_send<'a>(
    client: &'a Client,
    topic: &'a str,
    queues: AutoCreateQueues,
    deadline: &'a mut Instant,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        loop {
            let until = *deadline;
            let mut finding = resolve_or_create_topic(client, topic, queues, until);
            match crate::deadline::timeout_excluding_stalls(deadline, Pin::new(&mut finding)).await
            {
                Ok(Err(error))
                    if error.is_retryable() && (until..*deadline).contains(&Instant::now()) => {}
                Ok(found) => return found,
                // The lookup times out by itself, with a more specific error.
                Err(_) => return finding.await,
            }
        }
    })
}

async fn await_route(client: &Client, topic: &str, deadline: Instant) -> Result<()> {
    let routes = client.inner.routes();
    let found = routes.get_until(topic, deadline, |route| !route.is_unknown()).await;
    found.map(drop).map_err(|error| error.during("send"))
}

/// Creates the topic. Returns `not_found_error` if a broker does not allow that.
async fn create(
    client: &Client,
    topic: &str,
    queues: AutoCreateQueues,
    deadline: Instant,
    not_found_error: &Error,
) -> Result<()> {
    let admin = client.admin();
    if !admin.brokers_want_topics().await? {
        return Err(not_found_error.clone());
    }
    // One task creates the topic for all that send to it at the same time.
    let _one_at_a_time = client.inner.auto_create_lock.lock().await;
    match await_route(client, topic, deadline).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        found => return found,
    }
    admin.auto_create_topic(topic, queues).await?;
    await_route(client, topic, deadline).await
}
