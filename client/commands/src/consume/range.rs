//! Which queues `topic consume` reads, from where and up to where.

use std::collections::HashMap;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use ringmq::{Admin, Queue, QueueStats};
use ringmq_args::values::Place;
use ringmq_args::{Consume, Global};
use ringmq_inspect::text::quoted;
use ringmq_terminal::failure::{Failure, note};
use ringmq_terminal::output::count;

use super::super::away::{self, Away};

/// Number of queues that are searched for a time at once.
const AT_ONCE: usize = 16;

/// Where reading begins. With `--last`, that is after the messages that it prints.
pub(super) fn start(args: &Consume) -> Result<Place, Failure> {
    let from = args.from.unwrap_or(if args.follow { Place::Last } else { Place::First });
    let is_reversed = match (from, args.until) {
        (Place::Offset(from), Some(Place::Offset(until))) => from > until,
        (from, until) => from.time().zip(until.and_then(Place::time)).is_some_and(|(a, b)| a > b),
    };
    if is_reversed {
        let advice = "exchange them, as in --from -1h --until -10m";
        return Err(Failure::usage("--until is before --from", advice));
    }
    Ok(from)
}

/// The queues to read, each with the offset before which reading ends.
pub(super) async fn ends(
    args: &Consume,
    global: &Global,
    admin: &Admin,
) -> Result<HashMap<Queue, u64>, Failure> {
    let topic = quoted(&args.topic);
    let mut queues =
        away::ask(admin, global, async || admin.topic_stats(&args.topic).await).await?;
    if queues.is_empty() {
        return Err(Failure::not_found(
            format!("no broker has the topic {}", args.topic),
            format!("`ringmq topic create {topic}` creates it, `ringmq topic ls` lists all"),
        ));
    }
    if let Err(failure) = choose(&mut queues, args) {
        let mut away = Away::with(&args.topic, admin).await?;
        args.broker.iter().for_each(|broker| away.only(broker));
        return Err(away.doubt(failure));
    }
    if !global.quiet && args.group.is_none() {
        note_start(&queues, args);
    }
    // One moment for all queues.
    let until = args.until.map(Place::seek);
    let ending = queues.into_iter().map(async |of| {
        let end = match until {
            Some(until) => admin.find_offset(&of.queue, until).await?.min(of.max_offset),
            None => of.max_offset,
        };
        Ok::<_, Failure>((of.queue, end))
    });
    stream::iter(ending).buffered(AT_ONCE).try_collect().await
}

/// Keeps the queues that `--queue` and `--broker` name.
fn choose(queues: &mut Vec<QueueStats>, args: &Consume) -> Result<(), Failure> {
    let missing = |what: String| {
        Failure::not_found(
            format!("the topic {} has no {what}", args.topic),
            format!("`ringmq topic describe {}` lists its queues", quoted(&args.topic)),
        )
    };
    let on = args.broker.as_ref().map(|broker| format!(" on {broker}")).unwrap_or_default();
    queues.retain(|of| args.broker.as_ref().is_none_or(|broker| **broker == *of.queue.broker));
    if queues.is_empty() {
        return Err(missing(format!("queue{on}")));
    }
    for id in &args.queues {
        let having = queues.iter().filter(|of| of.queue.id == *id);
        match &having.map(|of| &*of.queue.broker).collect::<Vec<_>>()[..] {
            [] => return Err(missing(format!("queue {id}{on}"))),
            [_] => {}
            several => {
                let (topic, names) = (&args.topic, several.join(", "));
                let message = format!("several brokers have queue {id} of {topic}: {names}");
                return Err(Failure::usage(message, "choose one of them with --broker"));
            }
        }
    }
    queues.retain(|of| args.queues.is_empty() || args.queues.contains(&of.queue.id));
    Ok(())
}

/// Explains a start that prints other messages than people expect, or none.
fn note_start(queues: &[QueueStats], args: &Consume) {
    let end = queues.iter().map(|of| of.max_offset).max().unwrap_or(0);
    match args.from {
        Some(Place::Last) if !args.follow => note(
            "--from last starts after the last message: --last 1 prints that message, and \
             --follow waits for new ones",
        ),
        Some(Place::Offset(offset)) if offset > end => {
            note(&format!("{offset} is read as an offset, and no queue goes beyond {end}"));
        }
        Some(Place::Offset(offset @ 1..)) if queues.len() > 1 && args.queues.is_empty() => {
            let queues = count(queues.len() as u64, "queue");
            note(&format!("the offset {offset} applies to each of {queues}; --queue chooses one"));
        }
        _ => {}
    }
}

/// Says, also with `--quiet`, that `--from` does not move a group that has consumed the topic.
pub(in super::super) async fn note_ignored_start(admin: &Admin, group: &str, topic: &str) {
    // A new group is not found, and joining it reports any other error.
    let positions = admin.positions(group, Some(topic)).await.unwrap_or_default();
    let consumed = positions.iter().filter(|position| position.has_consumed).count();
    if consumed > 0 {
        note(&format!(
            "--from is ignored in {consumed} of {}, where the group {group} continues at its \
             committed offset; `ringmq group reset {} --topic {} --to POSITION` moves it",
            count(positions.len() as u64, "queue"),
            quoted(group),
            quoted(topic),
        ));
    }
}
