//! `topic produce`: sends its input or generated messages through one producer with a bounded window.
//!
//! However the input ends (EOF, an interrupt, a line that cannot be sent, a send that failed), the
//! command waits for all messages that it has read, and the error names those that are not stored.

mod parser;
#[cfg(unix)]
mod pipe;
mod source;
mod unsent;

use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use ringmq::{Admin, Client, Delivery, ErrorKind, MessageId, Producer};
use ringmq_args::{GlobalOptions, InputFormat, TopicProduceArgs};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::output::{self, OutputFormat, count};
use serde::Serialize;

use super::{CLOSE_TIMEOUT, close_client, connect_with_message_trace};
use parser::InputMessageParser;
use source::ProduceInput;
use unsent::UnsentMessages;

const IN_FLIGHT_MAX: usize = 4096;
const FAILED_FILE_ADVICE: &str = "--failed FILE keeps the lines that are not stored";

#[derive(Serialize)]
struct ProduceSummary {
    topic: String,
    messages: u64,
    bytes: u64,
    elapsed_ms: u64,
    /// Id of the input's first message; `null` if the input was empty.
    first_message_id: Option<String>,
    last_message_id: Option<String>,
}

pub(super) async fn run(
    args: &TopicProduceArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let parser = InputMessageParser::new(args)?;
    // Opening a FIFO waits for its writer. Until then, a signal just ends the process.
    let file = source::open_file(args)?;
    let mut interrupt = InterruptListener::listen()?;
    let mut source = ProduceInput::new(file, args, global)?;
    let mut unsent = UnsentMessages::new(args.failed.as_deref())?;
    let (client, producer) = match connect_producer(args, global).await {
        Ok(connected) => connected,
        Err(failure) => {
            return Err(save_all_input_to_failed_file(
                failure,
                &mut unsent,
                &mut source,
                &mut interrupt,
            )
            .await);
        }
    };
    let start = Instant::now();
    let mut sender = InputSender::new(producer, client.admin(), args, parser, unsent);
    let sent = sender.send_all(source, &mut interrupt).await;
    // Only a second interrupt leaves messages in flight, and it means not to wait for them.
    let timeout = if sender.in_flight.is_empty() { CLOSE_TIMEOUT } else { Duration::ZERO };
    let InputSender { stored_count: stored, bytes, first_and_last_id: ids, .. } = sender;
    close_client(&client, timeout, sent).await?;
    let topic = args.topic.clone();
    let elapsed = start.elapsed();
    let elapsed_ms = output::milliseconds(elapsed);
    let (first_message_id, last_message_id) =
        ids.map(|(first, last)| (first.to_string(), last.to_string())).unzip();
    let summary = ProduceSummary {
        topic,
        messages: stored,
        bytes,
        elapsed_ms,
        first_message_id,
        last_message_id,
    };
    print_summary(&summary, elapsed, global)
}

async fn connect_producer(
    args: &TopicProduceArgs,
    global: &GlobalOptions,
) -> Result<(Client, Producer), CommandError> {
    let client = connect_with_message_trace(global, args.trace).await?;
    let producer = client
        .producer("ringmq-cli")
        .topic(args.topic.as_str())
        .timeout(global.timeout)
        .flush(args.flush.map_or(ringmq::Flush::Default, Into::into));
    Ok((client, producer.build().await?))
}

/// Nothing can be sent: with `--failed` the whole input goes to the file.
async fn save_all_input_to_failed_file(
    failure: CommandError,
    unsent: &mut UnsentMessages<'_>,
    source: &mut ProduceInput,
    interrupt: &mut InterruptListener,
) -> CommandError {
    let Some(path) = unsent.path() else { return failure };
    eprintln!("{}; the input goes to {}", failure.message, path.display());
    let kept = unsent::describe_failed_file(
        path,
        &unsent.write_failed_file(Some(source), interrupt).await,
    );
    CommandError { message: format!("{}; {kept}", failure.message), ..failure }
}

