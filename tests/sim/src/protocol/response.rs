//! Parses responses. Each must verify, match its request, and contain only complete records.

use super::{
    ParsedResponse, PoppedEntry, ProduceAck, QueueFetchResult, QueueKey, ReceivedRecord,
    ReportedOffsets, ReportedTopic, RequestIntent, transactions,
};
use crate::{CheckResult, Violation, violation};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::SendStatus;
use ringmq_schema::{admin, consume, pop, produce, record};
use std::collections::BTreeMap;

/// Reads a response's table, or returns a violation if it does not verify.
macro_rules! table {
    ($kind:ty, $frame:expr) => {
        match ringmq_schema::frame::read_large_table::<$kind>($frame.table) {
            Ok(table) => table,
            Err(error) => return violation(format!("an answer does not verify: {error}")),
        }
    };
}

pub(super) use table;

/// The status of the response to a send.
pub fn send_status(frame: &Frame<'_>) -> SendStatus {
    let response = ringmq_schema::frame::read_table::<produce::ProduceAnswer<'_>>(frame.table);
    response.map_or(SendStatus::SlaveNotAvailable, |response| response.status())
}

/// Parses the response to a request with `intent`.
pub fn parse_response(frame: &Frame<'_>, intent: &RequestIntent) -> CheckResult<ParsedResponse> {
    let status = frame.header.status();
    if status != Status::Ok {
        let rejection = table!(ringmq_schema::connection::Refusal, frame);
        let message = rejection.message().unwrap_or_default().to_owned();
        if message.is_empty() {
            return violation(format!("a refusal {status} without a message"));
        }
        return Ok(ParsedResponse::Rejected {
            status,
            message,
            maybe_stored: rejection.maybe_stored(),
        });
    }
    // Random bytes can form a valid request of another broker.
    let opcode = frame.header.opcode();
    if opcode != Some(Opcode::ExportTimers)
        && !matches!(
            intent,
            RequestIntent::Fetch { .. }
                | RequestIntent::FetchCompacted
                | RequestIntent::Pop(_)
                | RequestIntent::CheckBack
        )
        && !frame.records.is_empty()
    {
        return violation(format!("the response to {opcode:?} has records"));
    }
    Ok(match intent {
        RequestIntent::Produce { .. }
        | RequestIntent::IdempotentProduce { .. }
        | RequestIntent::SendHalfMessage { .. }
        | RequestIntent::PutCompactedKey { .. }
        | RequestIntent::CorruptProduce { .. } => {
            let response = table!(produce::ProduceAnswer, frame);
            ParsedResponse::Produced(ProduceAck {
                base_offset: response.base_offset(),
                records: response.records(),
                position: response.position(),
            })
        }
        RequestIntent::Fetch { .. } | RequestIntent::FetchCompacted => parse_fetch(frame)?,
        RequestIntent::Commit { .. } | RequestIntent::ResetOffset { .. } => {
            let response = table!(consume::CommitOffsetsAnswer, frame);
            let entries = response.entries().into_iter().flatten();
            let one =
                |e: &consume::CommitResult| ((e.topic(), e.queue()), Status::from_code(e.status()));
            ParsedResponse::Committed(entries.map(one).collect())
        }
        RequestIntent::QueryOffsets { .. } | RequestIntent::QueryPopProgress { .. } => {
            let response = table!(consume::QueryOffsetsAnswer, frame);
            ParsedResponse::Offsets(
                response.queues().into_iter().flatten().map(parse_offsets).collect(),
            )
        }
        RequestIntent::SearchOffsets { .. } => {
            let response = table!(consume::SearchOffsetsAnswer, frame);
            let queues = response.queues().into_iter().flatten();
            let one = |q: &consume::FoundOffset| {
                ((q.topic(), q.queue()), q.offset(), Status::from_code(q.status()))
            };
            ParsedResponse::OffsetsByTime(queues.map(one).collect())
        }
        RequestIntent::Heartbeat { .. } => {
            let response = table!(consume::GroupHeartbeatAnswer, frame);
            let queues = response.queues().into_iter().flatten();
            let queues = queues.map(|q| ((q.topic(), q.queue()), q.generation())).collect();
            ParsedResponse::Heartbeat {
                group: response.group(),
                version: response.version(),
                queues,
            }
        }
        RequestIntent::SendBack { .. } => {
            let response = table!(ringmq_schema::retry::RetryLaterAnswer, frame);
            let dead_lettered = response.dead_lettered();
            let deliver_ms = response.deliver_ms();
            ParsedResponse::Retried { dead_lettered, deliver_ms }
        }
        RequestIntent::CreateTopic { .. } | RequestIntent::CreateCompactedTopic => {
            let response = table!(admin::TopicAnswer, frame);
            ParsedResponse::Topic(response.topic().map(parse_topic))
        }
        RequestIntent::CreateGroup => {
            let response = table!(admin::GroupAnswer, frame);
            ParsedResponse::GroupId(response.group().map_or(0, |group| group.id()))
        }
        RequestIntent::Pop(params) => parse_pop(frame, params.topic)?,
        RequestIntent::Ack { .. } => {
            let response = table!(pop::AckAnswer, frame);
            let statuses = response.statuses().into_iter().flatten();
            ParsedResponse::Acked(statuses.map(Status::from_code).collect())
        }
        RequestIntent::ChangeInvisible { .. } => {
            let response = table!(pop::ChangeInvisibleAnswer, frame);
            let receipts = response.receipts().into_iter().flatten();
            let one = |c: &pop::Changed| (c.nonce(), Status::from_code(c.status()));
            ParsedResponse::InvisibleChanged(receipts.map(one).collect())
        }
        RequestIntent::ListTopics => {
            let response = table!(admin::ListTopicsAnswer, frame);
            ParsedResponse::Topics(
                response.topics().into_iter().flatten().map(parse_topic).collect(),
            )
        }
        RequestIntent::EndTransaction { .. } => transactions::parse_outcome(frame)?,
        RequestIntent::CheckBack => transactions::parse_check_backs(frame)?,
        RequestIntent::ListOpenTransactions { .. } => transactions::parse_listing(frame)?,
        RequestIntent::Recall { .. }
        | RequestIntent::Leave { .. }
        | RequestIntent::DeleteTopic { .. }
        | RequestIntent::Unchecked
        | RequestIntent::Invalid => ParsedResponse::Done,
    })
}

