//! `topic consume`: prints messages. No group is affected unless one is named.
//!
//! Without `--follow`, it stops at the end offsets that the queues had when it started.
//!
//! Invariant: a group's commits cover only messages that were printed and that the reader of a pipe
//! has read. Before a commit, the consumer seeks back over all other polled messages.

mod end_offsets;
mod missed;
mod newest;
mod range;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use end_offsets::EndOffsetTracker;
use futures_util::future::join_all;
pub(super) use missed::MissedMessageLog;
pub(super) use range::warn_ignored_start;
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, PullConsumer, PullConsumerBuilder, Queue, Record,
    SeekTo,
};

use super::offline::OfflineBrokers;
use super::{CLOSE_TIMEOUT, close_client, connect_with_message_trace, stdout};
use ringmq_args::values::QueuePositionArg;
use ringmq_args::{GlobalOptions, TopicConsumeArgs};
use ringmq_inspect::record_json::write_json;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::output::{OutputFormat, count};

/// How long a poll waits. An interrupt ends it at once.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// Printed messages are committed this often, and whenever a poll returns nothing.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
const COMMIT_RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Timeout for closing when brokers have not responded for `--timeout`.
const OFFLINE_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn run(
    args: &TopicConsumeArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let client = connect_with_message_trace(global, args.trace).await?;
    let admin = client.admin();
    let from = range::resolve_start(args)?;
    let is_whole_topic = args.queues.is_empty() && args.broker.is_none();
    // Plain `--follow` needs no end offsets, so an unresponsive broker does not delay the messages
    // of the others.
    let needs_ends = !args.follow
        || matches!(from, QueuePositionArg::Offset(_))
        || args.last.is_some()
        || !is_whole_topic;
    let ends =
        if needs_ends { range::end_offsets(args, global, &admin).await? } else { HashMap::new() };
    let offline = if args.follow {
        OfflineBrokers::offline_or_silent_with_topic(&args.topic, &admin).await?
    } else {
        OfflineBrokers::with_topic(&args.topic, &admin).await?
    };
    if args.follow {
        offline.warn("messages there follow later");
    }
    if let Some(max) = args.last {
        let printed = newest::print(&client, max, &ends, args, global).await;
        if !args.follow {
            offline.warn(&format!("messages of {} there are not shown", args.topic));
            return close_client(&client, CLOSE_TIMEOUT, printed).await;
        }
        printed?;
    }
    let missed_log = MissedMessageLog::default();
    let consumer = match &args.group {
        Some(group) => join_group(&client, group, args, from, &missed_log).await?,
        None if args.follow && is_whole_topic => {
            let builder = groupless_builder(&client, start_position(from), &missed_log);
            build_and_seek(
                builder.assign_topic(args.topic.as_str(), filter_from_args(args)),
                from,
                &ends,
            )
            .await?
        }
        None => {
            groupless_consumer(&client, &filter_from_args(args), from, &ends, &missed_log).await?
        }
    };
    let ends = EndOffsetTracker::new(client.admin(), args.group.clone(), global.timeout, ends);
    let mut printer = MessagePrinter {
        consumer,
        args,
        global,
        end_offsets: ends,
        missed_log: missed_log.clone(),
        printed_count: 0,
        first_unprinted_offsets: BTreeMap::new(),
        pending_write: None,
        uncommitted_since: None,
    };
    let printed = printer.run().await;
    if !args.follow {
        // The warning follows the messages, so that the user sees it.
        offline.warn(&format!("messages of {} there are not shown", args.topic));
    }
    let closing = async {
        let closed = printer.consumer.close(CLOSE_TIMEOUT).await;
        close_client(&client, CLOSE_TIMEOUT, closed.map_err(CommandError::from)).await
    };
    if printed.as_ref().is_err_and(|failure| failure.exit == CommandExit::Unreachable) {
        // The command has already waited for the unreachable brokers.
        let _ = tokio::time::timeout(OFFLINE_CLOSE_TIMEOUT, closing).await;
        return printed;
    }
    let close_result = closing.await;
    printed?;
    missed_log.finish().and(close_result)
}

