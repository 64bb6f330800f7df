//! Deliveries of traced messages, from when the application gets a message until it is done with
//! it.

use super::{MessageTracer, TraceReport, TraceResult};
use crate::error::{ErrorKind, Result};
use crate::record::Record;
use crate::types::MessageId;
use ringmq_schema::names::TRACE_TOPIC;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The trace of a delivery in progress. It is reported when it ends or is dropped.
pub(crate) struct DeliveryTrace {
    trace: Arc<MessageTracer>,
    id: MessageId,
    report: TraceReport,
    since: Instant,
}

/// Begins the delivery of a record to a group, if the message is traced.
pub(crate) fn begin_delivery(
    trace: Option<&Arc<MessageTracer>>,
    record: &Record,
    group: &str,
) -> Option<DeliveryTrace> {
    let trace = trace?;
    let id = record.message_id();
    // A report about the delivery of a report would be delivered, too, and so on for ever.
    if !trace.is_sampled(&id.0) || *record.queue().topic == *TRACE_TOPIC {
        return None;
    }
    let report = TraceReport {
        queue: Some(record.queue().clone()),
        offset: Some(record.offset()),
        attempt: record.delivery_attempt(),
        ..trace.new_report(group, TraceResult::Dropped)
    };
    Some(DeliveryTrace { trace: Arc::clone(trace), id, report, since: Instant::now() })
}

impl DeliveryTrace {
    /// Ends the delivery.
    pub(crate) fn end(mut self, result: TraceResult) {
        self.report.result = result;
    }

    /// Ends the delivery with `result` if the broker accepted the acknowledgement or release.
    pub(crate) fn end_after_settle(mut self, done: &Result<()>, result: TraceResult) {
        self.report.result = match done {
            Ok(()) => result,
            Err(error) if error.kind() == ErrorKind::BadReceipt => TraceResult::TimedOut,
            // The message is delivered again unless the broker executed the request.
            Err(_) => TraceResult::Dropped,
        };
        self.report.error = done.as_ref().err().map(ToString::to_string);
    }

    /// Ends the delivery to a listener. `final_failure_result` is how it ends if it fails and there is no
    /// further attempt.
    pub(crate) fn end_after_listener(
        mut self,
        done: &Result<(), String>,
        timeout: Duration,
        final_failure_result: Option<TraceResult>,
    ) {
        self.report.result = match done {
            Ok(()) => TraceResult::Consumed,
            Err(_) if self.since.elapsed() >= timeout => TraceResult::TimedOut,
            Err(_) => final_failure_result.unwrap_or(TraceResult::RetriedLater),
        };
        self.report.error = done.as_ref().err().cloned();
    }
}

impl Drop for DeliveryTrace {
    fn drop(&mut self) {
        self.report.took = self.since.elapsed();
        self.trace.report(self.id, self.report.clone());
    }
}
