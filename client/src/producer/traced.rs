//! Reports about sends, for the message trace.

use super::engine::Engine;
use super::lane::Batch;
use super::receipt::Stored;
use crate::error::Result;
use crate::trace::{Trace, TraceReport, TraceResult};
use crate::types::MessageId;
use ringmq_schema::record::{self, NO_OFFSET};
use std::time::SystemTime;

impl Engine {
    /// Reports the traced messages of a batch that has ended.
    pub(super) fn report(&self, trace: &Trace, batch: &Batch, result: &Result<Stored>) {
        for (at, record) in record::records(&batch.run).flatten().enumerate() {
            let id = record.header.message_id;
            if !trace.has(&id) {
                continue;
            }
            let took = batch.opened.elapsed();
            let begun_at = SystemTime::now().checked_sub(took).unwrap_or(SystemTime::UNIX_EPOCH);
            let begun = trace.begin(&self.settings.name, TraceResult::NotSent);
            let begun = TraceReport { begun_at, took, ..begun };
            let report = match result {
                // The log has no message at position 0: nothing was acknowledged.
                Ok(Stored { queue, position: 0, .. }) => TraceReport {
                    queue: Some((**queue).clone()),
                    result: TraceResult::OneWay,
                    ..begun
                },
                Ok(Stored { queue, base_offset, .. }) => TraceReport {
                    queue: Some((**queue).clone()),
                    // A delayed message has no offset yet.
                    offset: (*base_offset != NO_OFFSET).then(|| base_offset + at as u64),
                    result: TraceResult::Stored,
                    ..begun
                },
                Err(error) => TraceReport { error: Some(error.to_string()), ..begun },
            };
            trace.report(MessageId(id), report);
        }
    }
}