/// Copies messages to stdout.
struct MessagePrinter<'a> {
    consumer: PullConsumer,
    args: &'a TopicConsumeArgs,
    global: &'a GlobalOptions,
    end_offsets: EndOffsetTracker,
    missed_log: MissedMessageLog,
    printed_count: u64,
    /// First offset of each queue's messages that were polled and are not printed yet.
    first_unprinted_offsets: BTreeMap<Queue, u64>,
    /// Text that is being written, and for each queue the first offset that was polled with it and
    /// is not in the text.
    pending_write: Option<(stdout::PendingStdoutWrite, BTreeMap<Queue, u64>)>,
    /// Since when there are printed messages that are not committed.
    uncommitted_since: Option<Instant>,
}

impl MessagePrinter<'_> {
    /// Prints records until the end, the count or an interrupt.
    async fn run(&mut self) -> Result<(), CommandError> {
        let mut interrupt = InterruptListener::listen()?;
        let copied = tokio::select! {
            copied = self.poll_and_print() => Some(copied?),
            () = interrupt.wait() => None,
        };
        if copied.is_none() {
            // A write cannot be cancelled, so wait for it and count its text as printed. A paused
            // reader may never read it.
            let writing = tokio::time::timeout(self.global.timeout, self.finish_writing());
            writing.await.unwrap_or(Ok(()))?;
            self.rewind_unprinted().await?;
        }
        // After an interrupt, also one that comes during the commit, a silent broker is waited for
        // no longer than this.
        let timeout = self.global.timeout;
        let deadline = async {
            if copied.is_some() {
                interrupt.wait().await;
            }
            tokio::time::sleep(timeout).await;
        };
        tokio::select! {
            committed = self.commit() => committed?,
            () = deadline => {}
        }
        self.warn_filtered_consumed();
        let elsewhere = self.end_offsets.unfinished_queue_count();
        if copied.is_some() && elsewhere > 0 && !self.args.follow && self.is_below_message_limit() {
            let queues = count(elsewhere as u64, "queue");
            eprintln!("{queues} not read: other members of the group own them");
        }
        Ok(())
    }

    /// Notes that filtered-out messages count as consumed for the group. Consumers do not learn how
    /// many there were.
    fn warn_filtered_consumed(&self) {
        let is_filtered = self.args.sql.is_some() || self.args.tags != "*";
        let Some(group) = self.args.group.as_ref().filter(|_| is_filtered) else { return };
        self.global.print_status(format_args!(
            "messages that do not match the filter count as consumed for the group {group}"
        ));
    }

    /// Whether more messages may be printed.
    fn is_below_message_limit(&self) -> bool {
        self.args.count.is_none_or(|max| self.printed_count < max)
    }

    async fn poll_and_print(&mut self) -> Result<(), CommandError> {
        let mut positions = Vec::new();
        while self.is_below_message_limit()
            && (self.args.follow || !self.end_offsets.are_reached(&self.consumer))
        {
            let records = match self.consumer.poll(POLL_TIMEOUT).await {
                Err(error) => {
                    self.tolerate_commit_error(error)?;
                    continue;
                }
                Ok(records) => records,
            };
            let is_idle = records.is_empty();
            self.print(records).await?;
            // Messages that the filter or a canary's split skips move the positions too.
            if is_idle && self.args.group.is_some() {
                let before = std::mem::replace(&mut positions, self.consumer.positions());
                self.uncommitted_since =
                    self.uncommitted_since.or((before != positions).then(Instant::now));
            }
            let is_due = |at: Instant| is_idle || at.elapsed() >= COMMIT_INTERVAL;
            if self.uncommitted_since.is_some_and(is_due) || self.consumer.is_commit_due() {
                stdout::wait_until_drained().await?;
                self.uncommitted_since = None;
                // Commits asynchronously, because one silent broker must not hold up messages of
                // the others.
                self.consumer.commit_async().or_else(|error| self.tolerate_commit_error(error))?;
            }
            if is_idle {
                self.missed_log.print_pending();
            }
            if is_idle && !self.args.follow {
                self.end_offsets.check_progress(&mut self.consumer, self.printed_count).await?;
            }
        }
        Ok(())
    }

    async fn print(&mut self, records: Vec<Record>) -> Result<(), CommandError> {
        let mut text = Vec::new();
        let mut unprinted = BTreeMap::new();
        let mut requests = Vec::new();
        let before = self.printed_count;
        for record in &records {
            let queue = record.queue();
            let offset = record.offset();
            record_first_offset(&mut self.first_unprinted_offsets, queue, offset);
            let is_past_end = !self.args.follow && self.end_offsets.is_past_end(queue, offset);
            if is_past_end || !self.is_below_message_limit() {
                record_first_offset(&mut unprinted, queue, offset);
            } else {
                self.printed_count += 1;
                format_record(record, self.args, self.global.output, &mut text);
                if record.wants_reply() {
                    requests.push(record);
                }
            }
        }
        if text.is_empty() {
            self.first_unprinted_offsets = unprinted;
        } else {
            self.pending_write = Some((stdout::begin_write(text), unprinted));
            self.finish_writing().await?;
        }
        if self.args.group.is_some() && self.printed_count > before {
            self.uncommitted_since.get_or_insert_with(Instant::now);
        }
        self.rewind_unprinted().await?;
        self.reply(&requests).await;
        Ok(())
    }

    /// Replies as `--reply` says. A producer that has gone is no failure of this command.
    async fn reply(&self, requests: &[&Record]) {
        let Some(text) = &self.args.reply else { return };
        let replies = requests.iter().map(|request| request.reply(text.clone()));
        for error in join_all(replies).await.into_iter().filter_map(Result::err) {
            self.global.print_status(error);
        }
    }

    /// Waits until the text is written. Dropping the future loses nothing: another call continues
    /// to wait.
    async fn finish_writing(&mut self) -> Result<(), CommandError> {
        let Some((writing, _)) = &mut self.pending_write else { return Ok(()) };
        let written = stdout::write_result(writing.await);
        if let Some((_, unprinted)) = self.pending_write.take()
            && written.is_ok()
        {
            self.first_unprinted_offsets = unprinted;
        }
        Ok(written?)
    }

    /// Seeks back to messages that were polled and not printed, and pauses their queues.
    async fn rewind_unprinted(&mut self) -> Result<(), CommandError> {
        while let Some((queue, offset)) = self.first_unprinted_offsets.first_key_value() {
            self.consumer.pause(queue);
            match self.consumer.seek(queue, SeekTo::Offset(*offset)).await {
                // Another member has the queue now, and starts at the last commit.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                sought => sought?,
            }
            self.first_unprinted_offsets.pop_first();
        }
        Ok(())
    }

    /// Commits the printed messages once the reader of a pipe has read them.
    async fn commit(&mut self) -> Result<(), CommandError> {
        if self.args.group.is_none() {
            return Ok(());
        }
        stdout::wait_until_drained().await?;
        let started_at = Instant::now();
        while let Err(error) = self.consumer.commit().await {
            if started_at.elapsed() >= self.global.timeout {
                return Err(error.into());
            }
            self.tolerate_commit_error(error)?;
            tokio::time::sleep(COMMIT_RETRY_BACKOFF).await;
        }
        Ok(())
    }

    /// Ignores errors that the next commit repairs, and errors about queues that another member has
    /// now.
    fn tolerate_commit_error(&mut self, error: ringmq::Error) -> Result<(), CommandError> {
        if !error.is_retryable() && error.kind() != ErrorKind::Fenced {
            return Err(error.into());
        }
        tracing::info!(%error, "a commit failed");
        if self.args.group.is_some() {
            self.uncommitted_since.get_or_insert_with(Instant::now);
        }
        Ok(())
    }
}

