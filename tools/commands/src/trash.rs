//! `trash`: lists and frees what moves and other brokers' deletions have removed.
//!
//! Invariant: a broker that cannot be queried is reported, and never counts as having an empty
//! trash.

use ringmq::{Admin, TrashEntry};
use ringmq_args::values::format_utc;
use ringmq_args::{GlobalOptions, TrashVerb};
use ringmq_inspect::findings::{Finding, FindingKind, Urgency};
use ringmq_inspect::text::shell_quote;
use ringmq_inspect::trash::{TrashEntriesToFree, query_trash};
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{CommandError, CommandExit, print_note};
use ringmq_terminal::output::{self, ListColumn, OutputFormat, count, epoch_ms};
use serde::Serialize;

use super::connect_admin;
use super::offline::OfflineBrokers;

#[derive(Serialize)]
pub(crate) struct TrashEntryRow {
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

pub(crate) const COLUMNS: &[ListColumn<TrashEntryRow>] = &[
    ListColumn::text("NAME", |row: &TrashEntryRow| row.name.clone()),
    ListColumn::text("KIND", |row: &TrashEntryRow| row.kind.to_owned()),
    ListColumn::text("BROKER", |row: &TrashEntryRow| row.broker.clone()),
    ListColumn::number("SHARD", |row: &TrashEntryRow| row.shard.to_string()),
    ListColumn::text("REASON", |row: &TrashEntryRow| row.reason.clone()),
    ListColumn::number("MESSAGES", |row: &TrashEntryRow| row.messages.to_string()),
    ListColumn::number("OFFSETS", |row: &TrashEntryRow| row.offsets.to_string()).wide(),
    ListColumn::text("TRASHED AT", |row: &TrashEntryRow| format_utc(row.trashed_ms as i64)).wide(),
    ListColumn::text("EXPIRES AT", |row: &TrashEntryRow| {
        row.expires_ms.map_or_else(|| "never".to_owned(), |ms| format_utc(ms as i64))
    }),
];

#[derive(Serialize)]
struct TrashRemovalSummary<'a> {
    name: &'a str,
    messages: u64,
}

pub(super) async fn run(verb: &TrashVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    match verb {
        TrashVerb::Ls { name } => list(name.as_deref(), &admin, global).await,
        TrashVerb::Rm { name, group, broker } => {
            remove(name, *group, broker.as_deref(), &admin, global).await
        }
    }
}

async fn list(
    name: Option<&str>,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let mut rows = Vec::new();
    for (_, trash) in query_trash(admin, name).await? {
        rows.extend(trash?.entries.into_iter().map(entry_row));
    }
    rows.sort_by(|a, b| (&a.name, &a.broker).cmp(&(&b.name, &b.broker)));
    let offline = OfflineBrokers::in_cluster(admin).await?;
    offline.list(global.output, "trash", &rows, COLUMNS)?;
    offline.warn("the trash there is not shown");
    if rows.iter().any(|row| !row.durable && row.reason != "lost") {
        print_note(
            "some entries cannot be exported, and a restart frees them, until their broker has \
             stored them: free space on its disk",
        );
    }
    Ok(())
}

pub(crate) fn entry_row(entry: TrashEntry) -> TrashEntryRow {
    TrashEntryRow {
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
    only_broker: Option<&str>,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let mut offline = OfflineBrokers::in_cluster(admin).await?;
    only_broker.into_iter().for_each(|broker| offline.retain_only(broker));
    if !offline.names().is_empty() {
        return Err(CommandError {
            exit: CommandExit::Unreachable,
            message: format!(
                "nothing was removed: the trash of offline {} is unknown",
                offline.names().join(", ")
            ),
            advice: "repeat the command when all brokers are back, or name one with --broker"
                .to_owned(),
        });
    }
    let mut entries = Vec::new();
    for (broker, trash) in query_trash(admin, Some(name)).await? {
        if only_broker.is_none_or(|only_broker| only_broker == broker) {
            entries.extend(trash?.entries.into_iter().filter(|it| it.is_group == is_group));
        }
    }
    let subject = format!(
        "{} {}",
        if is_group { "group" } else { "topic" },
        output::sanitize_line(name, 255)
    );
    if entries.is_empty() {
        let message = format!("the trash has nothing of the {subject}");
        return Err(CommandError::not_found(message, "`ringmq trash ls` lists it"));
    }
    let selection = TrashEntriesToFree { entries, notes: Vec::new() };
    confirm::require_confirmation(
        &format!(
            "permanently removes the {subject} from the trash, with {}",
            count(selection.messages(), "message")
        ),
        global.yes,
    )?;
    let messages = selection.free(admin).await?;
    if global.output == OutputFormat::Json {
        return output::json("removed", &TrashRemovalSummary { name, messages });
    }
    global.print_status(format_args!("removed the {subject} from the trash"));
    Ok(())
}

/// Asks for the confirmation of `topic rm` or `topic purge`, which also free the topic's trash.
pub(super) async fn confirm_with_trash(
    topic: &str,
    mut effect: String,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<TrashEntriesToFree, CommandError> {
    let trash = TrashEntriesToFree::for_topic(topic, admin).await?;
    trash.notes.iter().for_each(|note| print_note(note));
    if !trash.entries.is_empty() {
        effect += &format!(", and {} in the trash", count(trash.messages(), "message"));
    }
    confirm::require_confirmation(&effect, global.yes)?;
    Ok(trash)
}

/// Findings for `doctor` about deleted topics that survive on a broker. Unresponsive brokers are
/// reported separately.
pub(super) async fn missed_deletion_findings(admin: &Admin) -> Vec<Finding> {
    let mut found = Vec::new();
    for (broker, trash) in query_trash(admin, None).await.unwrap_or_default() {
        for topic in trash.unwrap_or_default().surviving_topics {
            let text = format!(
                "this topic was deleted, but {broker} missed that and keeps what was \
                 sent or altered afterwards"
            );
            let name = shell_quote(&topic);
            let advice = format!(
                "`ringmq topic rm {name}` deletes that too; `ringmq topic create {name}` keeps it"
            );
            found.push(Finding::new(
                FindingKind::TopicSurvived,
                Urgency::Warning,
                &topic,
                text,
                advice,
            ));
        }
    }
    found
}
