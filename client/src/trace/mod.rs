//! The message trace: clients report what happened to a share of all messages.
//!
//! Invariants:
//! - a report never holds up, fails or reorders a user's message. If there is no space for it, it
//!   is dropped and counted;
//! - clients with the same share report the same messages, because the id of a message decides;
//! - reports are not traced themselves: the client that sends them has no trace.

mod delivery;
mod report;

pub(crate) use delivery::{DeliveryTrace, begin_delivery};
pub use report::{TraceReport, TraceResult};

use crate::boxed::BoxFuture;
use crate::error::{Error, Result};
use crate::registration::display_name;
use crate::types::MessageId;
use ringmq_schema::checksum::crc32;
use ringmq_schema::limits::LAST_ERROR_BYTES_MAX;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Maximum number of reports that wait to be sent: with the longest errors, about 6 MiB.
const QUEUED_REPORTS_MAX: usize = 4096;

/// A report and the message that it is about.
pub(crate) type TraceEntry = (MessageId, TraceReport);

/// Samples messages, and passes the reports about them to the task that sends them.
pub(crate) struct MessageTracer {
    /// A message is traced if the CRC-32 of its id is below this.
    sample_threshold: u64,
    /// Name and process id of the client, as brokers show them for members of a group.
    client: String,
    counts: Arc<TraceCounters>,
    /// `None` after the trace was closed.
    reporter: Mutex<Option<RunningReporter>>,
}

/// Counts of the trace reports that are not stored.
#[derive(Default)]
pub(crate) struct TraceCounters {
    /// Reports that wait or are being sent.
    pub(crate) pending_reports: AtomicU64,
    pub(crate) dropped_reports: AtomicU64,
}

struct RunningReporter {
    reports: mpsc::Sender<TraceEntry>,
    sending: JoinHandle<()>,
}

impl MessageTracer {
    /// Begins the trace of a client with this name. `sample_rate` is from 0 to 1; `reporter` sends the reports.
    pub(crate) fn start(
        sample_rate: f64,
        name: &str,
        reporter: impl FnOnce(mpsc::Receiver<TraceEntry>, Arc<TraceCounters>) -> BoxFuture<'static, ()>,
    ) -> Result<Option<Arc<MessageTracer>>> {
        if !(0.0..=1.0).contains(&sample_rate) {
            let text = format!("the share of traced messages is {sample_rate}; 0 to 1 is allowed");
            return Err(Error::invalid("connect", text));
        }
        let threshold = (sample_rate * (1_u64 << 32) as f64).ceil() as u64;
        if threshold == 0 {
            return Ok(None);
        }
        let counts = Arc::<TraceCounters>::default();
        let (reports, waiting) = mpsc::channel(QUEUED_REPORTS_MAX);
        let sending = reporter(waiting, Arc::clone(&counts));
        let open = Mutex::new(Some(RunningReporter { reports, sending: tokio::spawn(sending) }));
        Ok(Some(Arc::new(MessageTracer {
            sample_threshold: threshold,
            client: display_name(name),
            counts,
            reporter: open,
        })))
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.counts.dropped_reports.load(Ordering::Relaxed)
    }

    /// Whether messages with this id are traced.
    pub(crate) fn is_sampled(&self, id: &[u8; 16]) -> bool {
        u64::from(crc32(id)) < self.sample_threshold
    }

    /// Creates the report for a send or delivery that begins now.
    pub(crate) fn new_report(&self, name: &str, result: TraceResult) -> TraceReport {
        TraceReport {
            name: name.to_owned(),
            client: self.client.clone(),
            address: None,
            queue: None,
            offset: None,
            attempt: 1,
            result,
            error: None,
            begun_at: SystemTime::now(),
            took: Duration::ZERO,
        }
    }

    /// Queues a report without waiting.
    pub(crate) fn report(&self, id: MessageId, mut report: TraceReport) {
        // An application's error can have any length.
        let truncate =
            |text: String| text[..text.floor_char_boundary(LAST_ERROR_BYTES_MAX)].to_owned();
        report.error = report.error.map(truncate);
        let open = self.reporter.lock().expect("nothing panics with it locked");
        let TraceCounters { pending_reports: waiting, dropped_reports: dropped } = &*self.counts;
        waiting.fetch_add(1, Ordering::Relaxed);
        if open.as_ref().is_none_or(|open| open.reports.try_send((id, report)).is_err()) {
            waiting.fetch_sub(1, Ordering::Relaxed);
            dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sends the reports that wait. After `timeout` the rest is dropped.
    pub(crate) async fn close(&self, timeout: Duration) {
        let open = self.reporter.lock().expect("nothing panics with it locked").take();
        let Some(RunningReporter { reports, mut sending }) = open else { return };
        drop(reports);
        if tokio::time::timeout(timeout, &mut sending).await.is_err() {
            sending.abort();
            let _ = sending.await;
            let left = self.counts.pending_reports.swap(0, Ordering::Relaxed);
            self.counts.dropped_reports.fetch_add(left, Ordering::Relaxed);
        }
    }
}
