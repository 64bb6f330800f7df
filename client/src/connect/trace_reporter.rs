//! Sends trace reports to the brokers through a separate client, so that they share no connections
//! and no send window with the application's messages.

use super::ClientBuilder;
use crate::client::Client;
use crate::error::{ErrorKind, Result};
use crate::producer::Producer;
use crate::trace::{TraceCounters, TraceEntry, TraceReport};
use crate::types::{Flush, MessageType, TopicSpec};
use ringmq_schema::names::TRACE_TOPIC;
use ringmq_schema::trace::{QUEUES, RETENTION_BYTES};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

/// Maximum number of reports sent in one batch. Further ones queue up meanwhile.
const BATCH_REPORTS_MAX: usize = 512;
/// Backoff after reports could not be sent.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Timeout for shutting down the reporter's client.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long brokers keep reports, until an operator changes the topic.
const RETENTION: Duration = Duration::from_secs(3 * 24 * 3600);

/// The client and producer that send trace reports. Created for the first report.
struct TraceReporter {
    client: Client,
    producer: Producer,
    /// Address of this host, as name servers see it unless there is NAT in between.
    local_address: Option<String>,
}

/// Sends reports until all senders are gone. The type of the future is hidden: connecting starts
/// this task, and this task connects.
pub(super) fn run(
    settings: ClientBuilder,
    mut waiting: mpsc::Receiver<TraceEntry>,
    counts: Arc<TraceCounters>,
) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(async move {
        let mut reporter = None;
        let mut reports = Vec::new();
        while waiting.recv_many(&mut reports, BATCH_REPORTS_MAX).await > 0 {
            let count = reports.len() as u64;
            let sent = send_reports(&settings, &mut reporter, reports.drain(..)).await;
            counts.pending_reports.fetch_sub(count, Ordering::Relaxed);
            let Err((lost, error)) = sent else { continue };
            let lost = lost.min(count);
            counts.dropped_reports.fetch_add(lost, Ordering::Relaxed);
            tracing::warn!(lost, %error, "reports of the message trace were dropped");
            // The topic may be gone, or be on other brokers now.
            reporter = None;
            if !waiting.is_closed() {
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
        if let Some(TraceReporter { client, .. }) = reporter {
            // Every send has completed, so the result does not matter.
            let _ = client.shutdown(CLOSE_TIMEOUT).await;
        }
    })
}

/// Sends these reports together. The error has the number of those that were lost.
async fn send_reports(
    settings: &ClientBuilder,
    reporter: &mut Option<TraceReporter>,
    reports: impl Iterator<Item = TraceEntry>,
) -> Result<(), (u64, crate::Error)> {
    let reporter = match reporter {
        Some(reporter) => reporter,
        None => {
            reporter.insert(connect_reporter(settings).await.map_err(|error| (u64::MAX, error))?)
        }
    };
    let sending = reports.map(|(id, report)| {
        let report = TraceReport { address: reporter.local_address.clone(), ..report };
        reporter.producer.send(report.to_message(id))
    });
    let sent = futures_util::future::join_all(sending).await;
    let lost = sent.iter().filter(|sent| sent.is_err()).count() as u64;
    sent.into_iter().find_map(Result::err).map_or(Ok(()), |error| Err((lost, error)))
}

/// Connects, and creates the topic if no broker has it.
async fn connect_reporter(settings: &ClientBuilder) -> Result<TraceReporter> {
    let client = settings.clone().connect().await?;
    let admin = client.admin();
    if !admin.topics(TRACE_TOPIC).await?.iter().any(|topic| topic == TRACE_TOPIC) {
        let spec = TopicSpec::new(TRACE_TOPIC).queues(QUEUES).flush(Flush::Async);
        let spec = spec.message_type(MessageType::Normal);
        let spec = spec.retention(RETENTION).retention_bytes(RETENTION_BYTES);
        match admin.create_topic(spec).await {
            // An operator chose its settings.
            Err(error) if error.kind() == ErrorKind::Exists => {}
            created => created?,
        }
    }
    let producer = client.producer("ringmq-trace").build().await?;
    let address = local_address_towards(&settings.name_servers).await;
    Ok(TraceReporter { client, producer, local_address: address })
}

/// The address from which this host reaches the first of these servers. Nothing is sent for that.
async fn local_address_towards(servers: &str) -> Option<String> {
    let server = servers.split([';', ',']).map(str::trim).find(|server| !server.is_empty())?;
    let server = tokio::net::lookup_host(server).await.ok()?.next()?;
    let any = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).await.ok()?;
    socket.connect(server).await.ok()?;
    Some(socket.local_addr().ok()?.ip().to_string())
}
