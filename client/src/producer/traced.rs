//! Reports about sends, for the message trace.

use super::engine::ProducerEngine;
use super::lane::ProducerBatch;
use super::receipt::BatchAck;
use crate::error::Result;
use crate::trace::{MessageTracer, TraceReport, TraceResult};
use crate::types::MessageId;
use ringmq_schema::record::{self, NO_OFFSET};
use std::time::SystemTime;

impl ProducerEngine {
    /// Reports the traced messages of a batch that has completed.
    pub(super) fn trace_batch(
        &self,
        trace: &MessageTracer,
        batch: &ProducerBatch,
        result: &Result<BatchAck>,
    ) {
        for (at, record) in record::records(&batch.sealed_records).flatten().enumerate() {
            let id = record.header.message_id;
            if !trace.is_sampled(&id) {
                continue;
            }
            let took = batch.opened_at.elapsed();
            let begun_at = SystemTime::now().checked_sub(took).unwrap_or(SystemTime::UNIX_EPOCH);
            let begun = trace.new_report(&self.settings.name, TraceResult::NotSent);
            let begun = TraceReport { begun_at, took, ..begun };
            let report = match result {
                // The log has no message at position 0: nothing was acknowledged.
                Ok(BatchAck { queue, position: 0, .. }) => TraceReport {
                    queue: Some((**queue).clone()),
                    result: TraceResult::OneWay,
                    ..begun
                },
                Ok(BatchAck { queue, base_offset, .. }) => TraceReport {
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
