//! `group reset` and `group offset-delete`: change the committed offsets of a consumer group.

use std::collections::HashMap;

use ringmq::{Admin, Queue, QueueReset};
use ringmq_args::values::QueuePositionArg;
use ringmq_args::values::format_utc;
use ringmq_args::{GlobalOptions, GroupResetArgs};
use ringmq_inspect::risks::is_in_future;
use ringmq_inspect::text::shell_quote;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{CommandError, print_note};
use ringmq_terminal::output::{self, ListColumn, OutputFormat, age, epoch_ms};
use serde::Serialize;

use crate::offline::OfflineBrokers;

#[derive(Serialize)]
struct OffsetResetRow {
    topic: String,
    broker: String,
    queue: u32,
    /// The next offset that the group consumes after the reset, and before it.
    offset: u64,
    from_offset: Option<u64>,
    again_messages: u64,
    skipped_messages: u64,
}

const RESET_COLUMNS: &[ListColumn<OffsetResetRow>] = &[
    ListColumn::text("TOPIC", |row: &OffsetResetRow| row.topic.clone()),
    ListColumn::text("BROKER", |row: &OffsetResetRow| row.broker.clone()),
    ListColumn::number("QUEUE", |row: &OffsetResetRow| row.queue.to_string()),
    ListColumn::number("OFFSET", |row: &OffsetResetRow| row.offset.to_string()),
    ListColumn::number("BEFORE", |row: &OffsetResetRow| output::value_or_dash(row.from_offset)),
    ListColumn::number("AGAIN", |row: &OffsetResetRow| row.again_messages.to_string()),
    ListColumn::number("SKIPPED", |row: &OffsetResetRow| row.skipped_messages.to_string()),
];

pub(super) async fn reset(
    args: &GroupResetArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let target = match args.to {
        QueuePositionArg::First => "the first message that is stored".to_owned(),
        QueuePositionArg::Last => "the end, and skips all messages that are stored".to_owned(),
        QueuePositionArg::Ago(ago) => format!("the messages of the last {}", age(ago)),
        QueuePositionArg::Time(time) if is_in_future(time) => {
            return Err(CommandError::usage(
                format!("{} is in the future", format_utc(epoch_ms(time) as i64)),
                "write the time with its zone, or skip all messages with --to last",
            ));
        }
        QueuePositionArg::Time(time) => {
            format!("the messages stored from {} on", format_utc(epoch_ms(time) as i64))
        }
        QueuePositionArg::Offset(offset) => format!("offset {offset} of each queue"),
    };
    let mut scope = args.topic.clone().unwrap_or_else(|| "every topic that it consumes".to_owned());
    if !args.queues.is_empty() {
        let numbers: Vec<String> = args.queues.iter().map(u32::to_string).collect();
        scope = format!("{scope}, queue {}", numbers.join(", "));
    }
    if let Some(broker) = &args.broker {
        scope = format!("{scope}, on {broker}");
    }
    let queues = match &args.topic {
        Some(topic) if !args.queues.is_empty() || args.broker.is_some() => {
            Some(selected_queues(args, topic, admin).await?)
        }
        _ => None,
    };
    let preview = admin.preview_reset(&args.group, args.topic.as_deref(), args.to.to_seek()).await;
    // A failed preview prevents only a reset that has to be checked against it.
    let needs_preview = args.dry_run || matches!(args.to, QueuePositionArg::Offset(_));
    let mut preview = if needs_preview { preview? } else { preview.unwrap_or_default() };
    preview.retain(|reset| queues.as_ref().is_none_or(|queues| queues.contains(&reset.queue)));
    if let QueuePositionArg::Offset(offset) = args.to
        && let Some(end) =
            preview.iter().map(|reset| reset.max_offset).max().filter(|end| offset > *end)
    {
        return Err(CommandError::usage(
            format!("{offset} is read as an offset, and no queue goes beyond {end}"),
            "write a date as in 2026-01-31, or skip all messages with --to last",
        ));
    }
    let offline = offline_brokers_for(args, admin).await?;
    offline.warn("the group's offsets there are unchanged by this reset");
    if args.dry_run {
        let row = |reset: &QueueReset| reset_row(&reset.queue, reset.to_offset, Some(reset));
        let rows: Vec<OffsetResetRow> = preview.iter().map(row).collect();
        return show_reset(&rows, &offline, global);
    }
    let sum = |field: fn(&QueueReset) -> u64| preview.iter().map(field).sum::<u64>();
    let effect = format!(
        "moves the group {} on {scope} to {target}: it gets {} again and skips {}",
        args.group,
        output::count(sum(QueueReset::again), "message"),
        sum(QueueReset::skipped)
    );
    confirm::require_confirmation(&effect, global.yes)?;
    let moved = match (&args.topic, &queues) {
        (None, _) => admin.reset_group(&args.group, args.to.to_seek()).await?,
        (Some(topic), None) => admin.reset_offsets(&args.group, topic, args.to.to_seek()).await?,
        (Some(_), Some(queues)) => {
            admin.reset_queues(&args.group, queues, args.to.to_seek()).await?
        }
    };
    if moved.is_empty() && args.topic.is_none() {
        print_note(
            "nothing was reset: the group has consumed no topic that you may see. Name one with --topic",
        );
    }
    let before: HashMap<&Queue, &QueueReset> =
        preview.iter().map(|reset| (&reset.queue, reset)).collect();
    let row = |(queue, to): &(Queue, u64)| reset_row(queue, *to, before.get(queue).copied());
    let rows: Vec<OffsetResetRow> = moved.iter().map(row).collect();
    let afterwards = offline_brokers_for(args, admin).await?;
    if afterwards.names() != offline.names() {
        afterwards.warn("the group's offsets there are unchanged");
    }
    show_reset(&rows, &afterwards, global)
}

