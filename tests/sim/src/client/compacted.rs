//! Clients of compacted topics: they write values and tombstones, and read the whole topic, at the
//! latest after each restart.

use crate::client::{ClientContext, WorkloadPhase};
use crate::oracle::compacted::{CompactedTopicOracle, is_tombstone, keyed_message_id};
use crate::protocol::{
    FetchTarget, ParsedResponse, QueueKey, ReceivedRecord, RequestIntent, RetentionLimits,
};
use crate::{CheckResult, violation};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::names::SERVER_TOPICS;

const SYNC: u8 = 1;
const QUEUES: u32 = 2;
const KEYS: u64 = 12;

/// Writes to a compacted topic, and checks that it returns the latest value of each key.
#[derive(Debug)]
pub struct CompactedTopicClient {
    name: &'static str,
    retention: RetentionLimits,
    topic: Option<u32>,
    table: CompactedTopicOracle,
    activity: ClientActivity,
    /// The topic was read to its end in this incarnation.
    has_read: bool,
}

/// What the client of a compacted topic has in flight.
#[derive(Debug)]
enum ClientActivity {
    Idle,
    /// A response is awaited; earlier reads no longer matter.
    AwaitingResponse,
    Scanning(QueueScan),
}

/// A queue that is being read from its first offset.
#[derive(Debug, Clone, Default)]
struct QueueScan {
    queue: u32,
    next: u64,
    records: Vec<ReceivedRecord>,
    in_flight: bool,
}

impl CompactedTopicClient {
    /// Creates the client of the system topic with index `number`.
    pub fn new(number: usize, retention: RetentionLimits) -> CompactedTopicClient {
        CompactedTopicClient {
            // The topic oracle ignores system topics.
            name: SERVER_TOPICS[number],
            retention,
            topic: None,
            table: CompactedTopicOracle::default(),
            activity: ClientActivity::Idle,
            has_read: false,
        }
    }

    /// Whether the topic was read to its end in this incarnation.
    pub fn has_scanned_since_restart(&self) -> bool {
        self.has_read
    }

    /// Creates the topic, continues a scan, or writes a key.
    pub fn wake(&mut self, context: &mut ClientContext<'_>) {
        if context.phase == WorkloadPhase::AuditOnly {
            return;
        }
        let Some(topic) = self.topic else {
            if matches!(self.activity, ClientActivity::Idle) {
                self.activity = ClientActivity::AwaitingResponse;
                let request =
                    context.requests.create_compacted_topic(self.name, QUEUES, self.retention);
                context.send(request);
            }
            return;
        };
        match &self.activity {
            ClientActivity::AwaitingResponse => {}
            ClientActivity::Scanning(_) => self.fetch_next(context, topic),
            ClientActivity::Idle if !self.has_read || context.random.once_in(40) => {
                self.activity = ClientActivity::Scanning(QueueScan::default());
                self.fetch_next(context, topic);
            }
            ClientActivity::Idle => self.write_key(context, topic),
        }
    }

    fn write_key(&mut self, context: &mut ClientContext<'_>, topic: u32) {
        // Half of the keys are rarely written, so their values must be retained when their segments
        // are deleted.
        let is_rare = context.random.once_in(200);
        let key = (context.random.below(KEYS) + if is_rare { KEYS } else { 0 }) as u32;
        let number = self.table.record_send(key);
        let queue: QueueKey = (topic, key % QUEUES);
        let body = vec![7; context.random.between_skewed_low(1, 4000) as usize];
        let name = format!("key-{key}");
        let spec = MessageSpec {
            body: if is_tombstone(number) { &[] } else { body.as_slice() },
            keys: &[name.as_str()],
            message_id: keyed_message_id(key, number),
            flush: SYNC,
            ..MessageSpec::default()
        };
        let mut run = Vec::new();
        RecordBuilder::new().append(&mut run, queue.0, queue.1, &spec).expect("within the limits");
        let intent = RequestIntent::PutCompactedKey { key, number };
        let shard = context.shard_of(queue);
        let request = context.requests.produce(shard, false, queue, 1, SYNC, &run, intent);
        self.activity = ClientActivity::AwaitingResponse;
        context.send(request);
    }

    fn fetch_next(&mut self, context: &mut ClientContext<'_>, topic: u32) {
        let ClientActivity::Scanning(scan) = &mut self.activity else { return };
        if std::mem::replace(&mut scan.in_flight, true) {
            return;
        }
        let queue = (topic, scan.queue);
        let targets = vec![FetchTarget::new(queue, scan.next)];
        let max_bytes = *context.random.pick(&[16 << 10, 1 << 20]);
        let shard = context.shard_of(queue);
        let mut request = context.requests.fetch(shard, 0, 0, 0, max_bytes, 1024, targets);
        request.intent = RequestIntent::FetchCompacted;
        context.send(request);
    }

    /// Handles the response to a topic creation, a write or a fetch.
    pub fn handle_response(
        &mut self,
        context: &mut ClientContext<'_>,
        intent: &RequestIntent,
        response: &ParsedResponse,
    ) -> CheckResult {
        match (intent, response) {
            (RequestIntent::CreateCompactedTopic, ParsedResponse::Topic(Some(topic))) => {
                self.topic = Some(topic.id)
            }
            (RequestIntent::PutCompactedKey { key, number }, ParsedResponse::Produced(_)) => {
                self.table.record_ack(*key, *number);
            }
            (RequestIntent::FetchCompacted, response) => {
                return self.handle_fetch_response(context, response);
            }
            _ => {}
        }
        if matches!(self.activity, ClientActivity::AwaitingResponse) {
            self.activity = ClientActivity::Idle;
        }
        Ok(())
    }

    fn handle_fetch_response(
        &mut self,
        context: &mut ClientContext<'_>,
        response: &ParsedResponse,
    ) -> CheckResult {
        let ClientActivity::Scanning(scan) = &mut self.activity else { return Ok(()) };
        scan.in_flight = false;
        let ParsedResponse::Fetched(fetched) = response else { return Ok(()) };
        // A response omits queues that have no more messages.
        match fetched.first().map_or(Status::Ok, |fetched| fetched.status) {
            Status::Ok => {
                for fetched in fetched {
                    scan.records.extend_from_slice(&fetched.records);
                    scan.next = fetched.next_offset;
                }
            }
            // Earlier messages have expired, and their live values appear again later. Start over:
            // a key that was read may have been deleted meanwhile.
            Status::OffsetOutOfRange if scan.next < fetched[0].min_offset => {
                scan.records.clear();
                scan.next = fetched[0].min_offset;
                return Ok(());
            }
            Status::ReadFailed => return Ok(()),
            status => return violation(format!("a table cannot be read: {status}")),
        }
        if fetched.iter().any(|fetched| scan.next < fetched.high_watermark) {
            return Ok(());
        }
        let queue = scan.queue;
        let records = std::mem::take(&mut scan.records);
        self.table.check_latest_values(|key| key % QUEUES == queue, &records)?;
        context.oracle.summary.tables += 1;
        if queue + 1 < QUEUES {
            self.activity =
                ClientActivity::Scanning(QueueScan { queue: queue + 1, ..QueueScan::default() });
        } else {
            (self.activity, self.has_read) = (ClientActivity::Idle, true);
        }
        Ok(())
    }

    /// Forgets the request in flight, and schedules a new scan.
    pub fn abandon_requests(&mut self) {
        (self.activity, self.has_read) = (ClientActivity::Idle, false);
    }
}