fn print_summary(
    summary: &ProduceSummary,
    elapsed: Duration,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    if global.output == OutputFormat::Json {
        return output::json("produced", summary);
    }
    let rate = summary.messages as f64 / elapsed.as_secs_f64().max(1e-9);
    let id = match &summary.last_message_id {
        Some(id) if summary.messages == 1 => format!("; ID {id}"),
        Some(id) => format!("; last ID {id}"),
        None => String::new(),
    };
    global.print_status(format_args!(
        "sent {} ({}) to {} in {:.2} s, {rate:.0}/s{id}",
        count(summary.messages, "message"),
        output::bytes(summary.bytes),
        summary.topic,
        elapsed.as_secs_f64()
    ));
    Ok(())
}

/// A message in flight, with its number in the input, from 1.
struct InFlightInputMessage {
    input_number: u64,
    /// The input line, kept for the file of `--failed`.
    line: Bytes,
    delivery: Delivery,
}

impl Future for InFlightInputMessage {
    type Output = Result<(), (u64, Bytes, ringmq::Error)>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let sent = Pin::new(&mut self.delivery).poll(context).map_ok(drop);
        sent.map_err(|error| (self.input_number, std::mem::take(&mut self.line), error))
    }
}

/// A producer with its messages in flight.
struct InputSender<'a> {
    producer: Producer,
    admin: Admin,
    args: &'a TopicProduceArgs,
    parser: InputMessageParser<'a>,
    /// IDs of the first and the last message.
    first_and_last_id: Option<(MessageId, MessageId)>,
    /// Whether an empty message is known to be no tombstone, or an intended one.
    allows_empty: bool,
    in_flight: FuturesUnordered<InFlightInputMessage>,
    /// Number of bodies read from the input.
    bodies_read: u64,
    /// Number of acknowledged messages.
    stored_count: u64,
    /// Bytes of all bodies read.
    bytes: u64,
    /// Whether the input was read to its end.
    reached_eof: bool,
    /// The number of the line that could not be parsed as a message.
    malformed_line: Option<u64>,
    unsent: UnsentMessages<'a>,
    /// Number of messages that failed.
    failed_count: u64,
    /// Number of messages that were stored, but under-replicated or not flushed.
    not_fully_durable_count: u64,
    /// Number of failed messages that may be stored all the same.
    maybe_stored_count: u64,
    /// The failed message that comes first in the input.
    first_failure: Option<(u64, CommandError)>,
}