fn record_first_offset(firsts: &mut BTreeMap<Queue, u64>, queue: &Queue, offset: u64) {
    if !firsts.contains_key(queue) {
        firsts.insert(queue.clone(), offset);
    }
}

fn format_record(record: &Record, args: &TopicConsumeArgs, format: OutputFormat, to: &mut Vec<u8>) {
    match format {
        OutputFormat::Json => write_json(record, to),
        OutputFormat::Table | OutputFormat::Wide => args.format.write(record, to),
    }
}

fn filter_from_args(args: &TopicConsumeArgs) -> Filter {
    match &args.sql {
        Some(expression) => Filter::sql(expression),
        None => Filter::tags(&args.tags),
    }
}

/// Builds a consumer of these queues without a group, so that no state is left on the brokers.
pub(super) async fn groupless_consumer(
    client: &Client,
    filter: &Filter,
    from: QueuePositionArg,
    ends: &HashMap<Queue, u64>,
    missed_log: &MissedMessageLog,
) -> Result<PullConsumer, CommandError> {
    // A consumer fetches before the seek, and would report corruption in messages that are not
    // requested.
    let begin = if matches!(from, QueuePositionArg::Offset(_)) {
        ConsumeFrom::Last
    } else {
        start_position(from)
    };
    build_and_seek(
        assign_queues(groupless_builder(client, begin, missed_log), filter, ends),
        from,
        ends,
    )
    .await
}

