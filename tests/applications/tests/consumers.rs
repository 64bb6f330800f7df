//! How an instance feeds its handler with each kind of consumer, as the manual advises.

use crate::api::{Client, Either, Producer, PullConsumer, PushConsumer, Received, SimpleConsumer};
use crate::api::{immediate, open, wait};
use crate::instance::{Instance, Stage, cancelling, number_of};
use crate::journal::Event;
use crate::plan::{Ending, INVISIBLE_MS, Kind, LISTENER_TIMEOUT_MS, Mishap};
use futures_util::FutureExt;
use ringmq::{ConsumeFrom, Record, Result, SeekTo};
use std::time::Duration;

const COMMIT_INTERVAL: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(500);
/// After a seek. An automatic commit and a query of the offsets both fit into it.
const BACKOFF: Duration = Duration::from_secs(3);
/// The records of one poll take about this long at most, which a rebalance waits for.
const BATCH_MS: u64 = 2500;

pub(crate) enum Consumer {
    None,
    Push(PushConsumer),
    Pull(PullConsumer),
    Simple(SimpleConsumer),
}

impl Consumer {
    pub(crate) async fn close(self, limit: Duration) -> Result<()> {
        match self {
            Consumer::None => Ok(()),
            Consumer::Push(consumer) => wait!(consumer, |it| it.close(limit)),
            Consumer::Pull(consumer) => wait!(consumer, |it| it.close(limit)),
            Consumer::Simple(consumer) => wait!(consumer, |it| it.close(limit)),
        }
    }
}

/// Starts the consumer, and runs its loop if it needs one. Fails only if it cannot start.
pub(crate) async fn run(
    app: &'static Instance,
    client: &Client,
    producer: &Producer,
) -> Result<Consumer> {
    Ok(match app.plan.kind {
        Kind::Sender => {
            for number in 0..app.plan.messages {
                // The journal has the error, and the loop goes on.
                let _ = app.handle(producer, &[number]).await;
                app.reach(Stage::Working).await;
            }
            Consumer::None
        }
        Kind::Concurrent | Kind::Orderly => {
            let consumer = push(app, client, producer.clone()).await?;
            app.note(Event::Subscribed);
            Consumer::Push(consumer)
        }
        Kind::PullCommit | Kind::PullAutoCommit => {
            Consumer::Pull(pull(app, client, producer).await?)
        }
        Kind::SimpleReceive | Kind::SimpleStream => {
            Consumer::Simple(simple(app, client, producer).await?)
        }
    })
}

async fn push(app: &'static Instance, client: &Client, producer: Producer) -> Result<PushConsumer> {
    let plan = &app.plan;
    let timeout_ms = if plan.mishap == Mishap::TimesOut { LISTENER_TIMEOUT_MS } else { 900_000 };
    let handle = move |records: Vec<Record>| {
        let producer = producer.clone();
        let numbers: Vec<u64> = records.iter().map(number_of).collect();
        async move { app.handle(&producer, &numbers).await }
    };
    macro_rules! listen {
        ($client:ident, $handle:ident $(, $wait:tt)?) => {{
            let builder = $client.push_consumer(&app.name);
            let builder = app
                .subscribe(builder, |it, topic, filter| it.subscribe(topic, filter))
                .from(ConsumeFrom::First)
                .concurrency(plan.concurrency as usize)
                .max_batch(plan.batch)
                .memory_budget(plan.budget_bytes)
                .commit_interval(COMMIT_INTERVAL)
                .session_timeout(Duration::from_millis(plan.session_ms))
                .listener_timeout(Duration::from_millis(timeout_ms));
            match (plan.kind, plan.batch) {
                (Kind::Orderly, 1) => builder.listen_orderly(move |it| $handle(vec![it]))$(.$wait)?,
                (Kind::Orderly, _) => builder.listen_orderly_batch($handle)$(.$wait)?,
                (_, 1) => builder.listen(move |it| $handle(vec![it]))$(.$wait)?,
                (_, _) => builder.listen_batch($handle)$(.$wait)?,
            }
        }};
    }
    match client {
        Either::Async(client) => listen!(client, handle, await).map(Either::Async),
        Either::Blocking(client) => {
            let handle = move |records| handle(records).now_or_never().unwrap();
            listen!(client, handle).map(Either::Blocking)
        }
    }
}

