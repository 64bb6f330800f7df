//! `topic consume`: prints messages. No group is affected unless one is named.
//!
//! Without `--follow`, it ends where the queues ended when it began.
//!
//! Invariant: a group's commits cover only messages that were printed and that the reader of a pipe
//! took. All other polled messages are given back before a commit.

mod ends;
mod losses;
mod newest;
mod range;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use ends::Ends;
use futures_util::future::join_all;
pub(super) use losses::Losses;
pub(super) use range::note_ignored_start;
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, PullConsumer, PullConsumerBuilder, Queue, Record,
    SeekTo,
};

use super::away::Away;
use super::{CLOSE_LIMIT, close, connect_tracing, stdout};
use ringmq_args::values::Place;
use ringmq_args::{Consume, Global};
use ringmq_inspect::record_json::write_json;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::interrupt::Interrupt;
use ringmq_terminal::output::{Form, count};

/// How long a poll waits. An interrupt ends it at once.
const POLL: Duration = Duration::from_millis(500);
/// Printed messages are committed this often, and whenever a poll returns nothing.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before a commit is tried again.
const COMMIT_PAUSE: Duration = Duration::from_millis(100);
/// Longest wait at the end for brokers that have not answered for `--timeout`.
const AWAY_LIMIT: Duration = Duration::from_secs(1);

pub(super) async fn run(args: &Consume, global: &Global) -> Result<(), Failure> {
    let client = connect_tracing(global, args.trace).await?;
    let admin = client.admin();
    let from = range::start(args)?;
    let is_whole_topic = args.queues.is_empty() && args.broker.is_none();
    // Without an end, a broker that does not answer need not hold up what comes from the others.
    let needs_ends =
        !args.follow || matches!(from, Place::Offset(_)) || args.last.is_some() || !is_whole_topic;
    let ends = if needs_ends { range::ends(args, global, &admin).await? } else { HashMap::new() };
    let away = if args.follow {
        Away::or_silent_with(&args.topic, &admin).await?
    } else {
        Away::with(&args.topic, &admin).await?
    };
    if args.follow {
        away.warn("messages there follow later");
    }
    if let Some(most) = args.last {
        let printed = newest::print(&client, most, &ends, args, global).await;
        if !args.follow {
            away.warn(&format!("messages of {} there are not shown", args.topic));
            return close(&client, CLOSE_LIMIT, printed).await;
        }
        printed?;
    }
    let losses = Losses::default();
    let consumer = match &args.group {
        Some(group) => member(&client, group, args, from, &losses).await?,
        None if args.follow && is_whole_topic => {
            let builder = onlooker_builder(&client, beginning(from), &losses);
            start(builder.assign_topic(args.topic.as_str(), filter(args)), from, &ends).await?
        }
        None => onlooker(&client, &filter(args), from, &ends, &losses).await?,
    };
    let ends = Ends::new(client.admin(), args.group.clone(), global.timeout, ends);
    let mut printer = Printer {
        consumer,
        args,
        global,
        ends,
        losses: losses.clone(),
        printed: 0,
        unsettled: BTreeMap::new(),
        writing: None,
        uncommitted: None,
    };
    let printed = printer.run().await;
    if !args.follow {
        // After the messages, so that it is seen.
        away.warn(&format!("messages of {} there are not shown", args.topic));
    }
    let leaving = async {
        let closed = printer.consumer.close(CLOSE_LIMIT).await;
        close(&client, CLOSE_LIMIT, closed.map_err(Failure::from)).await
    };
    if printed.as_ref().is_err_and(|failure| failure.exit == Exit::Unreachable) {
        // The command has already waited for them.
        let _ = tokio::time::timeout(AWAY_LIMIT, leaving).await;
        return printed;
    }
    let left = leaving.await;
    printed?;
    losses.end().and(left)
}

/// Copies messages to stdout.
struct Printer<'a> {
    consumer: PullConsumer,
    args: &'a Consume,
    global: &'a Global,
    ends: Ends,
    losses: Losses,
    printed: u64,
    /// First offset of each queue's messages that were polled and are not printed yet.
    unsettled: BTreeMap<Queue, u64>,
    /// Text that is being written, and for each queue the first offset that was polled with it and
    /// is not in the text.
    writing: Option<(stdout::Writing, BTreeMap<Queue, u64>)>,
    /// Since when there are printed messages that are not committed.
    uncommitted: Option<Instant>,
}

