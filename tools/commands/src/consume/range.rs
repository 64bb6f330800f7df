//! Which queues `topic consume` reads, from where and up to where.

use std::collections::HashMap;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use ringmq::{Admin, Queue, QueueStats};
use ringmq_args::values::QueuePositionArg;
use ringmq_args::{GlobalOptions, TopicConsumeArgs};
use ringmq_inspect::text::shell_quote;
use ringmq_terminal::failure::{CommandError, print_note};
use ringmq_terminal::output::count;

use super::super::offline::{self, OfflineBrokers};

/// Number of concurrent offset lookups by time.
const CONCURRENT_LOOKUPS: usize = 16;

/// Where reading begins. With `--last`, that is after the messages that it prints.
pub(super) fn resolve_start(args: &TopicConsumeArgs) -> Result<QueuePositionArg, CommandError> {
    let from = args.from.unwrap_or(if args.follow {
        QueuePositionArg::Last
    } else {
        QueuePositionArg::First
    });
    let is_reversed = match (from, args.until) {
        (QueuePositionArg::Offset(from), Some(QueuePositionArg::Offset(until))) => from > until,
        (from, until) => {
            from.time().zip(until.and_then(QueuePositionArg::time)).is_some_and(|(a, b)| a > b)
        }
    };
    if is_reversed {
        let advice = "exchange them, as in --from -1h --until -10m";
        return Err(CommandError::usage("--until is before --from", advice));
    }
    Ok(from)
}

/// The queues to read, each with the offset before which reading ends.
pub(super) async fn end_offsets(
    args: &TopicConsumeArgs,
    global: &GlobalOptions,
    admin: &Admin,
) -> Result<HashMap<Queue, u64>, CommandError> {
    let topic = shell_quote(&args.topic);
    let mut queues = offline::query_waiting_out_silent_brokers(admin, global, async || {
        admin.topic_stats(&args.topic).await
    })
    .await?;
    if queues.is_empty() {
        return Err(CommandError::not_found(
            format!("no broker has the topic {}", args.topic),
            format!("`ringmq topic create {topic}` creates it, `ringmq topic ls` lists all"),
        ));
    }
    if let Err(failure) = select_queues(&mut queues, args) {
        let mut offline = OfflineBrokers::with_topic(&args.topic, admin).await?;
        args.broker.iter().for_each(|broker| offline.retain_only(broker));
        return Err(offline.not_found_to_unreachable(failure));
    }
    if !global.quiet && args.group.is_none() {
        warn_surprising_start(&queues, args);
    }
    // Resolved once, so that all queues use the same time.
    let until = args.until.map(QueuePositionArg::to_seek);
    let lookups = queues.into_iter().map(async |stats| {
        let end = match until {
            Some(until) => admin.find_offset(&stats.queue, until).await?.min(stats.max_offset),
            None => stats.max_offset,
        };
        Ok::<_, CommandError>((stats.queue, end))
    });
    stream::iter(lookups).buffered(CONCURRENT_LOOKUPS).try_collect().await
}

/// Keeps the queues that `--queue` and `--broker` name.
fn select_queues(
    queues: &mut Vec<QueueStats>,
    args: &TopicConsumeArgs,
) -> Result<(), CommandError> {
    let missing = |what: String| {
        CommandError::not_found(
            format!("the topic {} has no {what}", args.topic),
            format!("`ringmq topic describe {}` lists its queues", shell_quote(&args.topic)),
        )
    };
    let on = args.broker.as_ref().map(|broker| format!(" on {broker}")).unwrap_or_default();
    queues
        .retain(|stats| args.broker.as_ref().is_none_or(|broker| **broker == *stats.queue.broker));
    if queues.is_empty() {
        return Err(missing(format!("queue{on}")));
    }
    for id in &args.queues {
        let having = queues.iter().filter(|stats| stats.queue.id == *id);
        match &having.map(|stats| &*stats.queue.broker).collect::<Vec<_>>()[..] {
            [] => return Err(missing(format!("queue {id}{on}"))),
            [_] => {}
            several => {
                let topic = &args.topic;
                let names = several.join(", ");
                let message = format!("several brokers have queue {id} of {topic}: {names}");
                return Err(CommandError::usage(message, "choose one of them with --broker"));
            }
        }
    }
    queues.retain(|stats| args.queues.is_empty() || args.queues.contains(&stats.queue.id));
    Ok(())
}

/// Warns of a `--from` that prints other messages than users expect, or none.
fn warn_surprising_start(queues: &[QueueStats], args: &TopicConsumeArgs) {
    let end = queues.iter().map(|stats| stats.max_offset).max().unwrap_or(0);
    match args.from {
        Some(QueuePositionArg::Last) if !args.follow => print_note(
            "--from last starts after the last message: --last 1 prints that message, and \
             --follow waits for new ones",
        ),
        Some(QueuePositionArg::Offset(offset)) if offset > end => {
            print_note(&format!("{offset} is read as an offset, and no queue goes beyond {end}"));
        }
        Some(QueuePositionArg::Offset(offset @ 1..))
            if queues.len() > 1 && args.queues.is_empty() =>
        {
            let queues = count(queues.len() as u64, "queue");
            print_note(&format!(
                "the offset {offset} applies to each of {queues}; --queue chooses one"
            ));
        }
        _ => {}
    }
}

/// Warns, even with `--quiet`, that `--from` does not move a group that has consumed the topic.
pub(in super::super) async fn warn_ignored_start(admin: &Admin, group: &str, topic: &str) {
    // A new group is not found, and joining it reports any other error.
    let positions = admin.positions(group, Some(topic)).await.unwrap_or_default();
    let consumed = positions.iter().filter(|position| position.has_consumed).count();
    if consumed > 0 {
        print_note(&format!(
            "--from is ignored in {consumed} of {}, where the group {group} continues at its \
             committed offset; `ringmq group reset {} --topic {} --to POSITION` moves it",
            count(positions.len() as u64, "queue"),
            shell_quote(group),
            shell_quote(topic),
        ));
    }
}
