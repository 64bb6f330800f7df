//! `tx`: lists open transactions, and ends them in place of their producers.

use ringmq::{Admin, ErrorKind, OpenTransaction, StoredMessageId};
use ringmq_args::values::utc;
use ringmq_args::{Global, OpenTransactions, TransactionIds, TxVerb};
use ringmq_inspect::record_json::JsonRecord;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::{self, Column, Form, bytes, count, epoch_ms};
use serde::Serialize;

use super::admin;
use super::away::{self, Away};
use super::message::describe;

#[derive(Serialize)]
struct Row {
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

const COLUMNS: &[Column<Row>] = &[
    Column::text("BEGUN AT", |row: &Row| utc(row.begun_ms as i64)),
    Column::text("TOPIC", |row: &Row| row.topic.clone()),
    Column::text("PRODUCERS", |row: &Row| row.producer_group.clone()),
    Column::text("BROKER", |row: &Row| row.broker.clone()).wide(),
    Column::number("QUEUE", |row: &Row| row.queue.to_string()).wide(),
    Column::text("MESSAGE ID", |row: &Row| row.message_id.clone()).wide(),
    Column::number("BYTES", |row: &Row| bytes(row.stored_bytes as u64)).wide(),
    Column::text("CHECK-BACKS", |row: &Row| match row.given_up {
        true => "given up".to_owned(),
        false => format!("{} times", row.checks),
    }),
    Column::text("ID", |row: &Row| row.id.clone()),
];

#[derive(Serialize)]
struct Ended {
    ended: usize,
}

pub(super) async fn run(verb: &TxVerb, global: &Global) -> Result<(), Failure> {
    match verb {
        TxVerb::Ls(args) => list(args, global).await,
        TxVerb::Show { id } => show(id, global).await,
        TxVerb::Commit(args) => end(args, true, global).await,
        TxVerb::Rollback(args) => end(args, false, global).await,
    }
}

async fn list(args: &OpenTransactions, global: &Global) -> Result<(), Failure> {
    let admin = admin(global).await?;
    let most = args.max as usize;
    let asking = async || admin.open_transactions(most).await;
    let rows: Vec<Row> = away::ask(&admin, global, asking).await?.iter().map(row).collect();
    let away = Away::anywhere(&admin).await?;
    if global.output == Form::Json {
        output::json_beside("transactions", &rows, away.names(), None)?;
    } else {
        output::list(global.output, "transactions", &rows, COLUMNS)?;
    }
    away.warn("transactions there are not shown");
    if rows.len() == most && !global.quiet {
        eprintln!("these are the oldest {most}; there may be more (--max)");
    }
    Ok(())
}

fn row(one: &OpenTransaction) -> Row {
    Row {
        id: one.id.to_string(),
        begun_ms: epoch_ms(one.begun_at),
        producer_group: one.producer_group.clone(),
        topic: one.queue.topic.to_string(),
        broker: one.queue.broker.to_string(),
        queue: one.queue.id,
        message_id: one.message_id.to_string(),
        checks: one.checks,
        given_up: one.is_given_up,
        stored_bytes: one.stored_bytes,
    }
}

async fn show(id: &StoredMessageId, global: &Global) -> Result<(), Failure> {
    let admin = admin(global).await?;
    let (one, record) = admin.open_transaction(id).await.map_err(advised)?;
    if global.output == Form::Json {
        let transaction = serde_json::json!({
            "transaction": row(&one),
            "message": JsonRecord::new(&record),
        });
        return output::json("open", &transaction);
    }
    let asked = match one.is_given_up {
        true => "stopped: run `ringmq tx commit` or `ringmq tx rollback`".to_owned(),
        false => count(u64::from(one.checks), "time"),
    };
    let producers = output::line(&one.producer_group, usize::MAX);
    let message = describe(&record);
    // It gets an offset when it is delivered.
    let message = message.lines().filter(|line| !line.starts_with("offset "));
    let message: String = message.map(|line| format!("{line}\n")).collect();
    output::print(&format!("producers   {producers}\ncheck-backs {asked}\n{message}"))
}

/// Ends all of them, also if some cannot be ended.
async fn end(args: &TransactionIds, commits: bool, global: &Global) -> Result<(), Failure> {
    let admin = admin(global).await?;
    let (mut ended, mut first) = (0, None);
    for id in &args.ids {
        match end_one(&admin, id, commits).await {
            Ok(text) => {
                ended += 1;
                if !global.quiet && global.output != Form::Json {
                    eprintln!("{id}: {text}");
                }
            }
            Err(failure) if args.ids.len() > 1 => {
                eprintln!("{id}: {}", failure.message);
                first.get_or_insert(failure);
            }
            Err(failure) => return Err(failure),
        }
    }
    if global.output == Form::Json {
        output::json("ended", &Ended { ended })?;
    }
    let Some(failure) = first else { return Ok(()) };
    let message = format!("{ended} of {} resolved", count(args.ids.len() as u64, "transaction"));
    Err(Failure { message, ..failure })
}

async fn end_one(admin: &Admin, id: &StoredMessageId, commits: bool) -> Result<String, Failure> {
    if commits {
        let (queue, offset) = admin.commit_transaction(id).await.map_err(advised)?;
        return Ok(format!("delivered to {queue}, offset {offset}"));
    }
    admin.rollback_transaction(id).await.map_err(advised)?;
    Ok("dropped".to_owned())
}

fn advised(error: ringmq::Error) -> Failure {
    let kind = error.kind();
    let mut failure = Failure::from(error);
    if kind == ErrorKind::Exists {
        failure.advice = "the first commit or rollback of a transaction is final".to_owned();
    } else if failure.exit == Exit::NotFound {
        failure.advice = "`ringmq tx ls` lists the open transactions".to_owned();
    }
    failure
}