fn show_reset(
    rows: &[OffsetResetRow],
    offline: &OfflineBrokers,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    match global.output {
        OutputFormat::Json => output::json_with_offline("queues", &rows, offline.names(), None),
        form => output::list(form, "queues", rows, RESET_COLUMNS),
    }
}

/// The offline brokers that a reset concerns.
async fn offline_brokers_for(
    args: &GroupResetArgs,
    admin: &Admin,
) -> Result<OfflineBrokers, CommandError> {
    let mut offline = match &args.topic {
        Some(topic) => OfflineBrokers::with_topic(topic, admin).await?,
        None => OfflineBrokers::in_cluster(admin).await?,
    };
    if let Some(broker) = &args.broker {
        offline.retain_only(broker);
    }
    Ok(offline)
}

/// The row of a queue that is reset to offset `to`. `preview` has the group's previous offset.
fn reset_row(queue: &Queue, to: u64, preview: Option<&QueueReset>) -> OffsetResetRow {
    let before = preview.map(|reset| reset.from_offset);
    let applied = preview.cloned().map(|mut reset| {
        reset.to_offset = to;
        reset
    });
    OffsetResetRow {
        topic: queue.topic.to_string(),
        broker: queue.broker.to_string(),
        queue: queue.id,
        offset: to,
        from_offset: before,
        again_messages: applied.as_ref().map_or(0, QueueReset::again),
        skipped_messages: applied.as_ref().map_or(0, QueueReset::skipped),
    }
}

/// Returns the queues that --queue and --broker choose.
async fn selected_queues(
    args: &GroupResetArgs,
    topic: &str,
    admin: &Admin,
) -> Result<Vec<Queue>, CommandError> {
    let stats = admin.topic_stats(topic).await?;
    let mut queues: Vec<Queue> = stats.into_iter().map(|stats| stats.queue).collect();
    queues.retain(|queue| {
        (args.queues.is_empty() || args.queues.contains(&queue.id))
            && args.broker.as_ref().is_none_or(|broker| **broker == *queue.broker)
    });
    let missing = args.queues.iter().find(|id| queues.iter().all(|queue| queue.id != **id));
    if queues.is_empty() || missing.is_some() {
        let what = missing.map_or_else(String::new, |id| format!("queue {id} of "));
        let broker = args.broker.as_deref().unwrap_or("no broker");
        let has = if args.broker.is_some() { "does not have" } else { "has" };
        return Err(CommandError::not_found(
            format!("{broker} {has} {what}the topic {topic}"),
            format!("`ringmq topic route {}` shows its brokers and queues", shell_quote(topic)),
        ));
    }
    Ok(queues)
}

pub(super) async fn delete_offsets(
    group: &str,
    topic: &str,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let positions = admin.positions(group, Some(topic)).await?;
    let lag = positions.iter().map(|it| it.messages_ahead()).sum();
    let offsets = format!("the offsets of the group {group} in {topic}");
    let effect = format!("deletes {offsets}, where it lags by {}", output::count(lag, "message"));
    confirm::require_confirmation(&effect, global.yes)?;
    admin.delete_offsets(group, topic).await?;
    global.print_status(format_args!("deleted {offsets}"));
    Ok(())
}
