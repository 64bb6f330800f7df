//! How an instance feeds its handler with each kind of consumer, as the manual advises.

use crate::api::{
    Either, EitherClient, EitherProducer, EitherPullConsumer, EitherPushConsumer, EitherReceived,
    EitherSimpleConsumer,
};
use crate::api::{immediate, open, wait};
use crate::instance::{AppInstance, InstanceStage, cancel_after_polls, message_number};
use crate::journal::AppEvent;
use crate::plan::{AppKind, ExitMode, HandlerFault, INVISIBLE_MS, LISTENER_TIMEOUT_MS};
use futures_util::FutureExt;
use ringmq::{Record, Result, SeekTo};
use std::time::Duration;

const COMMIT_INTERVAL: Duration = Duration::from_millis(500);
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// The wait after a seek. An automatic commit and a query of the offsets both fit into it.
const SEEK_BACKOFF: Duration = Duration::from_secs(3);
/// The same in a deployment, where an outage makes it seek in every queue of a poll.
const SHORT_SEEK_BACKOFF: Duration = Duration::from_millis(500);
/// The records of one poll take about this long at most, which a rebalance waits for.
const MAX_POLL_WORK_MS: u64 = 2500;

pub(crate) enum AppConsumer {
    None,
    Push(EitherPushConsumer),
    Pull(EitherPullConsumer),
    Simple(EitherSimpleConsumer),
}

impl AppConsumer {
    pub(crate) async fn close(self, timeout: Duration) -> Result<()> {
        match self {
            AppConsumer::None => Ok(()),
            AppConsumer::Push(consumer) => wait!(consumer, |it| it.close(timeout)),
            AppConsumer::Pull(consumer) => wait!(consumer, |it| it.close(timeout)),
            AppConsumer::Simple(consumer) => wait!(consumer, |it| it.close(timeout)),
        }
    }
}

/// Starts the consumer, and runs its loop if it needs one. Fails only if it cannot start.
pub(crate) async fn run(
    app: &'static AppInstance,
    client: &EitherClient,
    producer: &EitherProducer,
) -> Result<AppConsumer> {
    Ok(match app.plan.kind {
        AppKind::Sender => {
            for number in 0..app.plan.messages {
                // The journal has the error, and the loop goes on.
                let _ = app.handle(producer, &[number]).await;
                if number >= app.plan.calls_before_fault {
                    app.wait_for_stage(InstanceStage::Working).await;
                }
            }
            AppConsumer::None
        }
        AppKind::Concurrent | AppKind::Orderly => {
            let consumer = start_push_consumer(app, client, producer.clone()).await?;
            app.record(AppEvent::Subscribed);
            AppConsumer::Push(consumer)
        }
        AppKind::PullCommit | AppKind::PullAutoCommit => {
            AppConsumer::Pull(run_pull_consumer(app, client, producer).await?)
        }
        AppKind::SimpleReceive | AppKind::SimpleStream => {
            AppConsumer::Simple(run_simple_consumer(app, client, producer).await?)
        }
        kind => unreachable!("{kind:?} does not use the Rust client"),
    })
}