impl Printer<'_> {
    /// Prints records until the end, the count or an interrupt.
    async fn run(&mut self) -> Result<(), Failure> {
        let mut interrupt = Interrupt::listen()?;
        let copied = tokio::select! {
            copied = self.copy() => Some(copied?),
            () = interrupt.wait() => None,
        };
        if copied.is_none() {
            // A write cannot be taken back, so the text counts as printed. A reader that has paused
            // may never take it.
            let writing = tokio::time::timeout(self.global.timeout, self.finish_writing());
            writing.await.unwrap_or(Ok(()))?;
            self.give_back().await?;
        }
        // After an interrupt, also one that comes during the commit, a silent broker is waited for
        // no longer than this.
        let timeout = self.global.timeout;
        let limit = async {
            if copied.is_some() {
                interrupt.wait().await;
            }
            tokio::time::sleep(timeout).await;
        };
        tokio::select! {
            committed = self.commit() => committed?,
            () = limit => {}
        }
        self.say_passed();
        let elsewhere = self.ends.elsewhere();
        if copied.is_some() && elsewhere > 0 && !self.args.follow && self.has_more() {
            let queues = count(elsewhere as u64, "queue");
            eprintln!("{queues} not read: other members of the group own them");
        }
        Ok(())
    }

    /// Says that a filter uses up the group's backlog. Consumers do not learn how much of it.
    fn say_passed(&self) {
        let is_filtered = self.args.sql.is_some() || self.args.tags != "*";
        let Some(group) = self.args.group.as_ref().filter(|_| is_filtered) else { return };
        if !self.global.quiet {
            eprintln!(
                "messages that do not match the filter count as consumed for the group {group}"
            );
        }
    }

    /// Whether more messages may be printed.
    fn has_more(&self) -> bool {
        self.args.count.is_none_or(|most| self.printed < most)
    }

    async fn copy(&mut self) -> Result<(), Failure> {
        let commits_skipped = self.args.group.is_some() && filter(self.args) != Filter::all();
        let mut positions = Vec::new();
        while self.has_more() && (self.args.follow || !self.ends.are_reached(&self.consumer)) {
            let records = match self.consumer.poll(POLL).await {
                Err(error) => {
                    self.forgive(error)?;
                    continue;
                }
                Ok(records) => records,
            };
            let is_idle = records.is_empty();
            self.print(records).await?;
            // Messages that the filter skips move the positions too.
            if is_idle && commits_skipped {
                let before = std::mem::replace(&mut positions, self.consumer.positions());
                self.uncommitted = self.uncommitted.or((before != positions).then(Instant::now));
            }
            let is_late = |at: Instant| is_idle || at.elapsed() >= COMMIT_INTERVAL;
            if self.uncommitted.is_some_and(is_late) || self.consumer.is_commit_due() {
                stdout::taken().await?;
                self.uncommitted = None;
                // Without waiting, because one silent broker must not hold up messages of the
                // others.
                self.consumer.commit_async().or_else(|error| self.forgive(error))?;
            }
            if is_idle {
                self.losses.print();
            }
            if is_idle && !self.args.follow {
                self.ends.look(&mut self.consumer, self.printed).await?;
            }
        }
        Ok(())
    }

    async fn print(&mut self, records: Vec<Record>) -> Result<(), Failure> {
        let (mut text, mut unprinted) = (Vec::new(), BTreeMap::new());
        let mut requests = Vec::new();
        let before = self.printed;
        for record in &records {
            let (queue, offset) = (record.queue(), record.offset());
            note_first(&mut self.unsettled, queue, offset);
            let is_later = !self.args.follow && self.ends.is_later(queue, offset);
            if is_later || !self.has_more() {
                note_first(&mut unprinted, queue, offset);
            } else {
                self.printed += 1;
                write(record, self.args, self.global.output, &mut text);
                if record.wants_reply() {
                    requests.push(record);
                }
            }
        }
        if text.is_empty() {
            self.unsettled = unprinted;
        } else {
            self.writing = Some((stdout::begin_write(text), unprinted));
            self.finish_writing().await?;
        }
        if self.args.group.is_some() && self.printed > before {
            self.uncommitted.get_or_insert_with(Instant::now);
        }
        self.give_back().await?;
        self.reply(&requests).await;
        Ok(())
    }

    /// Replies as `--reply` says. A producer that has gone is no failure of this command.
    async fn reply(&self, requests: &[&Record]) {
        let Some(text) = &self.args.reply else { return };
        let replies = requests.iter().map(|request| request.reply(text.clone()));
        for error in join_all(replies).await.into_iter().filter_map(Result::err) {
            if !self.global.quiet {
                eprintln!("{error}");
            }
        }
    }

    /// Waits until the text is written. Dropping the future loses nothing: another call continues
    /// to wait.
    async fn finish_writing(&mut self) -> Result<(), Failure> {
        let Some((writing, _)) = &mut self.writing else { return Ok(()) };
        let written = stdout::written(writing.await);
        if let Some((_, unprinted)) = self.writing.take()
            && written.is_ok()
        {
            self.unsettled = unprinted;
        }
        Ok(written?)
    }

    /// Seeks back to messages that were polled and not printed, and pauses their queues.
    async fn give_back(&mut self) -> Result<(), Failure> {
        while let Some((queue, offset)) = self.unsettled.first_key_value() {
            self.consumer.pause(queue);
            match self.consumer.seek(queue, SeekTo::Offset(*offset)).await {
                // Another member has the queue now, and starts at the last commit.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                sought => sought?,
            }
            self.unsettled.pop_first();
        }
        Ok(())
    }

    /// Commits the printed messages once the reader of a pipe has taken them.
    async fn commit(&mut self) -> Result<(), Failure> {
        if self.args.group.is_none() {
            return Ok(());
        }
        stdout::taken().await?;
        let begun = Instant::now();
        while let Err(error) = self.consumer.commit().await {
            if begun.elapsed() >= self.global.timeout {
                return Err(error.into());
            }
            self.forgive(error)?;
            tokio::time::sleep(COMMIT_PAUSE).await;
        }
        Ok(())
    }

    /// Ignores errors that the next commit repairs, and errors about queues that another member has
    /// now.
    fn forgive(&mut self, error: ringmq::Error) -> Result<(), Failure> {
        if !error.is_retryable() && error.kind() != ErrorKind::Fenced {
            return Err(error.into());
        }
        tracing::info!(%error, "a commit failed");
        if self.args.group.is_some() {
            self.uncommitted.get_or_insert_with(Instant::now);
        }
        Ok(())
    }
}

