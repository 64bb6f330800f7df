//! `group pop`: receives messages one by one, as one more member of a group.

use std::time::{Duration, Instant};

use ringmq::{Client, ConsumeFrom, Filter, Received, SeekTo, SimpleConsumer};
use ringmq_args::values::QueuePositionArg;
use ringmq_args::{GlobalOptions, GroupPopArgs};
use ringmq_inspect::record_json::write_json;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::output::{OutputFormat, age, count};

use super::consume::{MissedMessageLog, warn_ignored_start};
use super::offline::OfflineBrokers;
use super::{CLOSE_TIMEOUT, close_client, connect, stdout};

/// Maximum number of messages in one request.
const BATCH_MAX: u64 = 32;
/// Backoff before brokers that had no message are polled again.
const EMPTY_BACKOFF: Duration = Duration::from_millis(50);
/// How long the command waits for an outstanding response after an interrupt.
const INTERRUPT_GRACE_PERIOD: Duration = Duration::from_secs(1);
const NOT_RECEIVED_WARNING: &str = "messages there are not received";

pub(super) async fn run(args: &GroupPopArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let from = match args.from.unwrap_or(QueuePositionArg::First).to_seek() {
        SeekTo::First => ConsumeFrom::First,
        SeekTo::Last => ConsumeFrom::Last,
        SeekTo::Time(time) => ConsumeFrom::Time(time),
        SeekTo::Offset(_) => {
            return Err(CommandError::usage(
                "a new group starts at first, last or a time, not at an offset",
                format!(
                    "run `ringmq group reset {} --topic {} --to OFFSET` first",
                    args.group, args.topic
                ),
            ));
        }
    };
    let filter = match &args.sql {
        Some(expression) => Filter::sql(expression),
        None => Filter::tags(&args.tags),
    };
    let client = connect(global).await?;
    if args.from.is_some() {
        warn_ignored_start(&client.admin(), &args.group, &args.topic).await;
    }
    let missed_log = MissedMessageLog::default();
    let callback_log = missed_log.clone();
    let consumer = client
        .simple_consumer(args.group.as_str())
        .subscribe(args.topic.as_str(), filter)
        .invisible_for(args.invisible)
        .keep_unwanted(args.keep_unwanted)
        .from(from)
        .on_missed(move |missed| callback_log.add(missed))
        .build()
        .await?;
    let offline = warn_of_offline(&client, &args.topic, &[]).await.unwrap_or_default();
    let mut interrupt = InterruptListener::listen()?;
    let mut unacknowledged = Vec::new();
    let popped = pop_and_print(
        &client,
        &consumer,
        args,
        global,
        &offline,
        &mut interrupt,
        &mut unacknowledged,
    )
    .await;
    if !global.quiet {
        report_unacknowledged(&unacknowledged, args, &client).await;
    }
    let closed = close_client(&client, CLOSE_TIMEOUT, Ok(())).await;
    match (popped, missed_log.finish()) {
        (Err(failure), Err(lost)) => {
            lost.print(global.quiet);
            Err(failure)
        }
        (popped, complete) => popped.and(complete).and(closed),
    }
}

/// Prints messages. `unacknowledged` gets the delivery attempts of those that it did not acknowledge.
async fn pop_and_print(
    client: &Client,
    consumer: &SimpleConsumer,
    args: &GroupPopArgs,
    global: &GlobalOptions,
    offline: &[String],
    interrupt: &mut InterruptListener,
    unacknowledged: &mut Vec<u32>,
) -> Result<(), CommandError> {
    let deadline = Instant::now() + args.wait;
    let mut printed = 0u64;
    let mut is_interrupted = false;
    while printed < args.count && !is_interrupted {
        // `--wait` applies to the first message only.
        let may_wait = printed == 0 && Instant::now() < deadline;
        let receiving = receive(consumer, args.count - printed, may_wait);
        tokio::pin!(receiving);
        let received = tokio::select! {
            received = &mut receiving => received,
            // Messages in the outstanding response have used up an attempt too, so they are
            // printed.
            () = interrupt.wait() => {
                is_interrupted = true;
                tokio::time::timeout(INTERRUPT_GRACE_PERIOD, receiving).await.unwrap_or(Ok(Vec::new()))
            }
        };
        let received = match received {
            Err(error) if !(error.is_retryable() && may_wait) => return Err(error.into()),
            received => received.unwrap_or_default(),
        };
        if received.is_empty() {
            if is_interrupted
                || !may_wait
                    && should_stop_after_empty_pop(client, consumer, args, global, offline).await?
            {
                break;
            }
            tokio::select! {
                () = tokio::time::sleep(EMPTY_BACKOFF) => continue,
                () = interrupt.wait() => break,
            }
        }
        printed += received.len() as u64;
        stdout::write(format_messages(&received, args, global.output)).await?;
        if args.ack {
            // Acknowledges only after the reader of a pipe has read the messages.
            stdout::wait_until_drained().await?;
            let acknowledged = consumer.ack_batch(received).await;
            acknowledged.into_iter().collect::<Result<(), _>>()?;
        } else {
            let attempts = received.iter().map(|message| message.record().delivery_attempt());
            unacknowledged.extend(attempts);
        }
    }
    let is_filtered = args.sql.is_some() || args.tags != "*";
    if printed == 0 && is_filtered && !args.keep_unwanted && !global.quiet {
        eprintln!("no message received; those that do not match the filter count as consumed");
    }
    Ok(())
}