async fn start_push_consumer(
    app: &'static AppInstance,
    client: &EitherClient,
    producer: EitherProducer,
) -> Result<EitherPushConsumer> {
    let plan = &app.plan;
    let timeout_ms =
        if plan.mishap == HandlerFault::TimesOut { LISTENER_TIMEOUT_MS } else { 900_000 };
    let handle = move |records: Vec<Record>| {
        let producer = producer.clone();
        let numbers: Vec<u64> = records.iter().map(message_number).collect();
        async move { app.handle(&producer, &numbers).await }
    };
    macro_rules! listen {
        ($client:ident, $handle:ident $(, $wait:tt)?) => {{
            let builder = $client.push_consumer(app.group());
            let builder = app.choose_start(builder, |it, start| it.from(start));
            let builder = app
                .subscribe(builder, |it, topic, filter| it.subscribe(topic, filter))
                .concurrency(plan.concurrency as usize)
                .max_batch(plan.batch)
                .memory_budget(plan.budget_bytes);
            let builder = if plan.has_defaults {
                builder
            } else {
                builder
                    .commit_interval(COMMIT_INTERVAL)
                    .session_timeout(Duration::from_millis(plan.session_ms))
                    .listener_timeout(Duration::from_millis(timeout_ms))
            };
            match (plan.kind, plan.batch) {
                (AppKind::Orderly, 1) => builder.listen_orderly(move |it| $handle(vec![it]))$(.$wait)?,
                (AppKind::Orderly, _) => builder.listen_orderly_batch($handle)$(.$wait)?,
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

async fn run_pull_consumer(
    app: &AppInstance,
    client: &EitherClient,
    producer: &EitherProducer,
) -> Result<EitherPullConsumer> {
    let plan = &app.plan;
    let mut consumer = open!(client, |it| {
        let builder = it.pull_consumer(app.group());
        let builder = app.subscribe(builder, |it, topic, filter| it.subscribe(topic, filter));
        // A send may add a round trip to the work.
        let records = MAX_POLL_WORK_MS / (plan.work_ms + 100);
        let builder = app.choose_start(builder, |it, start| it.from(start));
        let builder = builder.max_records(records as usize).memory_budget(plan.budget_bytes);
        match plan.kind {
            AppKind::PullAutoCommit => builder.auto_commit(COMMIT_INTERVAL).build(),
            _ => builder.commit_before_release().build(),
        }
    })?;
    app.record(AppEvent::Subscribed);
    // The rest of the application starts, so the first poll finds records of several queues.
    app.sleep(POLL_TIMEOUT).await;
    let mut paused = None;
    for round in (0..).take_while(|_| !app.has_reached(InstanceStage::Stopping)) {
        let polling = async { wait!(&mut consumer, |it| it.poll(POLL_TIMEOUT)) };
        let polled = cancel_after_polls(plan.cancel_at.filter(|_| round % 2 == 0), polling).await;
        let Some(records) = polled.and_then(|polled| app.ok_or_journal_error(polled)) else {
            continue;
        };
        if !records.is_empty() {
            app.record(AppEvent::Polled(records.iter().map(message_number).collect()));
        }
        if let Some(queue) = paused.take() {
            app.record(AppEvent::Resumed);
            immediate!(&mut consumer, |it| it.resume(&queue));
        } else if let Some(record) = records.last().filter(|_| plan.pauses) {
            immediate!(&mut consumer, |it| it.pause(record.queue()));
            app.record(AppEvent::Paused(message_number(record)));
            paused = Some(record.queue().clone());
        }
        let Some(processed) = process_poll(app, &mut consumer, producer, &records).await else {
            app.record(AppEvent::Interrupted);
            return Ok(consumer);
        };
        if plan.kind == AppKind::PullCommit
            && app.ok_or_journal_error(wait!(&mut consumer, |it| it.commit())).is_some()
        {
            app.record(AppEvent::Committed(processed));
        }
    }
    if plan.kind == AppKind::PullAutoCommit && plan.ending == ExitMode::Shutdown {
        // A shutdown cannot know that the last poll is processed.
        app.ok_or_journal_error(wait!(&mut consumer, |it| it.commit()));
    }
    Ok(consumer)
}

/// Processes the records of one poll. After a failure it seeks back to the record, and goes on with
/// the records of other queues. Returns `None` if it is interrupted, as by a `select!` on a signal.
async fn process_poll(
    app: &AppInstance,
    consumer: &mut EitherPullConsumer,
    producer: &EitherProducer,
    records: &[Record],
) -> Option<Vec<u64>> {
    let mut processed = Vec::new();
    let mut rewound = Vec::new();
    for record in records {
        // Closing the consumer would declare the whole poll processed.
        if app.has_reached(InstanceStage::Stopping) && app.plan.ending != ExitMode::Close {
            return None;
        }
        if rewound.contains(&record.queue()) {
            continue;
        }
        if app.handle(producer, &[message_number(record)]).await.is_ok() {
            processed.push(message_number(record));
            continue;
        }
        let to = SeekTo::Offset(record.offset());
        app.ok_or_journal_error(wait!(&mut *consumer, |it| it.seek(record.queue(), to)));
        rewound.push(record.queue());
        app.sleep(if app.plan.deployment.is_some() { SHORT_SEEK_BACKOFF } else { SEEK_BACKOFF })
            .await;
    }
    Some(processed)
}

async fn run_simple_consumer(
    app: &'static AppInstance,
    client: &EitherClient,
    producer: &EitherProducer,
) -> Result<EitherSimpleConsumer> {
    let consumer = open!(client, |it| {
        let builder = it.simple_consumer(app.group());
        let builder = app.subscribe(builder, |it, topic, filter| it.subscribe(topic, filter));
        let builder = app.choose_start(builder, |it, start| it.from(start));
        let invisible = Duration::from_millis(INVISIBLE_MS);
        if app.plan.has_defaults {
            builder.build()
        } else {
            builder.invisible_for(invisible).build()
        }
    })?;
    app.record(AppEvent::Subscribed);
    let rounds = (0..).take_while(|_| !app.has_reached(InstanceStage::Stopping));
    let process = async |received: Result<Option<EitherReceived>>| {
        let Some(message) = app.ok_or_journal_error(received).flatten() else { return };
        let number = immediate!(&message, |it| message_number(it));
        if app.handle(producer, &[number]).await.is_err() {
            if !app.hangs_at(number) {
                app.ok_or_journal_error(wait!(message, |it| it.retry_after(app.backoff())));
            }
        } else if app.ok_or_journal_error(wait!(message, |it| it.ack())).is_some() {
            app.record(AppEvent::Acked(number));
        }
    };
    match (&consumer, app.plan.kind) {
        (Either::Async(consumer), AppKind::SimpleStream) => {
            let mut messages = consumer.messages();
            for _ in rounds {
                if let Ok(next) = tokio::time::timeout(POLL_TIMEOUT, messages.try_next()).await {
                    process(next.map(|it| it.map(Either::Async))).await;
                }
            }
        }
        (Either::Blocking(consumer), AppKind::SimpleStream) => {
            // Only closing the consumer ends the iterator.
            let clone = consumer.clone();
            let closing = std::thread::spawn(move || {
                app.wait_for_stage(InstanceStage::Stopping).now_or_never().unwrap();
                app.record(AppEvent::Closing);
                app.ok_or_journal_error(clone.close(app.close_timeout()));
            });
            for next in consumer.messages() {
                process(next.map(|it| Some(Either::Blocking(it)))).await;
            }
            closing.join().unwrap();
        }
        (Either::Async(consumer), _) => {
            for round in rounds {
                let polls = app.plan.cancel_at.filter(|_| round % 2 == 0);
                let receiving = consumer.receive(app.member.receive_max, POLL_TIMEOUT);
                let received = cancel_after_polls(polls, receiving).await;
                let messages = received.and_then(|it| app.ok_or_journal_error(it));
                for message in messages.unwrap_or_default() {
                    let hangs = app.hangs_at(message_number(&message));
                    process(Ok(Some(Either::Async(message)))).await;
                    if hangs {
                        // The invisible time of the others may be over.
                        break;
                    }
                }
            }
        }
        (Either::Blocking(consumer), _) => {
            for _ in rounds {
                let received = consumer.receive(1, POLL_TIMEOUT);
                process(received.map(|mut it| it.pop().map(Either::Blocking))).await;
            }
        }
    }
    Ok(consumer)
}
