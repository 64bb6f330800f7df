//! `topic restore` from the trash, and the result of any restore. The command line's own crate
//! restores from data directories.

use ringmq::{Admin, ErrorKind, RestoredQueue};
use ringmq_args::{GlobalOptions, TopicRestoreArgs};
use ringmq_inspect::text::shell_quote;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, ListColumn, count};
use serde::Serialize;
use std::collections::BTreeSet;

#[derive(Serialize)]
struct RestoredQueueRow {
    topic: String,
    broker: String,
    queue: u32,
    host: String,
    first_offset: u64,
    end_offset: u64,
    pending: u64,
    missing: u64,
    lacks_source: bool,
}

const COLUMNS: &[ListColumn<RestoredQueueRow>] = &[
    ListColumn::text("QUEUE", |row: &RestoredQueueRow| {
        format!("{}/{}/{}", row.topic, row.broker, row.queue)
    }),
    ListColumn::text("HOST", |row: &RestoredQueueRow| row.host.clone()),
    ListColumn::number("FIRST", |row: &RestoredQueueRow| row.first_offset.to_string()),
    ListColumn::number("END", |row: &RestoredQueueRow| row.end_offset.to_string()),
    ListColumn::number("PENDING", |row: &RestoredQueueRow| row.pending.to_string()),
    ListColumn::number("MISSING", |row: &RestoredQueueRow| match row.lacks_source {
        true => "unknown".to_owned(),
        false => row.missing.to_string(),
    }),
];

pub(super) async fn run(
    args: &TopicRestoreArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    if !args.from.is_empty() {
        return Err(CommandError::usage("--from needs Linux", "run it on a broker's host"));
    }
    let topic = args.topic.as_deref().unwrap_or_default();
    let restored = admin.restore_topic_from_trash(topic, args.broker.as_deref()).await;
    print_result(args, topic, &restored.map_err(|error| explain(args, topic, error))?, global)
}

/// Adds advice to an error of a restore.
pub fn explain(args: &TopicRestoreArgs, topic: &str, error: ringmq::Error) -> CommandError {
    let advice = match error.kind() {
        ErrorKind::Exists if args.from.is_empty() => format!(
            "nothing was restored; `ringmq log trash DIR --export {}` on the broker's host exports \
             the messages",
            shell_quote(topic)
        ),
        ErrorKind::Exists => format!(
            "nothing was restored; add the saved messages to the topic with --append, or, if you \
             do not need the messages that it has, delete it first with `ringmq topic rm {}`",
            shell_quote(topic)
        ),
        ErrorKind::NotFound if args.from.is_empty() => {
            "`ringmq trash ls` lists the trash, and --from names a backup".to_owned()
        }
        _ => return error.into(),
    };
    CommandError { advice, ..error.into() }
}

/// Prints the restored queues. Fails if messages are missing, unless that was accepted.
pub fn print_result(
    args: &TopicRestoreArgs,
    topic: &str,
    queues: &[RestoredQueue],
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let row = |it: &RestoredQueue| RestoredQueueRow {
        topic: it.queue.topic.to_string(),
        broker: it.queue.broker.to_string(),
        queue: it.queue.id,
        host: it.host.clone(),
        first_offset: it.offsets.start,
        end_offset: it.offsets.end,
        pending: it.pending,
        missing: it.missing,
        lacks_source: it.lacks_source,
    };
    output::list(global.output, "restored", &queues.iter().map(row).collect::<Vec<_>>(), COLUMNS)?;
    let hosts = BTreeSet::from_iter(queues.iter().filter(|it| it.lacks_source).map(|it| &*it.host));
    if !hosts.is_empty() && !args.accept_loss {
        let hosts = Vec::from_iter(hosts).join(", ");
        return Err(CommandError::new(
            format!("{topic} is restored without the messages that it had on {hosts}"),
            "restore those from a backup with --from, before producers start",
        ));
    }
    let missing = queues.iter().map(|it| it.missing).fold(0, u64::saturating_add);
    if missing > 0 && !args.accept_loss {
        return Err(CommandError::new(
            format!("{topic} is restored without {}", count(missing, "corrupt or half message")),
            "the trash is kept; `ringmq log trash DIR --export TOPIC --kind half` exports half messages",
        ));
    }
    global.print_status(format_args!("restored {topic}"));
    Ok(())
}
