//! `tx`: lists open transactions, and commits or rolls them back on behalf of their producers.

use ringmq::{Admin, ErrorKind, OpenTransaction, StoredMessageId};
use ringmq_args::values::format_utc;
use ringmq_args::{GlobalOptions, TxListArgs, TxResolveArgs, TxVerb};
use ringmq_inspect::record_json::JsonRecord;
use ringmq_terminal::confirm::require_confirmation;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{self, ListColumn, OutputFormat, bytes, count, epoch_ms};
use serde::Serialize;

use super::connect_admin;
use super::message::describe_record;
use super::offline::{self, OfflineBrokers};

#[derive(Serialize)]
struct OpenTransactionRow {
    id: String,
    begun_ms: u64,
    producer_group: String,
    topic: String,
    broker: String,
    queue: u32,
    message_id: String,
    checks: u32,
    given_up: bool,
    stored_bytes: usize,
}

const COLUMNS: &[ListColumn<OpenTransactionRow>] = &[
    ListColumn::text("BEGUN AT", |row: &OpenTransactionRow| format_utc(row.begun_ms as i64)),
    ListColumn::text("TOPIC", |row: &OpenTransactionRow| row.topic.clone()),
    ListColumn::text("PRODUCERS", |row: &OpenTransactionRow| row.producer_group.clone()),
    ListColumn::text("BROKER", |row: &OpenTransactionRow| row.broker.clone()).wide(),
    ListColumn::number("QUEUE", |row: &OpenTransactionRow| row.queue.to_string()).wide(),
    ListColumn::text("MESSAGE ID", |row: &OpenTransactionRow| row.message_id.clone()).wide(),
    ListColumn::number("BYTES", |row: &OpenTransactionRow| bytes(row.stored_bytes as u64)).wide(),
    ListColumn::text("CHECK-BACKS", |row: &OpenTransactionRow| match row.given_up {
        true => "given up".to_owned(),
        false => format!("{} times", row.checks),
    }),
    ListColumn::text("ID", |row: &OpenTransactionRow| row.id.clone()),
];

#[derive(Serialize)]
struct TxResolveSummary {
    ended: usize,
}

pub(super) async fn run(verb: &TxVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    match verb {
        TxVerb::Ls(args) => list(args, global).await,
        TxVerb::Show { id } => show(id, global).await,
        TxVerb::Commit(args) => resolve_transactions(args, true, global).await,
        TxVerb::Rollback(args) => resolve_transactions(args, false, global).await,
    }
}

async fn list(args: &TxListArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    let max = args.max as usize;
    let request = async || admin.open_transactions(max).await;
    let rows: Vec<OpenTransactionRow> =
        offline::query_waiting_out_silent_brokers(&admin, global, request)
            .await?
            .iter()
            .map(transaction_row)
            .collect();
    let offline = OfflineBrokers::in_cluster(&admin).await?;
    offline.list(global.output, "transactions", &rows, COLUMNS)?;
    offline.warn("transactions there are not shown");
    if rows.len() == max && !global.quiet {
        eprintln!("these are the oldest {max}; there may be more (--max)");
    }
    Ok(())
}

fn transaction_row(open: &OpenTransaction) -> OpenTransactionRow {
    OpenTransactionRow {
        id: open.id.to_string(),
        begun_ms: epoch_ms(open.begun_at),
        producer_group: open.producer_group.clone(),
        topic: open.queue.topic.to_string(),
        broker: open.queue.broker.to_string(),
        queue: open.queue.id,
        message_id: open.message_id.to_string(),
        checks: open.checks,
        given_up: open.is_given_up,
        stored_bytes: open.stored_bytes,
    }
}

async fn show(id: &StoredMessageId, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    let (open, record) = admin.open_transaction(id).await.map_err(transaction_failure)?;
    if global.output == OutputFormat::Json {
        let transaction = serde_json::json!({
            "transaction": transaction_row(&open),
            "message": JsonRecord::new(&record),
        });
        return output::json("open", &transaction);
    }
    let check_backs = match open.is_given_up {
        true => "stopped: run `ringmq tx commit` or `ringmq tx rollback`".to_owned(),
        false => count(u64::from(open.checks), "time"),
    };
    let producers = output::sanitize_line(&open.producer_group, usize::MAX);
    let message = describe_record(&record);
    // A half message has no offset until it is delivered.
    let message = message.lines().filter(|line| !line.starts_with("offset "));
    let message: String = message.map(|line| format!("{line}\n")).collect();
    output::print(&format!("producers   {producers}\ncheck-backs {check_backs}\n{message}"))
}

/// Commits or rolls back the given transactions, and continues if some fail.
async fn resolve_transactions(
    args: &TxResolveArgs,
    commits: bool,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    if !commits {
        let effect = format!("deletes {}", count(args.ids.len() as u64, "half message"));
        require_confirmation(&effect, global.yes)?;
    }
    let mut resolved = 0;
    let mut first_failure = None;
    for id in &args.ids {
        match resolve_one(&admin, id, commits).await {
            Ok(text) => {
                resolved += 1;
                if !global.quiet && global.output != OutputFormat::Json {
                    eprintln!("{id}: {text}");
                }
            }
            Err(failure) if args.ids.len() > 1 => {
                eprintln!("{id}: {}", failure.message);
                first_failure.get_or_insert(failure);
            }
            Err(failure) => return Err(failure),
        }
    }
    if global.output == OutputFormat::Json {
        output::json("ended", &TxResolveSummary { ended: resolved })?;
    }
    let Some(failure) = first_failure else { return Ok(()) };
    let message = format!("{resolved} of {} resolved", count(args.ids.len() as u64, "transaction"));
    Err(CommandError { message, ..failure })
}

async fn resolve_one(
    admin: &Admin,
    id: &StoredMessageId,
    commits: bool,
) -> Result<String, CommandError> {
    if commits {
        let (queue, offset) = admin.commit_transaction(id).await.map_err(transaction_failure)?;
        return Ok(format!("delivered to {queue}, offset {offset}"));
    }
    admin.rollback_transaction(id).await.map_err(transaction_failure)?;
    Ok("dropped".to_owned())
}

fn transaction_failure(error: ringmq::Error) -> CommandError {
    let kind = error.kind();
    let mut failure = CommandError::from(error);
    if kind == ErrorKind::Exists {
        failure.advice = "the first commit or rollback of a transaction is final".to_owned();
    } else if failure.exit == CommandExit::NotFound {
        failure.advice = "`ringmq tx ls` lists the open transactions".to_owned();
    }
    failure
}
