//! `topic produce`: sends its input or generated messages through one producer with a bounded window.
//!
//! However the input ends (its end, an interrupt, a line that cannot be sent, a send that failed),
//! the command waits for all messages that it has read, and the error names those that are not
//! stored.

mod messages;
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
use ringmq_args::{Global, Input, Produce};
use ringmq_terminal::failure::{Failure, note};
use ringmq_terminal::interrupt::Interrupt;
use ringmq_terminal::output::{self, Form, count};
use serde::Serialize;

use super::{CLOSE_LIMIT, close, connect_tracing};
use messages::Messages;
use source::Source;
use unsent::Unsent;

/// Number of messages in flight at a time.
const IN_FLIGHT: usize = 4096;
const KEEP_ADVICE: &str = "--failed FILE keeps the lines that are not stored";

#[derive(Serialize)]
struct Summary {
    topic: String,
    messages: u64,
    bytes: u64,
    elapsed_ms: u64,
    /// In the order of the input; `null` if it was empty.
    first_message_id: Option<String>,
    last_message_id: Option<String>,
}

pub(super) async fn run(args: &Produce, global: &Global) -> Result<(), Failure> {
    let messages = Messages::new(args)?;
    // Opening a FIFO waits for its writer. Until then, a signal just ends the process.
    let file = source::open_file(args)?;
    let mut interrupt = Interrupt::listen()?;
    let mut source = Source::new(file, args, global)?;
    let mut unsent = Unsent::new(args.failed.as_deref())?;
    let (client, producer) = match begin(args, global).await {
        Ok(begun) => begun,
        Err(failure) => {
            return Err(keep_all(failure, &mut unsent, &mut source, &mut interrupt).await);
        }
    };
    let start = Instant::now();
    let mut sender = Sender::new(producer, client.admin(), args, messages, unsent);
    let sent = sender.send_all(source, &mut interrupt).await;
    // Only a second interrupt leaves messages in flight, and it means not to wait for them.
    let limit = if sender.waiting.is_empty() { CLOSE_LIMIT } else { Duration::ZERO };
    let Sender { stored, bytes, ids, .. } = sender;
    close(&client, limit, sent).await?;
    let (topic, elapsed) = (args.topic.clone(), start.elapsed());
    let elapsed_ms = output::milliseconds(elapsed);
    let (first_message_id, last_message_id) =
        ids.map(|(first, last)| (first.to_string(), last.to_string())).unzip();
    let summary =
        Summary { topic, messages: stored, bytes, elapsed_ms, first_message_id, last_message_id };
    report(&summary, elapsed, global)
}

async fn begin(args: &Produce, global: &Global) -> Result<(Client, Producer), Failure> {
    let client = connect_tracing(global, args.trace).await?;
    let producer = client
        .producer("ringmq-cli")
        .topic(args.topic.as_str())
        .timeout(global.timeout)
        .flush(args.flush.map_or(ringmq::Flush::Default, Into::into));
    Ok((client, producer.build().await?))
}

/// Nothing can be sent: with `--failed` the whole input goes to the file.
async fn keep_all(
    failure: Failure,
    unsent: &mut Unsent<'_>,
    source: &mut Source,
    interrupt: &mut Interrupt,
) -> Failure {
    let Some(path) = unsent.path() else { return failure };
    eprintln!("{}; the input goes to {}", failure.message, path.display());
    let kept = unsent::describe(path, &unsent.write(Some(source), interrupt).await);
    Failure { message: format!("{}; {kept}", failure.message), ..failure }
}

fn report(summary: &Summary, elapsed: Duration, global: &Global) -> Result<(), Failure> {
    if global.output == Form::Json {
        return output::json("produced", summary);
    }
    if !global.quiet {
        let rate = summary.messages as f64 / elapsed.as_secs_f64().max(1e-9);
        let id = match &summary.last_message_id {
            Some(id) if summary.messages == 1 => format!("; ID {id}"),
            Some(id) => format!("; last ID {id}"),
            None => String::new(),
        };
        eprintln!(
            "sent {} ({}) to {} in {:.2} s, {rate:.0}/s{id}",
            count(summary.messages, "message"),
            output::bytes(summary.bytes),
            summary.topic,
            elapsed.as_secs_f64()
        );
    }
    Ok(())
}

/// A message in flight, with its number in the input, from 1.
struct Numbered {
    number: u64,
    /// For the file of `--failed`.
    line: Bytes,
    delivery: Delivery,
}

impl Future for Numbered {
    type Output = Result<(), (u64, Bytes, ringmq::Error)>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let sent = Pin::new(&mut self.delivery).poll(context).map_ok(drop);
        sent.map_err(|error| (self.number, std::mem::take(&mut self.line), error))
    }
}

