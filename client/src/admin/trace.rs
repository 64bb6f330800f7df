//! Looks up the trace of a message.

use super::{Admin, KeyQuery};
use crate::error::{Error, ErrorKind, Result};
use crate::identity::MessageRef;
use crate::record::Record;
use crate::trace::TraceReport;
use crate::types::MessageId;
use ringmq_schema::names::{RETRY_PREFIX, TRACE_TOPIC};
use std::collections::HashSet;

/// Maximum number of trace reports returned for one message, the newest ones.
const REPORTS_MAX: usize = 1000;

/// What happened to a message, as clients with a [trace](crate::ClientBuilder::trace) reported it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MessageTrace {
    /// Unique id of the message.
    pub message_id: MessageId,
    /// The message; `None` if no broker has it any more, or the user may not read it.
    pub message: Option<Record>,
    /// First the sends, then the deliveries, each in the order of their times. The clocks of
    /// clients may differ.
    pub reports: Vec<TraceReport>,
    /// Number of parts of logs that could not be read. If it is not 0, reports may be missing.
    pub unreadable: u64,
}

impl Admin {
    /// Returns what clients reported about a message, from all brokers.
    ///
    /// An error of kind [`ErrorKind::NotFound`] means that there is no report: its clients did not
    /// [trace](crate::ClientBuilder::trace) the message, or the reports have expired.
    pub async fn message_trace(&self, message: impl Into<MessageRef>) -> Result<MessageTrace> {
        let operation = "find trace";
        let id = match message.into() {
            MessageRef::Unique(id) => id,
            stored => self.message(None, stored).await?.message_id(),
        };
        let query = KeyQuery::new(id.to_string()).most(REPORTS_MAX);
        let (records, unreadable) = match self.find_messages(TRACE_TOPIC, query).await {
            Ok(found) => (found.records, found.unreadable),
            // The trace topic does not exist: no client has tracing on.
            Err(error) if error.kind() == ErrorKind::NotFound => (Vec::new(), 0),
            Err(error) => return Err(error.during(operation)),
        };
        // A report that was sent again may be stored twice.
        let mut seen = HashSet::new();
        let once = records.iter().filter(|record| seen.insert(record.message_id()));
        let mut reports: Vec<TraceReport> = once.filter_map(TraceReport::from_record).collect();
        if reports.is_empty() {
            let text = if unreadable == 0 {
                "no client reported this message; ClientBuilder::trace switches reports on"
            } else {
                "parts of the logs with the reports could not be read"
            };
            let kind = if unreadable == 0 { ErrorKind::NotFound } else { ErrorKind::Server };
            return Err(Error::new(kind, operation, text).on(id.to_string()));
        }
        reports.sort_by_key(|report| (!report.result.is_send(), report.begun_at));
        // Retry topics have copies of the message.
        let queues = reports.iter().filter_map(|report| report.queue.as_ref());
        let topic = queues.map(|queue| &*queue.topic).find(|name| !name.starts_with(RETRY_PREFIX));
        let message = match self.message(topic, id).await {
            Ok(record) => Some(record),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Denied) => None,
            Err(error) => return Err(error.during(operation)),
        };
        Ok(MessageTrace { message_id: id, message, reports, unreadable })
    }
}
