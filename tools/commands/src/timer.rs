//! `timer`: lists and recalls delayed messages.

use ringmq::PendingMessage;
use ringmq_args::values::format_utc;
use ringmq_args::{GlobalOptions, TimerListArgs, TimerRecallArgs, TimerVerb};
use ringmq_terminal::confirm::require_confirmation;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{self, ListColumn, OutputFormat, bytes, count, epoch_ms};
use serde::Serialize;

use super::connect_admin;
use super::offline::{self, OfflineBrokers};

#[derive(Serialize)]
struct DelayedMessageRow {
    due_ms: u64,
    topic: String,
    broker: String,
    queue: u32,
    message_id: String,
    stored_ms: u64,
    stored_bytes: usize,
    handle: String,
}

const COLUMNS: &[ListColumn<DelayedMessageRow>] = &[
    ListColumn::text("DUE AT", |row: &DelayedMessageRow| format_utc(row.due_ms as i64)),
    ListColumn::text("TOPIC", |row: &DelayedMessageRow| row.topic.clone()),
    ListColumn::text("BROKER", |row: &DelayedMessageRow| row.broker.clone()).wide(),
    ListColumn::number("QUEUE", |row: &DelayedMessageRow| row.queue.to_string()).wide(),
    ListColumn::text("MESSAGE ID", |row: &DelayedMessageRow| row.message_id.clone()).wide(),
    ListColumn::text("STORED AT", |row: &DelayedMessageRow| format_utc(row.stored_ms as i64))
        .wide(),
    ListColumn::number("BYTES", |row: &DelayedMessageRow| bytes(row.stored_bytes as u64)),
    ListColumn::text("HANDLE", |row: &DelayedMessageRow| row.handle.clone()),
];

#[derive(Serialize)]
struct RecallSummary {
    recalled: usize,
}

pub(super) async fn run(verb: &TimerVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    match verb {
        TimerVerb::Ls(args) => list(args, global).await,
        TimerVerb::Recall(args) => recall(args, global).await,
    }
}

async fn list(args: &TimerListArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    let topic = args.topic.as_deref();
    let max = args.max as usize;
    let request = async || admin.pending_messages(topic, max).await;
    let found = offline::query_waiting_out_silent_brokers(&admin, global, request).await?;
    if found.unreadable > 0 {
        eprintln!("{} could not be read", count(found.unreadable, "delayed message"));
    }
    let rows: Vec<DelayedMessageRow> = found.messages.iter().map(delayed_message_row).collect();
    let offline = match topic {
        Some(topic) => OfflineBrokers::with_topic(topic, &admin).await?,
        None => OfflineBrokers::in_cluster(&admin).await?,
    };
    offline.list(global.output, "timers", &rows, COLUMNS)?;
    offline.warn("delayed messages there are not shown");
    if !global.quiet && global.output != OutputFormat::Json {
        eprintln!("{} of {}", rows.len(), count(found.total, "pending message"));
    }
    Ok(())
}

fn delayed_message_row(message: &PendingMessage) -> DelayedMessageRow {
    let handle = &message.handle;
    DelayedMessageRow {
        due_ms: epoch_ms(handle.deliver_at()),
        topic: handle.queue().topic.to_string(),
        broker: handle.queue().broker.to_string(),
        queue: handle.queue().id,
        message_id: handle.message_id().to_string(),
        stored_ms: epoch_ms(message.stored_at),
        stored_bytes: message.stored_bytes,
        handle: handle.to_string(),
    }
}

async fn recall(args: &TimerRecallArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    let effect = format!("deletes {}", count(args.handles.len() as u64, "delayed message"));
    require_confirmation(&effect, global.yes)?;
    for handle in &args.handles {
        admin.recall(handle).await.map_err(|error| {
            let mut failure = CommandError::from(error);
            if failure.exit == CommandExit::NotFound {
                failure.advice = "`ringmq timer ls` lists the pending messages".to_owned();
            }
            failure
        })?;
    }
    let recalled = args.handles.len();
    if global.output == OutputFormat::Json {
        return output::json("recalled", &RecallSummary { recalled });
    }
    global.print_status(format_args!("recalled {}", count(recalled as u64, "message")));
    Ok(())
}