/// A producer with its messages in flight.
struct Sender<'a> {
    producer: Producer,
    admin: Admin,
    args: &'a Produce,
    messages: Messages<'a>,
    /// IDs of the first and the last message.
    ids: Option<(MessageId, MessageId)>,
    /// Whether an empty message still calls for a warning about tombstones.
    doubts_empty: bool,
    waiting: FuturesUnordered<Numbered>,
    /// Number of bodies read from the input.
    taken: u64,
    /// Number of acknowledged messages.
    stored: u64,
    /// Bytes of all bodies read.
    bytes: u64,
    /// Whether the input was read to its end.
    has_all: bool,
    /// The number of the line that is no message.
    malformed: Option<u64>,
    unsent: Unsent<'a>,
    /// Number of messages that failed.
    failed: u64,
    /// Stored with weaker durability than asked for.
    weaker: u64,
    /// Number of failed messages that may be stored all the same.
    unknown: u64,
    /// The failed message that comes first in the input.
    first: Option<(u64, Failure)>,
}

impl<'a> Sender<'a> {
    fn new(
        producer: Producer,
        admin: Admin,
        args: &'a Produce,
        messages: Messages<'a>,
        unsent: Unsent<'a>,
    ) -> Sender<'a> {
        Sender {
            producer,
            admin,
            args,
            messages,
            ids: None,
            // In JSON, an empty body is written out.
            doubts_empty: !args.tombstone && args.input != Input::Json,
            waiting: FuturesUnordered::new(),
            taken: 0,
            stored: 0,
            bytes: 0,
            has_all: false,
            malformed: None,
            unsent,
            failed: 0,
            weaker: 0,
            unknown: 0,
            first: None,
        }
    }

    /// Sends everything and waits for every acknowledgement. After an interrupt or a failure it
    /// reads nothing more and still waits. A second interrupt ends the waiting too.
    async fn send_all(
        &mut self,
        mut source: Source,
        interrupt: &mut Interrupt,
    ) -> Result<(), Failure> {
        let (mut is_over, mut interrupts) = (false, 0);
        while interrupts < 2 && !(is_over && self.waiting.is_empty()) {
            let has_room = !is_over && self.waiting.len() < IN_FLIGHT;
            // Dropping the future of any branch loses nothing.
            tokio::select! {
                biased;
                () = interrupt.wait() => {
                    interrupts += 1;
                    is_over = true;
                }
                // Before the input, so that a failure shows at once while the input waits.
                Some(sent) = self.waiting.next(), if !self.waiting.is_empty() => match sent {
                    Ok(()) => self.stored += 1,
                    Err((number, line, error)) => self.note_failed(number, line, error),
                },
                body = source.next(), if has_room => match body {
                    Ok(Some(body)) => self.send(body, source.unit()).await,
                    Ok(None) => (is_over, self.has_all) = (true, true),
                    Err(failure) => self.fail(self.taken + 1, failure),
                },
            }
            is_over |= self.failed + self.weaker > 0;
        }
        for abandoned in &self.waiting {
            self.unsent.add(abandoned.number, abandoned.line.clone());
        }
        self.verdict(source, interrupt, interrupts > 0).await
    }

    async fn send(&mut self, line: Vec<u8>, unit: &str) {
        self.taken += 1;
        if self.messages.skips(&line) {
            return;
        }
        let input = Bytes::from(line);
        let line = self.unsent.copy_of(&input);
        let message = match self.messages.read(input) {
            Ok(message) => message,
            Err(failure) => {
                self.malformed = Some(self.taken);
                self.unsent.add(self.taken, line);
                return self.fail(self.taken, failure);
            }
        };
        self.bytes += message.body().len() as u64;
        if message.body().is_empty() && std::mem::take(&mut self.doubts_empty) {
            self.note_tombstone(unit).await;
        }
        match self.producer.enqueue(message).await {
            Ok(delivery) => {
                let id = delivery.message_id();
                self.ids.get_or_insert((id, id)).1 = id;
                self.waiting.push(Numbered { number: self.taken, line, delivery });
            }
            Err(error) => self.note_failed(self.taken, line, error),
        }
    }

    /// Warns, also with `--quiet`, if an empty message deletes a key.
    async fn note_tombstone(&self, unit: &str) {
        let topic = &self.args.topic;
        // Without a route, the send fails too, and reports why.
        let Ok(route) = self.admin.route(topic).await else { return };
        if route.brokers.iter().chain(&route.away).any(|on| on.latest_per_key) {
            let is_blank_line = unit == "line" && self.args.key_separator.is_none();
            note(&format!(
                "{unit} {} has an empty body, so it is a tombstone and deletes its key from the \
                 compacted topic {topic}; {}--tombstone says that this is intended",
                self.taken,
                if is_blank_line { "--skip-empty skips empty lines, " } else { "" }
            ));
        }
    }

    fn note_failed(&mut self, number: u64, line: Bytes, error: ringmq::Error) {
        // An error with a receipt means: stored, but weaker than asked for.
        if error.receipt().is_some() {
            self.stored += 1;
            self.weaker += 1;
            let advice = "the message is stored, but under-replicated or not flushed; `ringmq \
                          cluster status` shows what is wrong";
            return self.note_first(number, Failure { advice: advice.to_owned(), ..error.into() });
        }
        self.unsent.add(number, line);
        self.unknown += u64::from(error.kind() == ErrorKind::Unknown);
        let mut failure = Failure::from(error);
        // The broker has no status of its own for this.
        if failure.message.contains("has no key") {
            failure.advice = "give each message a key, with --key or --key-separator".to_owned();
        }
        self.fail(number, failure);
    }

    fn fail(&mut self, number: u64, failure: Failure) {
        self.failed += 1;
        self.note_first(number, failure);
    }

    fn note_first(&mut self, number: u64, failure: Failure) {
        if self.first.as_ref().is_none_or(|(first, _)| number < *first) {
            self.first = Some((number, failure));
        }
    }

    /// Counts the lines that were read ahead as not stored, because a pipe does not give them again.
    fn keep_buffered(&mut self, source: &mut Source) {
        let buffered = source.take_buffered();
        self.unsent.end_with(buffered.refused);
        for line in buffered.lines {
            self.taken += 1;
            if !self.messages.skips(&line) {
                self.unsent.add(self.taken, line.into());
            }
        }
    }

    /// How many messages had each outcome.
    fn counts(&self) -> Vec<String> {
        let mut notes = vec![format!("{} stored", count(self.stored, "message"))];
        if self.weaker > 0 {
            notes.push(format!("{} of them under-replicated or not flushed", self.weaker));
        }
        if self.failed + self.weaker > 1 && self.failed > 0 {
            notes.push(format!("{} failed", self.failed));
        }
        if self.unknown > 0 {
            notes.push(format!("{} of the failed may still have been stored", self.unknown));
        }
        if !self.waiting.is_empty() {
            notes.push(format!("{} more may be stored", self.waiting.len()));
        }
        notes
    }

    fn advise_to_resend(&self, file: &Path, leaves_input: bool) -> String {
        let first =
            self.malformed.map(|number| format!("correct the copy of line {number}, then "));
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
    async fn verdict(
        &mut self,
        mut source: Source,
        interrupt: &mut Interrupt,
        interrupted: bool,
    ) -> Result<(), Failure> {
        let first = self.first.take();
        if first.is_none() && !interrupted {
            self.unsent.write(None, interrupt).await?;
            return Ok(());
        }
        let unit = source.unit();
        // An interrupt does not wait for the end of a pipe or a terminal.
        let keeps_rest = self.unsent.path().is_some() && (!interrupted || source.is_regular_file());
        let leaves_input = !keeps_rest && !self.has_all;
        if leaves_input {
            self.keep_buffered(&mut source);
        }
        let mut notes = self.counts();
        let mut advice = None;
        if let Some(file) = self.unsent.path() {
            let path = file.display();
            let rest = keeps_rest.then_some(&mut source);
            if let Some((number, failure)) = &first
                && keeps_rest
                && !self.has_all
            {
                // The input may go on for long.
                let message = &failure.message;
                eprintln!("{unit} {number}: {message}; the rest of the input goes to {path}");
            }
            let written = self.unsent.write(rest, interrupt).await;
            if !matches!(written, Ok(0)) {
                notes.push(unsent::describe(file, &written));
            }
            if matches!(written, Ok(1..)) {
                // Sending a refused line again would not help.
                let refused = first.as_ref().filter(|(number, _)| *number > self.taken);
                advice = Some(match refused {
                    Some((_, failure)) => failure.advice.clone(),
                    None => self.advise_to_resend(file, leaves_input),
                });
            }
        } else {
            let numbers = self.unsent.numbers();
            if !numbers.is_empty() {
                notes.push(format!("not stored: {unit} {numbers}"));
            }
        }
        if leaves_input {
            // A part of a refused line was read.
            let done = if source.is_refused() { "sent" } else { "read" };
            notes.push(format!("nothing after {unit} {} was {done}", self.taken));
            if interrupted {
                notes.extend(source.doubt_about_last_line().map(str::to_owned));
            }
        }
        if let Some((number, failure)) = first {
            let message = format!("{unit} {number}: {}; {}", failure.message, notes.join(", "));
            let advice = advice.unwrap_or_else(|| match unit {
                _ if self.args.failed.is_some() => failure.advice,
                "line" if failure.advice.is_empty() => KEEP_ADVICE.to_owned(),
                "line" => format!("{}; {KEEP_ADVICE}", failure.advice),
                _ => failure.advice,
            });
            return Err(Failure { message, advice, exit: failure.exit });
        }

        let message = format!("interrupted: {}", notes.join(", "));
        Err(Failure::new(message, advice.unwrap_or_default()))
    }
}