impl<'a> InputSender<'a> {
    fn new(
        producer: Producer,
        admin: Admin,
        args: &'a TopicProduceArgs,
        parser: InputMessageParser<'a>,
        unsent: UnsentMessages<'a>,
    ) -> InputSender<'a> {
        InputSender {
            producer,
            admin,
            args,
            parser,
            first_and_last_id: None,
            // In JSON, an empty body is explicit.
            allows_empty: args.tombstone || args.input == InputFormat::Json,
            in_flight: FuturesUnordered::new(),
            bodies_read: 0,
            stored_count: 0,
            bytes: 0,
            reached_eof: false,
            malformed_line: None,
            unsent,
            failed_count: 0,
            not_fully_durable_count: 0,
            maybe_stored_count: 0,
            first_failure: None,
        }
    }

    /// Sends everything and waits for every acknowledgement. After an interrupt or a failure it
    /// reads nothing more and still waits. A second interrupt ends the waiting too.
    async fn send_all(
        &mut self,
        mut source: ProduceInput,
        interrupt: &mut InterruptListener,
    ) -> Result<(), CommandError> {
        let mut stops_reading = false;
        let mut interrupts = 0;
        while interrupts < 2 && !(stops_reading && self.in_flight.is_empty()) {
            let has_capacity = !stops_reading && self.in_flight.len() < IN_FLIGHT_MAX;
            // Dropping the future of any branch loses nothing.
            tokio::select! {
                biased;
                () = interrupt.wait() => {
                    interrupts += 1;
                    stops_reading = true;
                }
                // Polled before the input, so that a failure is seen at once while a read is
                // pending.
                Some(sent) = self.in_flight.next(), if !self.in_flight.is_empty() => match sent {
                    Ok(()) => self.stored_count += 1,
                    Err((number, line, error)) => self.handle_send_error(number, line, error),
                },
                body = source.next(), if has_capacity => match body {
                    Ok(Some(body)) => self.send(body, source.unit_name()).await,
                    Ok(None) => (stops_reading, self.reached_eof) = (true, true),
                    Err(failure) => self.record_failure(self.bodies_read + 1, failure),
                },
            }
            stops_reading |= self.failed_count + self.not_fully_durable_count > 0;
        }
        for abandoned in &self.in_flight {
            self.unsent.add(abandoned.input_number, abandoned.line.clone());
        }
        self.finish(source, interrupt, interrupts > 0).await
    }

    async fn send(&mut self, line: Vec<u8>, unit: &str) {
        self.bodies_read += 1;
        if self.parser.should_skip(&line) {
            return;
        }
        let input = Bytes::from(line);
        let line = self.unsent.line_to_keep(&input);
        let parsed = match self.parser.parse(input) {
            Ok(message) if message.body().is_empty() && !self.allows_empty => {
                self.check_is_no_tombstone(unit).await.map(|()| message)
            }
            parsed => parsed,
        };
        let message = match parsed {
            Ok(message) => message,
            Err(failure) => {
                self.malformed_line = Some(self.bodies_read);
                self.unsent.add(self.bodies_read, line);
                return self.record_failure(self.bodies_read, failure);
            }
        };
        self.bytes += message.body().len() as u64;
        match self.producer.enqueue(message).await {
            Ok(delivery) => {
                let id = delivery.message_id();
                self.first_and_last_id.get_or_insert((id, id)).1 = id;
                self.in_flight.push(InFlightInputMessage {
                    input_number: self.bodies_read,
                    line,
                    delivery,
                });
            }
            Err(error) => self.handle_send_error(self.bodies_read, line, error),
        }
    }

    /// Fails if an empty message would delete a key.
    async fn check_is_no_tombstone(&mut self, unit: &str) -> Result<(), CommandError> {
        let topic = &self.args.topic;
        let route = self.admin.route(topic).await?;
        self.allows_empty = !route.brokers.iter().chain(&route.away).any(|on| on.latest_per_key);
        if self.allows_empty {
            return Ok(());
        }
        let is_blank_line = unit == "line" && self.args.key_separator.is_none();
        let skip = if is_blank_line { ", or --skip-empty to skip empty lines" } else { "" };
        Err(CommandError::new(
            format!(
                "its body is empty, so it would delete its key from the compacted topic {topic}"
            ),
            format!("add --tombstone if that is intended{skip}"),
        ))
    }

    fn handle_send_error(&mut self, number: u64, line: Bytes, error: ringmq::Error) {
        // An error with a receipt means that the message is stored, but under-replicated or not
        // flushed.
        if error.receipt().is_some() {
            self.stored_count += 1;
            self.not_fully_durable_count += 1;
            let advice = "the message is stored, but under-replicated or not flushed; `ringmq \
                          cluster status` shows what is wrong";
            return self.keep_earliest_failure(
                number,
                CommandError { advice: advice.to_owned(), ..error.into() },
            );
        }
        self.unsent.add(number, line);
        self.maybe_stored_count += u64::from(error.kind() == ErrorKind::Unknown);
        let mut failure = CommandError::from(error);
        // The broker has no status of its own for this.
        if failure.message.contains("has no key") {
            failure.advice = "give each message a key, with --key or --key-separator".to_owned();
        }
        self.record_failure(number, failure);
    }

    fn record_failure(&mut self, number: u64, failure: CommandError) {
        self.failed_count += 1;
        self.keep_earliest_failure(number, failure);
    }

    fn keep_earliest_failure(&mut self, number: u64, failure: CommandError) {
        if self.first_failure.as_ref().is_none_or(|(first, _)| number < *first) {
            self.first_failure = Some((number, failure));
        }
    }

    /// Counts the lines that were read ahead as not stored, because they cannot be read from a pipe
    /// again.
    fn mark_read_ahead_as_unsent(&mut self, source: &mut ProduceInput) {
        let buffered = source.take_buffered();
        self.unsent.set_rejected_tail(buffered.unsendable_tail);
        for line in buffered.lines {
            self.bodies_read += 1;
            if !self.parser.should_skip(&line) {
                self.unsent.add(self.bodies_read, line.into());
            }
        }
    }

    /// How many messages had each outcome.
    fn outcome_counts(&self) -> Vec<String> {
        let mut notes = vec![format!("{} stored", count(self.stored_count, "message"))];
        if self.not_fully_durable_count > 0 {
            notes.push(format!(
                "{} of them under-replicated or not flushed",
                self.not_fully_durable_count
            ));
        }
        if self.failed_count + self.not_fully_durable_count > 1 && self.failed_count > 0 {
            notes.push(format!("{} failed", self.failed_count));
        }
        if self.maybe_stored_count > 0 {
            notes.push(format!(
                "{} of the failed may still have been stored",
                self.maybe_stored_count
            ));
        }
        if !self.in_flight.is_empty() {
            notes.push(format!("{} more may be stored", self.in_flight.len()));
        }
        notes
    }

    fn resend_advice(&self, file: &Path, leaves_input: bool) -> String {
        let first =
            self.malformed_line.map(|number| format!("correct the copy of line {number}, then "));
        format!(
            "{}`ringmq topic produce {} --raw --file {}` with the same options and another \
             --failed sends {}",
            first.unwrap_or_default(),
            self.args.topic,
            file.display(),
            if leaves_input { "these lines, but not the unread input" } else { "the rest" }
        )
    }

    /// Reports what is stored, what is not, and where the rest was written.
    async fn finish(
        &mut self,
        mut source: ProduceInput,
        interrupt: &mut InterruptListener,
        interrupted: bool,
    ) -> Result<(), CommandError> {
        let first = self.first_failure.take();
        if first.is_none() && !interrupted {
            self.unsent.write_failed_file(None, interrupt).await?;
            return Ok(());
        }
        let unit = source.unit_name();
        // An interrupt does not wait for the end of a pipe or a terminal.
        let keeps_rest = self.unsent.path().is_some() && (!interrupted || source.is_regular_file());
        let leaves_input = !keeps_rest && !self.reached_eof;
        if leaves_input {
            self.mark_read_ahead_as_unsent(&mut source);
        }
        let mut notes = self.outcome_counts();
        let mut advice = None;
        if let Some(file) = self.unsent.path() {
            let path = file.display();
            let rest = keeps_rest.then_some(&mut source);
            if let Some((number, failure)) = &first
                && keeps_rest
                && !self.reached_eof
            {
                // Reported now, because copying the rest of the input may take long.
                let message = &failure.message;
                eprintln!("{unit} {number}: {message}; the rest of the input goes to {path}");
            }
            let written = self.unsent.write_failed_file(rest, interrupt).await;
            if !matches!(written, Ok(0)) {
                notes.push(unsent::describe_failed_file(file, &written));
            }
            if matches!(written, Ok(1..)) {
                // Sending a rejected line again would not help.
                let rejected = first.as_ref().filter(|(number, _)| *number > self.bodies_read);
                advice = Some(match rejected {
                    Some((_, failure)) => failure.advice.clone(),
                    None => self.resend_advice(file, leaves_input),
                });
            }
        } else {
            let numbers = self.unsent.format_numbers();
            if !numbers.is_empty() {
                notes.push(format!("not stored: {unit} {numbers}"));
            }
        }
        if leaves_input {
            // A part of a rejected line was read.
            let verb = if source.has_rejected_line() { "sent" } else { "read" };
            notes.push(format!("nothing after {unit} {} was {verb}", self.bodies_read));
            if interrupted {
                notes.extend(source.last_line_warning().map(str::to_owned));
            }
        }
        if let Some((number, failure)) = first {
            let message = format!("{unit} {number}: {}; {}", failure.message, notes.join(", "));
            let advice = advice.unwrap_or_else(|| match unit {
                _ if self.args.failed.is_some() => failure.advice,
                "line" if failure.advice.is_empty() => FAILED_FILE_ADVICE.to_owned(),
                "line" => format!("{}; {FAILED_FILE_ADVICE}", failure.advice),
                _ => failure.advice,
            });
            return Err(CommandError { message, advice, exit: failure.exit });
        }

        let message = format!("interrupted: {}", notes.join(", "));
        Err(CommandError::new(message, advice.unwrap_or_default()))
    }
}