async fn pull(app: &Instance, client: &Client, producer: &Producer) -> Result<PullConsumer> {
    let plan = &app.plan;
    let mut consumer = open!(client, |it| {
        let builder = it.pull_consumer(&app.name);
        let builder = app.subscribe(builder, |it, topic, filter| it.subscribe(topic, filter));
        // A send may add a round trip to the work.
        let records = BATCH_MS / (plan.work_ms + 100);
        let builder = builder.from(ConsumeFrom::First).max_records(records as usize);
        let builder = builder.memory_budget(plan.budget_bytes);
        match plan.kind {
            Kind::PullAutoCommit => builder.auto_commit(COMMIT_INTERVAL).build(),
            _ => builder.commit_before_release().build(),
        }
    })?;
    app.note(Event::Subscribed);
    // The rest of the application starts, so the first poll finds records of several queues.
    app.sleep(POLL).await;
    let mut paused = None;
    for round in (0..).take_while(|_| !app.has_reached(Stage::Stopping)) {
        let polling = async { wait!(&mut consumer, |it| it.poll(POLL)) };
        let polled = cancelling(plan.cancel_at.filter(|_| round % 2 == 0), polling).await;
        let Some(records) = polled.and_then(|polled| app.check(polled)) else { continue };
        if !records.is_empty() {
            app.note(Event::Polled(records.iter().map(number_of).collect()));
        }
        if let Some(queue) = paused.take() {
            app.note(Event::Resumed);
            immediate!(&mut consumer, |it| it.resume(&queue));
        } else if let Some(record) = records.last().filter(|_| plan.pauses) {
            immediate!(&mut consumer, |it| it.pause(record.queue()));
            app.note(Event::Paused(number_of(record)));
            paused = Some(record.queue().clone());
        }
        let Some(processed) = process_poll(app, &mut consumer, producer, &records).await else {
            app.note(Event::Interrupted);
            return Ok(consumer);
        };
        if plan.kind == Kind::PullCommit
            && app.check(wait!(&mut consumer, |it| it.commit())).is_some()
        {
            app.note(Event::Committed(processed));
        }
    }
    if plan.kind == Kind::PullAutoCommit && plan.ending == Ending::Shutdown {
        // A shutdown cannot know that the last poll is processed.
        app.check(wait!(&mut consumer, |it| it.commit()));
    }
    Ok(consumer)
}

/// After a failure it seeks back to the record, and goes on with the records of other queues.
/// Returns `None` if it is interrupted, as by a `select!` on a signal.
async fn process_poll(
    app: &Instance,
    consumer: &mut PullConsumer,
    producer: &Producer,
    records: &[Record],
) -> Option<Vec<u64>> {
    let mut processed = Vec::new();
    let mut rewound = Vec::new();
    for record in records {
        // Closing the consumer would declare the whole poll processed.
        if app.has_reached(Stage::Stopping) && app.plan.ending != Ending::Close {
            return None;
        }
        if rewound.contains(&record.queue()) {
            continue;
        }
        if app.handle(producer, &[number_of(record)]).await.is_ok() {
            processed.push(number_of(record));
            continue;
        }
        let to = SeekTo::Offset(record.offset());
        app.check(wait!(&mut *consumer, |it| it.seek(record.queue(), to)));
        rewound.push(record.queue());
        app.sleep(BACKOFF).await;
    }
    Some(processed)
}

async fn simple(
    app: &'static Instance,
    client: &Client,
    producer: &Producer,
) -> Result<SimpleConsumer> {
    let consumer = open!(client, |it| {
        let builder = it.simple_consumer(&app.name);
        let builder = app.subscribe(builder, |it, topic, filter| it.subscribe(topic, filter));
        builder.from(ConsumeFrom::First).invisible_for(Duration::from_millis(INVISIBLE_MS)).build()
    })?;
    app.note(Event::Subscribed);
    let rounds = (0..).take_while(|_| !app.has_reached(Stage::Stopping));
    let process = async |received: Result<Option<Received>>| {
        let Some(message) = app.check(received).flatten() else { return };
        let number = immediate!(&message, |it| number_of(it));
        if app.handle(producer, &[number]).await.is_err() {
            app.check(wait!(message, |it| it.retry_after(Duration::from_secs(1))));
        } else if app.check(wait!(message, |it| it.ack())).is_some() {
            app.note(Event::Acked(number));
        }
    };
    match (&consumer, app.plan.kind) {
        (Either::Async(consumer), Kind::SimpleStream) => {
            let mut messages = consumer.messages();
            for _ in rounds {
                if let Ok(next) = tokio::time::timeout(POLL, messages.try_next()).await {
                    process(next.map(|it| it.map(Either::Async))).await;
                }
            }
        }
        (Either::Blocking(consumer), Kind::SimpleStream) => {
            // Only closing the consumer ends the iterator.
            let clone = consumer.clone();
            let closing = std::thread::spawn(move || {
                app.reach(Stage::Stopping).now_or_never().unwrap();
                app.note(Event::Closing);
                app.check(clone.close(app.limit()));
            });
            for next in consumer.messages() {
                process(next.map(|it| Some(Either::Blocking(it)))).await;
            }
            closing.join().unwrap();
        }
        (Either::Async(consumer), _) => {
            for round in rounds {
                let polls = app.plan.cancel_at.filter(|_| round % 2 == 0);
                if let Some(received) = cancelling(polls, consumer.receive(1, POLL)).await {
                    process(received.map(|mut it| it.pop().map(Either::Async))).await;
                }
            }
        }
        (Either::Blocking(consumer), _) => {
            for _ in rounds {
                let received = consumer.receive(1, POLL);
                process(received.map(|mut it| it.pop().map(Either::Blocking))).await;
            }
        }
    }
    Ok(consumer)
}