fn parse_offsets(q: &consume::QueueOffsets) -> ReportedOffsets {
    ReportedOffsets {
        queue: (q.topic(), q.queue()),
        committed: q.committed(),
        min_offset: q.min_offset(),
        max_offset: q.max_offset(),
        status: Status::from_code(q.status()),
    }
}

fn parse_topic(topic: admin::Topic<'_>) -> ReportedTopic {
    ReportedTopic {
        name: topic.name().to_owned(),
        id: topic.id(),
        queues: topic.read_queues(),
        flush: topic.flush(),
        is_fifo: topic.message_type() == admin::MessageType::Fifo,
    }
}

fn parse_fetch(frame: &Frame<'_>) -> CheckResult<ParsedResponse> {
    let response = table!(consume::FetchAnswer, frame);
    let mut all: BTreeMap<QueueKey, Vec<ReceivedRecord>> = BTreeMap::new();
    for record in record::records(frame.records) {
        let record = parse_record(record)?;
        all.entry(record.queue).or_default().push(record);
    }
    let mut queues = Vec::new();
    for queue in response.queues().into_iter().flatten() {
        let key = (queue.topic(), queue.queue());
        let records = all.remove(&key).unwrap_or_default();
        if records.len() as u32 != queue.records() {
            let declared = queue.records();
            let actual = records.len();
            return violation(format!("queue {key:?}: {declared} records are told, {actual} came"));
        }
        queues.push(QueueFetchResult {
            queue: key,
            next_offset: queue.next_offset(),
            high_watermark: queue.high_watermark(),
            min_offset: queue.min_offset(),
            status: Status::from_code(queue.status()),
            records,
        });
    }
    match all.keys().next() {
        None => Ok(ParsedResponse::Fetched(queues)),
        Some(key) => violation(format!("records of {key:?}, which the answer does not name")),
    }
}

fn parse_pop(frame: &Frame<'_>, topic: u32) -> CheckResult<ParsedResponse> {
    let response = table!(pop::PopAnswer, frame);
    let mut records = record::records(frame.records);
    let mut popped = Vec::new();
    for one in response.records().into_iter().flatten() {
        let Some(next) = records.next() else {
            return violation(format!("{one:?} came without its record"));
        };
        let record = parse_record(next)?;
        let queue = (topic, one.queue());
        if (record.queue, record.offset) != (queue, one.offset()) {
            return violation(format!("{one:?} came with {record:?}"));
        }
        let offset = one.offset();
        let nonce = one.nonce();
        let attempt = one.attempt();
        popped.push((PoppedEntry { queue, offset, nonce, attempt }, record));
    }
    match records.next() {
        None => Ok(ParsedResponse::Popped(popped)),
        Some(more) => violation(format!("more records than receipts: {more:?}")),
    }
}

pub(super) fn parse_record(
    next: Result<record::RecordRef<'_>, record::RecordError>,
) -> CheckResult<ReceivedRecord> {
    let record =
        next.map_err(|error| Violation(format!("a consumer got a broken run: {error}")))?;
    if let Err(error) = record.check_header() {
        return violation(format!("a consumer got a broken record: {error}"));
    }
    let is_broken = record.check_payload().is_err();
    let lane = match record.message() {
        _ if is_broken => 0,
        Ok(message) => super::filter::message_group_number(message.group()),
        Err(error) => {
            return violation(format!("a consumer got a message that does not verify: {error}"));
        }
    };
    let header = record.header;
    if header.prefix.kind != record::RecordKind::Message as u8 {
        return violation(format!("a consumer got a record of kind {}", header.prefix.kind));
    }
    Ok(ReceivedRecord {
        queue: (header.topic.get(), header.queue.get()),
        offset: header.offset.get(),
        position: header.position.get(),
        message_id: header.message_id,
        payload_checksum: crc32fast::hash(record.payload),
        payload_bytes: record.payload.len() as u32,
        tag_hash: header.tag_hash.get(),
        message_group: lane,
        born_ms: header.born_ms.get(),
        deliver_ms: header.deliver_ms.get(),
        store_ms: header.store_ms.get(),
        attempts: header.attempts.get(),
        is_corrupt: is_broken,
    })
}
