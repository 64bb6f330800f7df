//! The application that sends and consumes throughout a history, with the client's defaults but for a
//! short timeout.

use crate::servers::DriverResult;
use crate::traffic::{Acknowledgement, message_body, message_number, parse_broker};
use ringmq::{
    Client, Compression, ConsumeFrom, Filter, Message, Producer, PushConsumer, Record, SendStatus,
};
use ringmq_operators::{
    MessageNumber, TRAFFIC_MESSAGE_GROUPS, TRAFFIC_NUMBER_BASE, TRAFFIC_TOPIC, TrafficReceipt,
    TrafficReport,
};
use ringmq_test_kit::TestRuntime;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::task::JoinHandle;

/// The pause between two sends of a message group.
const SEND_INTERVAL: Duration = Duration::from_millis(40);
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
const SMALL_BODY_BYTES: u32 = 64;
/// With these, the traffic exceeds the bandwidth of a slow slave.
const LARGE_BODY_BYTES: u32 = 16 << 10;
/// A master that gets no CPU for twice as long can seem dead.
const STALL: Duration = Duration::from_millis(250);

#[derive(Default)]
struct SharedTraffic {
    report: TrafficReport,
    acknowledgements: Vec<Acknowledgement>,
    sends_by_group: [u32; TRAFFIC_MESSAGE_GROUPS as usize],
    /// Changes whenever [`BackgroundApplication::ignore_sends_in_flight`] is called.
    generation: u64,
    has_large_bodies: bool,
    has_stalled: bool,
}

pub(crate) struct BackgroundApplication {
    shared: Arc<Mutex<SharedTraffic>>,
    namesrv: String,
    senders: Vec<JoinHandle<()>>,
    _consumer: PushConsumer,
    /// It is dropped last.
    runtime: TestRuntime,
}

impl BackgroundApplication {
    pub(crate) fn start(namesrv: SocketAddr) -> DriverResult<BackgroundApplication> {
        let runtime = TestRuntime::new();
        let shared = Arc::<Mutex<SharedTraffic>>::default();
        let journal = Arc::clone(&shared);
        let listener = move |record: Record| {
            journal.lock().unwrap().report.delivered.push(message_number(record.body()));
            async { Ok::<(), Infallible>(()) }
        };
        let consumer = runtime.block_on(async {
            let client = Client::connect(namesrv.to_string()).await?;
            let consumer = client.push_consumer("traffic").from(ConsumeFrom::First);
            consumer
                .subscribe(TRAFFIC_TOPIC.to_string(), Filter::all())
                .listen_orderly(listener)
                .await
        })?;
        runtime.spawn(watch_for_stalls(Arc::clone(&shared)));
        let namesrv = namesrv.to_string();
        let mut application = BackgroundApplication {
            shared,
            namesrv,
            senders: Vec::new(),
            _consumer: consumer,
            runtime,
        };
        application.start_producer()?;
        Ok(application)
    }

    /// Starts a producer with a new client, which has no old route.
    pub(crate) fn start_producer(&mut self) -> DriverResult {
        let producer = self.runtime.block_on(async {
            let client = Client::connect(&self.namesrv).await?;
            let producer = client.producer("traffic").topic(TRAFFIC_TOPIC.to_string());
            producer
                .idempotent(true)
                .compression(Compression::None)
                .timeout(SEND_TIMEOUT)
                .build()
                .await
        })?;
        let sender = |group| {
            self.runtime.spawn(send_in_order(producer.clone(), group, Arc::clone(&self.shared)))
        };
        self.senders = (0..TRAFFIC_MESSAGE_GROUPS).map(sender).collect();
        Ok(())
    }

    pub(crate) fn stop_producer(&mut self) {
        self.ignore_sends_in_flight();
        self.senders.drain(..).for_each(|sender| sender.abort());
    }

    pub(crate) fn use_large_bodies(&self, has_large_bodies: bool) {
        self.shared.lock().unwrap().has_large_bodies = has_large_bodies;
    }

    /// The sends in flight count as failed, because nobody can tell on which side of this moment a
    /// broker has stored them.
    pub(crate) fn ignore_sends_in_flight(&self) {
        self.shared.lock().unwrap().generation += 1;
    }

    /// Adds what has happened since the last call.
    pub(crate) fn report_to(&self, report: &mut TrafficReport) {
        let new = &mut self.shared.lock().unwrap().report;
        report.acknowledged.append(&mut new.acknowledged);
        report.delivered.append(&mut new.delivered);
    }

    /// When each message was acknowledged, since the last call.
    pub(crate) fn take_acknowledgements(&self) -> Vec<Acknowledgement> {
        std::mem::take(&mut self.shared.lock().unwrap().acknowledgements)
    }

    /// Whether the machine has stalled since the last call.
    pub(crate) fn take_stall(&self) -> bool {
        std::mem::take(&mut self.shared.lock().unwrap().has_stalled)
    }
}

async fn send_in_order(producer: Producer, group: u32, shared: Arc<Mutex<SharedTraffic>>) {
    loop {
        let (number, bytes, generation) = next_send(group, &mut shared.lock().unwrap());
        let message = Message::new(TRAFFIC_TOPIC.to_string(), message_body(number, bytes));
        if let Ok(receipt) = producer.send(message.group(format!("group-{group}"))).await {
            let mut shared = shared.lock().unwrap();
            if receipt.status == SendStatus::SendOk && shared.generation == generation {
                let (host, at) = (parse_broker(receipt.queue.host()), SystemTime::now());
                shared.acknowledgements.push(Acknowledgement { number, host, at });
                shared.report.acknowledged.push(TrafficReceipt {
                    number,
                    host,
                    queue: (parse_broker(&receipt.queue.broker), receipt.queue.id),
                    offset: receipt.offset,
                });
            }
        }
        tokio::time::sleep(SEND_INTERVAL).await;
    }
}

/// The number and size of a message group's next message, and the current generation.
fn next_send(group: u32, shared: &mut SharedTraffic) -> (MessageNumber, u32, u64) {
    let sends = &mut shared.sends_by_group[group as usize];
    let number = TRAFFIC_NUMBER_BASE + *sends * TRAFFIC_MESSAGE_GROUPS + group;
    *sends += 1;
    let bytes = if shared.has_large_bodies { LARGE_BODY_BYTES } else { SMALL_BODY_BYTES };
    (number, bytes, shared.generation)
}

async fn watch_for_stalls(shared: Arc<Mutex<SharedTraffic>>) {
    loop {
        let before = Instant::now();
        tokio::time::sleep(STALL / 4).await;
        shared.lock().unwrap().has_stalled |= before.elapsed() > STALL;
    }
}