/// The start position in queues. With `--from OFFSET`, a queue that is added meanwhile is read from
/// its first message.
fn start_position(from: QueuePositionArg) -> ConsumeFrom {
    match from.to_seek() {
        SeekTo::Last => ConsumeFrom::Last,
        SeekTo::Time(time) => ConsumeFrom::Time(time),
        SeekTo::First | SeekTo::Offset(_) => ConsumeFrom::First,
    }
}

/// Builds a consumer without a group.
fn groupless_builder(
    client: &Client,
    from: ConsumeFrom,
    missed_log: &MissedMessageLog,
) -> PullConsumerBuilder {
    let missed_log = missed_log.clone();
    let builder = client.pull_consumer("").from(from);
    builder.on_missed(move |missed| missed_log.add(missed))
}

fn assign_queues(
    builder: PullConsumerBuilder,
    filter: &Filter,
    ends: &HashMap<Queue, u64>,
) -> PullConsumerBuilder {
    ends.keys().fold(builder, |builder, queue| builder.assign(queue.clone(), filter.clone()))
}

async fn build_and_seek(
    builder: PullConsumerBuilder,
    from: QueuePositionArg,
    ends: &HashMap<Queue, u64>,
) -> Result<PullConsumer, CommandError> {
    let mut consumer = builder.build().await?;
    for (queue, end) in ends {
        let seek = match from {
            // The end as it was when the command began.
            QueuePositionArg::Last => SeekTo::Offset(*end),
            QueuePositionArg::Offset(_) => from.to_seek(),
            // The consumer already starts there. A seek would fetch again, and report missed
            // messages twice.
            _ => continue,
        };
        consumer.seek(queue, seek).await?;
    }
    Ok(consumer)
}

/// Joins a group. `from` applies only to queues without a committed offset.
async fn join_group(
    client: &Client,
    group: &str,
    args: &TopicConsumeArgs,
    from: QueuePositionArg,
    missed_log: &MissedMessageLog,
) -> Result<PullConsumer, CommandError> {
    if let QueuePositionArg::Offset(_) = from {
        return Err(CommandError::usage(
            "a new group starts at first, last or a time, not at an offset",
            format!("run `ringmq group reset {group} --topic {} --to OFFSET` first", args.topic),
        ));
    }
    if args.from.is_some() {
        warn_ignored_start(&client.admin(), group, &args.topic).await;
    }
    let missed_log = missed_log.clone();
    // Commits before a rebalance, so that a queue's next owner does not print the same messages.
    let builder = client.pull_consumer(group).from(start_position(from)).commit_before_release();
    // A mistyped filter must not revoke the queues of a live application.
    let builder = builder.require_same_subscriptions();
    let builder = builder.on_missed(move |missed| missed_log.add(missed));
    Ok(builder.subscribe(args.topic.as_str(), filter_from_args(args)).build().await?)
}
