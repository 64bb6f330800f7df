//! The message trace: clients report what happened to a share of all messages.
//!
//! Invariants:
//! - a report never holds up, fails or reorders a user's message. If there is no room for it, it is
//!   dropped and counted;
//! - clients with the same share report the same messages, because the id of a message decides;
//! - reports are not traced themselves: the client that sends them has no trace.

mod delivery;
mod report;

pub(crate) use delivery::{Delivering, begin};
pub use report::{TraceReport, TraceResult};

use crate::boxed::BoxFuture;
use crate::error::{Error, Result};
use crate::registration::name_in_lists;
use crate::types::MessageId;
use ringmq_schema::checksum::crc32;
use ringmq_schema::limits::LAST_ERROR_BYTES_MAX;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Most reports that wait to be sent: with the longest errors, about 6 MiB.
const WAITING_MAX: usize = 4096;

/// A report and the message that it is about.
pub(crate) type Reported = (MessageId, TraceReport);

/// Chooses messages, and passes the reports about them to the task that sends them.
pub(crate) struct Trace {
    /// A message is traced if the CRC-32 of its id is below this.
    below: u64,
    /// Name and process id of the client, as brokers show them for members of a group.
    client: String,
    counts: Arc<Counts>,
    /// `None` after the trace was closed.
    open: Mutex<Option<Open>>,
}

/// Reports that are not stored.
#[derive(Default)]
pub(crate) struct Counts {
    /// Those that wait or are being sent.
    pub(crate) waiting: AtomicU64,
    pub(crate) dropped: AtomicU64,
}

struct Open {
    reports: mpsc::Sender<Reported>,
    sending: JoinHandle<()>,
}

impl Trace {
    /// Begins the trace of a client with this name. `share` is from 0 to 1; `reporter` sends the reports.
    pub(crate) fn start(
        share: f64,
        name: &str,
        reporter: impl FnOnce(mpsc::Receiver<Reported>, Arc<Counts>) -> BoxFuture<'static, ()>,
    ) -> Result<Option<Arc<Trace>>> {
        if !(0.0..=1.0).contains(&share) {
            let text = format!("the share of traced messages is {share}; 0 to 1 is allowed");
            return Err(Error::invalid("connect", text));
        }
        let below = (share * (1_u64 << 32) as f64).ceil() as u64;
        if below == 0 {
            return Ok(None);
        }
        let counts = Arc::<Counts>::default();
        let (reports, waiting) = mpsc::channel(WAITING_MAX);
        let sending = reporter(waiting, Arc::clone(&counts));
        let open = Mutex::new(Some(Open { reports, sending: tokio::spawn(sending) }));
        let client = name_in_lists(name);
        Ok(Some(Arc::new(Trace { below, client, counts, open })))
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.counts.dropped.load(Ordering::Relaxed)
    }

    /// Whether messages with this id are traced.
    pub(crate) fn has(&self, id: &[u8; 16]) -> bool {
        u64::from(crc32(id)) < self.below
    }

    /// A report of this client about something that begins now and is not over.
    pub(crate) fn begin(&self, name: &str, result: TraceResult) -> TraceReport {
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

    /// Passes a report on without waiting.
    pub(crate) fn report(&self, id: MessageId, mut report: TraceReport) {
        // A program's error can have any length.
        let cut = |text: String| text[..text.floor_char_boundary(LAST_ERROR_BYTES_MAX)].to_owned();
        report.error = report.error.map(cut);
        let open = self.open.lock().expect("nothing panics with it locked");
        let Counts { waiting, dropped } = &*self.counts;
        waiting.fetch_add(1, Ordering::Relaxed);
        if open.as_ref().is_none_or(|open| open.reports.try_send((id, report)).is_err()) {
            waiting.fetch_sub(1, Ordering::Relaxed);
            dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sends the reports that wait. After `limit` the rest is dropped.
    pub(crate) async fn close(&self, limit: Duration) {
        let open = self.open.lock().expect("nothing panics with it locked").take();
        let Some(Open { reports, mut sending }) = open else { return };
        drop(reports);
        if tokio::time::timeout(limit, &mut sending).await.is_err() {
            sending.abort();
            let _ = sending.await;
            let left = self.counts.waiting.swap(0, Ordering::Relaxed);
            self.counts.dropped.fetch_add(left, Ordering::Relaxed);
        }
    }
}
