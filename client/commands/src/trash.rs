//! `trash`: lists and frees what moves and other brokers' deletions have removed.
//!
//! Invariant: a broker that cannot be asked is named, and never counts as having an empty trash.

use futures_util::future::join_all;
use ringmq::{Admin, Trash, TrashEntry};
use ringmq_args::values::utc;
use ringmq_args::{Global, TrashVerb};
use ringmq_inspect::findings::{Finding, Kind, Urgency};
use ringmq_inspect::text::quoted;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{Exit, Failure, note};
use ringmq_terminal::output::{self, Column, Form, count, epoch_ms};
use serde::Serialize;

use super::admin;
use super::away::Away;

#[derive(Serialize)]
struct Row {
    broker: String,
    shard: u16,
    kind: &'static str,
    name: String,
    reason: String,
    messages: u64,
    offsets: u64,
    trashed_ms: u64,
    expires_ms: Option<u64>,
    durable: bool,
}

const COLUMNS: &[Column<Row>] = &[
    Column::text("NAME", |row: &Row| row.name.clone()),
    Column::text("KIND", |row: &Row| row.kind.to_owned()),
    Column::text("BROKER", |row: &Row| row.broker.clone()),
    Column::number("SHARD", |row: &Row| row.shard.to_string()),
    Column::text("REASON", |row: &Row| row.reason.clone()),
    Column::number("MESSAGES", |row: &Row| row.messages.to_string()),
    Column::number("OFFSETS", |row: &Row| row.offsets.to_string()).wide(),
    Column::text("TRASHED AT", |row: &Row| utc(row.trashed_ms as i64)).wide(),
    Column::text("EXPIRES AT", |row: &Row| {
        row.expires_ms.map_or_else(|| "never".to_owned(), |ms| utc(ms as i64))
    }),
];

#[derive(Serialize)]
struct Removed<'a> {
    name: &'a str,
    messages: u64,
}

pub(super) async fn run(verb: &TrashVerb, global: &Global) -> Result<(), Failure> {
    let admin = admin(global).await?;
    match verb {
        TrashVerb::Ls { name } => list(name.as_deref(), &admin, global).await,
        TrashVerb::Rm { name, group, broker } => {
            remove(name, *group, broker.as_deref(), &admin, global).await
        }
    }
}

/// The trash of each master that is online.
async fn ask(
    admin: &Admin,
    name: Option<&str>,
) -> ringmq::Result<Vec<(String, ringmq::Result<Trash>)>> {
    let masters = admin.brokers().await?.into_iter().filter(|broker| broker.broker_id == 0);
    Ok(join_all(masters.map(async |it| (it.broker.clone(), admin.trash(&it, name).await))).await)
}

async fn list(name: Option<&str>, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let mut rows = Vec::new();
    for (_, trash) in ask(admin, name).await? {
        rows.extend(trash?.entries.into_iter().map(row));
    }
    rows.sort_by(|a, b| (&a.name, &a.broker).cmp(&(&b.name, &b.broker)));
    let away = Away::anywhere(admin).await?;
    if global.output == Form::Json {
        output::json_beside("trash", &rows, away.names(), None)?;
    } else {
        output::list(global.output, "trash", &rows, COLUMNS)?;
    }
    away.warn("the trash there is not shown");
    if rows.iter().any(|row| !row.durable) {
        note(
            "some entries cannot be exported, and a restart frees them, until \
             `ringmq cluster finalize` has run",
        );
    }
    Ok(())
}

fn row(entry: TrashEntry) -> Row {
    Row {
        broker: entry.broker,
        shard: entry.shard,
        kind: if entry.is_group { "group" } else { "topic" },
        name: entry.name,
        reason: entry.reason,
        messages: entry.messages,
        offsets: entry.offsets,
        trashed_ms: epoch_ms(entry.trashed_at),
        expires_ms: entry.expires_at.map(epoch_ms),
        durable: entry.is_durable,
    }
}

async fn remove(
    name: &str,
    is_group: bool,
    only: Option<&str>,
    admin: &Admin,
    global: &Global,
) -> Result<(), Failure> {
    let mut away = Away::anywhere(admin).await?;
    only.into_iter().for_each(|broker| away.only(broker));
    if !away.names().is_empty() {
        return Err(Failure {
            exit: Exit::Unreachable,
            message: format!(
                "nothing was removed: the trash of offline {} is unknown",
                away.names().join(", ")
            ),
            advice: "repeat the command when all brokers are back, or name one with --broker"
                .to_owned(),
        });
    }
    let mut entries = Vec::new();
    for (broker, trash) in ask(admin, Some(name)).await? {
        if only.is_none_or(|only| only == broker) {
            entries.extend(trash?.entries.into_iter().filter(|it| it.is_group == is_group));
        }
    }
    let subject =
        format!("{} {}", if is_group { "group" } else { "topic" }, output::line(name, 255));
    if entries.is_empty() {
        let message = format!("the trash has nothing of the {subject}");
        return Err(Failure::not_found(message, "`ringmq trash ls` lists it"));
    }
    let chosen = ChosenTrash(entries);
    confirm::destructive(
        &format!("permanently removes the {subject} from the trash, with {}", chosen.size()),
        global.yes,
    )?;
    let messages = chosen.empty(admin).await?;
    if global.output == Form::Json {
        return output::json("removed", &Removed { name, messages });
    }
    if !global.quiet {
        eprintln!("removed the {subject} from the trash");
    }
    Ok(())
}

/// Entries that a command is about to free.
pub(super) struct ChosenTrash(Vec<TrashEntry>);

impl ChosenTrash {
    /// For `topic rm` and `topic purge`. It includes brokers from which all queues have moved, so one
    /// that does not respond does not stop these commands.
    pub(super) async fn of_topic(topic: &str, admin: &Admin) -> Result<ChosenTrash, Failure> {
        let mut entries = Vec::new();
        for (broker, trash) in ask(admin, Some(topic)).await? {
            match trash {
                Ok(trash) => entries.extend(trash.entries.into_iter().filter(|it| !it.is_group)),
                Err(error) => note(&format!("{topic} may stay in the trash of {broker}: {error}")),
            }
        }
        Ok(ChosenTrash(entries))
    }

    fn size(&self) -> String {
        count(self.0.iter().map(|entry| entry.messages).sum(), "message")
    }

    /// Adds them to the effect that the user confirms.
    pub(super) fn added_to(&self, effect: String) -> String {
        if self.0.is_empty() {
            effect
        } else {
            format!("{effect}, and {} in the trash", self.size())
        }
    }

    /// Returns the number of messages.
    pub(super) async fn empty(self, admin: &Admin) -> Result<u64, Failure> {
        let mut messages = 0;
        for entry in &self.0 {
            messages += admin.empty_trash(entry).await?;
        }
        Ok(messages)
    }
}

/// For `doctor`. A broker that does not respond is a finding of its own.
pub(super) async fn surviving_topics(admin: &Admin) -> Vec<Finding> {
    let mut found = Vec::new();
    for (broker, trash) in ask(admin, None).await.unwrap_or_default() {
        for topic in trash.unwrap_or_default().surviving_topics {
            let text = format!(
                "this topic was deleted, but {broker} missed that and keeps what was \
                 sent or altered afterwards"
            );
            let name = quoted(&topic);
            let advice = format!(
                "`ringmq topic rm {name}` deletes that too; `ringmq topic create {name}` keeps it"
            );
            found.push(Finding::new(Kind::TopicSurvived, Urgency::Warning, &topic, text, advice));
        }
    }
    found
}
