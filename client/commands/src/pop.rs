//! `group pop`: receives messages one by one, as one more member of a group.

use std::time::{Duration, Instant};

use ringmq::{Client, ConsumeFrom, Filter, Received, SeekTo, SimpleConsumer};
use ringmq_args::values::Place;
use ringmq_args::{Global, Pop};
use ringmq_inspect::record_json::write_json;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::interrupt::Interrupt;
use ringmq_terminal::output::{Form, age, count};

use super::away::Away;
use super::consume::{Losses, note_ignored_start};
use super::{CLOSE_LIMIT, close, connect, stdout};

/// Highest number of messages in one request.
const AT_ONCE: u64 = 32;
/// Pause before brokers that had no message are asked again.
const PAUSE: Duration = Duration::from_millis(50);
/// How long an interrupt waits for the answer to a request.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);
const NOT_RECEIVED: &str = "messages there are not received";

pub(super) async fn run(args: &Pop, global: &Global) -> Result<(), Failure> {
    let from = match args.from.unwrap_or(Place::First).seek() {
        SeekTo::First => ConsumeFrom::First,
        SeekTo::Last => ConsumeFrom::Last,
        SeekTo::Time(time) => ConsumeFrom::Time(time),
        SeekTo::Offset(_) => {
            return Err(Failure::usage(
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
        note_ignored_start(&client.admin(), &args.group, &args.topic).await;
    }
    let losses = Losses::default();
    let noted = losses.clone();
    let consumer = client
        .simple_consumer(args.group.as_str())
        .subscribe(args.topic.as_str(), filter)
        .invisible_for(args.invisible)
        .keep_unwanted(args.keep_unwanted)
        .from(from)
        .on_missed(move |missed| noted.add(missed))
        .build()
        .await?;
    let offline = warn_of_offline(&client, &args.topic, &[]).await.unwrap_or_default();
    let mut interrupt = Interrupt::listen()?;
    let mut unacknowledged = Vec::new();
    let popped =
        pop(&client, &consumer, args, global, &offline, &mut interrupt, &mut unacknowledged).await;
    if !global.quiet {
        say_what_follows(&unacknowledged, args, &client).await;
    }
    let closed = close(&client, CLOSE_LIMIT, Ok(())).await;
    match (popped, losses.end()) {
        (Err(failure), Err(lost)) => {
            lost.show(global.quiet);
            Err(failure)
        }
        (popped, complete) => popped.and(complete).and(closed),
    }
}

/// Prints messages. `unacknowledged` gets the delivery attempts of those that it did not acknowledge.
async fn pop(
    client: &Client,
    consumer: &SimpleConsumer,
    args: &Pop,
    global: &Global,
    offline: &[String],
    interrupt: &mut Interrupt,
    unacknowledged: &mut Vec<u32>,
) -> Result<(), Failure> {
    let (deadline, mut printed) = (Instant::now() + args.wait, 0u64);
    let mut is_interrupted = false;
    while printed < args.count && !is_interrupted {
        // `--wait` counts for the first message only.
        let may_wait = printed == 0 && Instant::now() < deadline;
        let receiving = receive(consumer, args.count - printed, may_wait);
        tokio::pin!(receiving);
        let received = tokio::select! {
            received = &mut receiving => received,
            // Messages that a broker is just handing out have used up an attempt too, so they are
            // printed.
            () = interrupt.wait() => {
                is_interrupted = true;
                tokio::time::timeout(ANSWER_LIMIT, receiving).await.unwrap_or(Ok(Vec::new()))
            }
        };
        let received = match received {
            Err(error) if !(error.is_retryable() && may_wait) => return Err(error.into()),
            received => received.unwrap_or_default(),
        };
        if received.is_empty() {
            if is_interrupted
                || !may_wait && is_finished(client, consumer, args, global, offline).await?
            {
                break;
            }
            tokio::select! {
                () = tokio::time::sleep(PAUSE) => continue,
                () = interrupt.wait() => break,
            }
        }
        printed += received.len() as u64;
        stdout::write(text_of(&received, args, global.output)).await?;
        if args.ack {
            // Not before the reader of a pipe took them.
            stdout::taken().await?;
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

/// Asks the shards. Waits for slow ones if no further round follows an empty result.
async fn receive(
    consumer: &SimpleConsumer,
    wanted: u64,
    asks_again: bool,
) -> ringmq::Result<Vec<Received>> {
    // A `receive` that waits asks all shards at once and may get more messages than wanted, which
    // would use up attempts of messages that nobody saw. Without a wait, it asks them one after the
    // other, for no more than is wanted.
    let most = wanted.min(AT_ONCE) as usize;
    if asks_again {
        consumer.receive(most, Duration::ZERO).await
    } else {
        ringmq::gateway::drain(consumer, most).await
    }
}

/// Whether to stop after an empty result. Warns if a broker may have more.
async fn is_finished(
    client: &Client,
    consumer: &SimpleConsumer,
    args: &Pop,
    global: &Global,
    offline: &[String],
) -> Result<bool, Failure> {
    let mut silent = ringmq::gateway::silent_brokers(consumer);
    if !silent.is_empty()
        && let Ok(away) = Away::with(&args.topic, &client.admin()).await
    {
        silent.retain(|broker| !away.names().iter().any(|name| **name == **broker));
    }
    if silent.is_empty() {
        let group = client.admin().describe_group(&args.group).await;
        if group.is_ok_and(|group| group.throttled.is_some()) {
            return Ok(false);
        }
    }
    if let Err(failure) = warn_of_offline(client, &args.topic, offline).await
        && failure.exit == Exit::Unreachable
    {
        return Err(failure);
    }
    for broker in silent {
        eprintln!(
            "broker {broker} did not respond within {} (--timeout): {NOT_RECEIVED}; \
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
) -> Result<Vec<String>, Failure> {
    let away = Away::with(topic, &client.admin()).await?;
    if away.names() != known {
        away.warn(NOT_RECEIVED);
    }
    Ok(away.names().to_vec())
}

/// Says what will become of messages that were not acknowledged, by their delivery attempts.
async fn say_what_follows(attempts: &[u32], args: &Pop, client: &Client) {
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
    let attempts_max = u32::from(group.settings.max_attempts);
    let last = attempts.iter().filter(|attempt| **attempt >= attempts_max).count() as u64;
    let again = attempts.len() as u64 - last;
    if again > 0 {
        let messages = count(again, "message");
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

fn text_of(received: &[Received], args: &Pop, form: Form) -> Vec<u8> {
    let mut text = Vec::new();
    for message in received {
        match form {
            Form::Json => write_json(message.record(), &mut text),
            Form::Table | Form::Wide => args.format.write(message.record(), &mut text),
        }
    }
    text
}