fn note_first(firsts: &mut BTreeMap<Queue, u64>, queue: &Queue, offset: u64) {
    if !firsts.contains_key(queue) {
        firsts.insert(queue.clone(), offset);
    }
}

fn write(record: &Record, args: &Consume, form: Form, to: &mut Vec<u8>) {
    match form {
        Form::Json => write_json(record, to),
        Form::Table | Form::Wide => args.format.write(record, to),
    }
}

fn filter(args: &Consume) -> Filter {
    match &args.sql {
        Some(expression) => Filter::sql(expression),
        None => Filter::tags(&args.tags),
    }
}

/// Reads these queues without a group, so that nothing is left on the brokers.
pub(super) async fn onlooker(
    client: &Client,
    filter: &Filter,
    from: Place,
    ends: &HashMap<Queue, u64>,
    losses: &Losses,
) -> Result<PullConsumer, Failure> {
    // A consumer fetches before the seek, and would report corruption in messages that are not asked for.
    let begin = if matches!(from, Place::Offset(_)) { ConsumeFrom::Last } else { beginning(from) };
    start(assign(onlooker_builder(client, begin, losses), filter, ends), from, ends).await
}

/// Where to begin in queues. One that is new while the command reads from an offset is read from its first message.
fn beginning(from: Place) -> ConsumeFrom {
    match from.seek() {
        SeekTo::Last => ConsumeFrom::Last,
        SeekTo::Time(time) => ConsumeFrom::Time(time),
        SeekTo::First | SeekTo::Offset(_) => ConsumeFrom::First,
    }
}

/// Builds a consumer without a group.
fn onlooker_builder(client: &Client, from: ConsumeFrom, losses: &Losses) -> PullConsumerBuilder {
    let losses = losses.clone();
    let builder = client.pull_consumer("").from(from);
    builder.on_missed(move |missed| losses.add(missed))
}

fn assign(
    builder: PullConsumerBuilder,
    filter: &Filter,
    ends: &HashMap<Queue, u64>,
) -> PullConsumerBuilder {
    ends.keys().fold(builder, |builder, queue| builder.assign(queue.clone(), filter.clone()))
}

async fn start(
    builder: PullConsumerBuilder,
    from: Place,
    ends: &HashMap<Queue, u64>,
) -> Result<PullConsumer, Failure> {
    let mut consumer = builder.build().await?;
    for (queue, end) in ends {
        let seek = match from {
            // The end as it was when the command began.
            Place::Last => SeekTo::Offset(*end),
            Place::Offset(_) => from.seek(),
            // It begins there. A seek would fetch again, and report missed messages twice.
            _ => continue,
        };
        consumer.seek(queue, seek).await?;
    }
    Ok(consumer)
}

/// Joins a group. `from` counts only for queues without a committed offset.
async fn member(
    client: &Client,
    group: &str,
    args: &Consume,
    from: Place,
    losses: &Losses,
) -> Result<PullConsumer, Failure> {
    if let Place::Offset(_) = from {
        return Err(Failure::usage(
            "a new group starts at first, last or a time, not at an offset",
            format!("run `ringmq group reset {group} --topic {} --to OFFSET` first", args.topic),
        ));
    }
    if args.from.is_some() {
        note_ignored_start(&client.admin(), group, &args.topic).await;
    }
    let losses = losses.clone();
    // So that another member that gets a queue does not print the same messages.
    let builder = client.pull_consumer(group).from(beginning(from)).commit_before_release();
    // A mistyped filter must not revoke the queues of a live application.
    let builder = builder.require_same_subscriptions();
    let builder = builder.on_missed(move |missed| losses.add(missed));
    Ok(builder.subscribe(args.topic.as_str(), filter(args)).build().await?)
}