/// Pops from the shards. Waits for slow ones if no further round follows an empty result.
async fn receive(
    consumer: &SimpleConsumer,
    remaining: u64,
    will_retry: bool,
) -> ringmq::Result<Vec<Received>> {
    // A `receive` that waits polls all shards at once and may get more messages than wanted, which
    // would use up attempts of messages that nobody saw. Without a wait, it polls them one after
    // the other, for no more than is wanted.
    let max = remaining.min(BATCH_MAX) as usize;
    if will_retry {
        consumer.receive(max, Duration::ZERO).await
    } else {
        ringmq::gateway::drain(consumer, max).await
    }
}

/// Whether to stop after an empty result. Warns if a broker may have more.
async fn should_stop_after_empty_pop(
    client: &Client,
    consumer: &SimpleConsumer,
    args: &GroupPopArgs,
    global: &GlobalOptions,
    offline: &[String],
) -> Result<bool, CommandError> {
    let mut silent = ringmq::gateway::silent_brokers(consumer);
    if !silent.is_empty()
        && let Ok(offline_brokers) = OfflineBrokers::with_topic(&args.topic, &client.admin()).await
    {
        silent.retain(|broker| !offline_brokers.names().iter().any(|name| **name == **broker));
    }
    if silent.is_empty() {
        let group = client.admin().describe_group(&args.group).await;
        if group.is_ok_and(|group| group.throttled.is_some()) {
            return Ok(false);
        }
    }
    if let Err(failure) = warn_of_offline(client, &args.topic, offline).await
        && failure.exit == CommandExit::Unreachable
    {
        return Err(failure);
    }
    for broker in silent {
        eprintln!(
            "broker {broker} did not respond within {} (--timeout): {NOT_RECEIVED_WARNING}; \
             `ringmq cluster status` shows the brokers",
            age(global.timeout)
        );
    }
    Ok(true)
}

/// Returns the topic's offline brokers, and warns unless they are the `known` ones.
async fn warn_of_offline(
    client: &Client,
    topic: &str,
    known: &[String],
) -> Result<Vec<String>, CommandError> {
    let offline_brokers = OfflineBrokers::with_topic(topic, &client.admin()).await?;
    if offline_brokers.names() != known {
        offline_brokers.warn(NOT_RECEIVED_WARNING);
    }
    Ok(offline_brokers.names().to_vec())
}

/// Reports what will happen to messages that were not acknowledged, by their delivery attempts.
async fn report_unacknowledged(attempts: &[u32], args: &GroupPopArgs, client: &Client) {
    if attempts.is_empty() {
        return;
    }
    let time = age(args.invisible);
    let Ok(group) = client.admin().describe_group(&args.group).await else {
        let messages = count(attempts.len() as u64, "message");
        eprintln!(
            "not acknowledged (--ack does that): {messages} will be redelivered after {time}, or go \
             to the dead-letter topic if this was the last attempt"
        );
        return;
    };
    let described = client.admin().describe_topic(&args.topic).await.unwrap_or_default();
    let is_fifo = described.iter().any(|it| it.message_type == ringmq::MessageType::Fifo);
    let limit = group.settings.attempt_limit(is_fifo || group.settings.orderly);
    let attempts_max = limit.map_or(u32::MAX, u32::from);
    let last = attempts.iter().filter(|attempt| **attempt >= attempts_max).count() as u64;
    let redelivered = attempts.len() as u64 - last;
    if redelivered > 0 {
        let messages = count(redelivered, "message");
        eprintln!(
            "not acknowledged (--ack does that): {messages} will be redelivered after {time}"
        );
    }
    if last > 0 {
        let messages = count(last, "message");
        eprintln!(
            "not acknowledged at the last attempt: {messages} will go to the dead-letter topic \
             after {time}"
        );
    }
}

fn format_messages(received: &[Received], args: &GroupPopArgs, format: OutputFormat) -> Vec<u8> {
    let mut text = Vec::new();
    for message in received {
        match format {
            OutputFormat::Json => write_json(message.record(), &mut text),
            OutputFormat::Table | OutputFormat::Wide => {
                args.format.write(message.record(), &mut text)
            }
        }
    }
    text
}
