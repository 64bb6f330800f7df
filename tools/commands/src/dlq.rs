//! `dlq`: dead letters, the messages that used up their attempts.

mod handle;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use ringmq::{Admin, Client, DeadLetters, ErrorKind, Filter, MessageId, Queue, Record};
use ringmq_args::values::QueuePositionArg;
use ringmq_args::values::format_utc;
use ringmq_args::{DlqExportArgs, DlqSelectionArgs, DlqShowArgs, DlqVerb, GlobalOptions};
use ringmq_inspect::record_json::DEAD_LETTER_PREFIX as PREFIX;
use ringmq_inspect::record_json::{JsonRecord, delivery_attempts, write_json};
use ringmq_inspect::resend::MessageResender;
use ringmq_inspect::risks::other_groups_of_origin_topics;
use ringmq_inspect::text::shell_quote;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{self, ListColumn, OutputFormat, epoch_ms, value_or_dash};
use serde::Serialize;

use super::consume::{MissedMessageLog, groupless_consumer};
use super::offline::{self, OfflineBrokers};
use super::{CLOSE_TIMEOUT, close_client, connect};

const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of topics that are queried at a time.
const CONCURRENT_QUERIES: usize = 16;
/// Longest error or body in a listing, in characters.
const CELL_CHARS_MAX: usize = 40;

pub(super) async fn run(verb: &DlqVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    if let DlqVerb::Resend(selection) | DlqVerb::Retry(selection) | DlqVerb::Rm(selection) = verb
        && let DlqSelectionArgs { group, ids, all: false } = selection
        && ids.is_empty()
    {
        return Err(CommandError::usage(
            "no dead letters are named: give their ids, or --all",
            format!("`ringmq dlq show {group}` lists them"),
        ));
    }
    let client = connect(global).await?;
    if let DlqVerb::Resend(_) = verb {
        // The resender would refuse only after the confirmation.
        client.admin().check_one_cluster().await?;
    }
    let result = match verb {
        DlqVerb::Ls => ls(&client, global).await,
        DlqVerb::Show(args) => show(args, &client, global).await,
        DlqVerb::Retry(args) => handle::retry(args, &client, global).await,
        DlqVerb::Rm(args) => handle::rm(args, &client, global).await,
        DlqVerb::Resend(args) => resend(args, &client, global).await,
        DlqVerb::Export(args) => export(args, &client, global).await,
    };
    close_client(&client, CLOSE_TIMEOUT, result).await
}

#[derive(Serialize)]
struct DeadLetterGroupRow {
    group: String,
    /// Number of unhandled dead letters.
    messages: u64,
    handled: u64,
    last_ms: Option<u64>,
}

const GROUP_COLUMNS: &[ListColumn<DeadLetterGroupRow>] = &[
    ListColumn::text("GROUP", |row: &DeadLetterGroupRow| row.group.clone()),
    ListColumn::number("MESSAGES", |row: &DeadLetterGroupRow| row.messages.to_string()),
    ListColumn::number("HANDLED", |row: &DeadLetterGroupRow| row.handled.to_string()).wide(),
    ListColumn::text("LAST", |row: &DeadLetterGroupRow| {
        value_or_dash(row.last_ms.map(|ms| format_utc(ms as i64)))
    }),
];

async fn ls(client: &Client, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = client.admin();
    let mut rows = Vec::new();
    let topics = admin.topics(PREFIX).await?.into_iter();
    let queries = topics.map(async |topic| {
        let group = topic.strip_prefix(PREFIX).unwrap_or(&topic).to_owned();
        (
            offline::query_waiting_out_silent_brokers(&admin, global, async || {
                admin.dead_letters(&group).await
            })
            .await,
            group,
        )
    });
    let responses: Vec<_> = stream::iter(queries).buffered(CONCURRENT_QUERIES).collect().await;
    for (queues, group) in responses {
        let queues = match queues {
            Err(failure) if failure.exit == CommandExit::Unreachable => {
                let route = admin.route(&format!("{PREFIX}{group}")).await;
                if route.is_ok_and(|route| route.brokers.iter().any(|on| on.broker_id == 0)) {
                    return Err(failure);
                }
                // Only offline brokers have dead letters of this group, which is reported below.
                continue;
            }
            queues => queues?,
        };
        let stats = || queues.iter().map(|queue| &queue.stats);
        let stored: u64 = stats().map(|stats| stats.messages()).sum();
        let messages = queues.iter().map(DeadLetters::count).sum();
        let last_ms = stats().filter_map(|stats| stats.last_stored_at).max().map(epoch_ms);
        rows.push(DeadLetterGroupRow { group, messages, handled: stored - messages, last_ms });
    }
    let offline = OfflineBrokers::in_cluster(&admin).await?;
    offline.list(global.output, "groups", &rows, GROUP_COLUMNS)?;
    offline.warn("dead letters there are not counted");
    Ok(())
}

#[derive(Serialize)]
struct DeadLetterRow {
    handled: bool,
    stored_ms: u64,
    message_id: String,
    origin: String,
    attempts: u32,
    error: String,
    body: String,
}

/// The first column is only shown with `--include-handled`.
const DEAD_LETTER_COLUMNS: &[ListColumn<DeadLetterRow>] = &[
    ListColumn::text("HANDLED", |row: &DeadLetterRow| {
        if row.handled { "yes" } else { "no" }.to_owned()
    }),
    ListColumn::text("STORED AT", |row: &DeadLetterRow| format_utc(row.stored_ms as i64)),
    ListColumn::text("MESSAGE ID", |row: &DeadLetterRow| row.message_id.clone()),
    ListColumn::text("FROM", |row: &DeadLetterRow| row.origin.clone()),
    ListColumn::number("ATTEMPTS", |row: &DeadLetterRow| row.attempts.to_string()),
    ListColumn::text("ERROR", |row: &DeadLetterRow| row.error.clone()),
    ListColumn::text("BODY", |row: &DeadLetterRow| row.body.clone()).wide(),
];

async fn show(
    args: &DlqShowArgs,
    client: &Client,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let mut dead_letters = Vec::<(Record, bool)>::new();
    let missed_log = MissedMessageLog::default();
    visit_dead_letters(client, &args.group, global, &missed_log, |record, is_handled| {
        dead_letters.extend((args.include_handled || !is_handled).then_some((record, is_handled)));
        Ok(())
    })
    .await?;
    dead_letters.sort_by_key(|(record, _)| std::cmp::Reverse(record.stored_at()));
    let total = dead_letters.len();
    dead_letters.truncate(args.max);
    if global.output == OutputFormat::Json {
        let rows = dead_letters.iter().map(|(record, handled)| JsonDeadLetter {
            record: JsonRecord::new(record),
            handled: *handled,
        });
        output::json("messages", &rows.collect::<Vec<_>>())?;
    } else {
        let rows: Vec<DeadLetterRow> = dead_letters.iter().map(dead_letter_row).collect();
        let columns = &DEAD_LETTER_COLUMNS[usize::from(!args.include_handled)..];
        output::list(global.output, "messages", &rows, columns)?;
    }
    if total > args.max && !global.quiet {
        eprintln!("the newest {} of {total}; --max shows more", args.max);
    }
    missed_log.finish()
}

#[derive(Serialize)]
struct JsonDeadLetter<'a> {
    #[serde(flatten)]
    record: JsonRecord<'a>,
    handled: bool,
}

fn dead_letter_row((record, handled): &(Record, bool)) -> DeadLetterRow {
    let origin = record.origin();
    DeadLetterRow {
        handled: *handled,
        stored_ms: epoch_ms(record.stored_at()),
        message_id: record.message_id().to_string(),
        origin: value_or_dash(origin.map(|origin| match origin.offset {
            u64::MAX => origin.queue.to_string(),
            offset => format!("{}@{offset}", origin.queue),
        })),
        attempts: delivery_attempts(record),
        error: output::sanitize_line(record.last_error().unwrap_or("-"), CELL_CHARS_MAX),
        body: output::sanitize_line(&String::from_utf8_lossy(record.body()), CELL_CHARS_MAX),
    }
}

#[derive(Serialize)]
struct ResendSummary {
    group: String,
    messages: u64,
    /// Other groups that get the messages again; `None`: unknown.
    other_groups: Option<BTreeSet<String>>,
}

async fn resend(
    args: &DlqSelectionArgs,
    client: &Client,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let missed_log = MissedMessageLog::default();
    let dead_letters = select_dead_letters(args, client, global, &missed_log).await?;
    let mut seen = HashSet::new();
    let should_resend =
        |(dead_letter, _): &(Record, bool)| args.all || seen.insert(dead_letter.message_id());
    let dead_letters: Vec<Record> =
        dead_letters.into_iter().filter(should_resend).map(|it| it.0).collect();
    let other_groups =
        other_groups_of_origin_topics(&client.admin(), &args.group, &dead_letters).await.ok();
    let affected = match &other_groups {
        Some(groups) if groups.is_empty() => None,
        Some(groups) => Some(Vec::from_iter(groups.iter().cloned()).join(", ")),
        None => Some("any other group of their topics (they cannot be listed)".to_owned()),
    };
    if let Some(affected) = affected {
        let group = &args.group;
        eprintln!(
            "warning: the messages also reach {affected} again; `ringmq dlq retry` reaches only {group}"
        );
        confirm::require_confirmation("sends duplicates to other groups", global.yes)?;
    }
    let messages = resend_records(client, &dead_letters, global).await?;
    if global.output == OutputFormat::Json {
        output::json(
            "resent",
            &ResendSummary { group: args.group.clone(), messages, other_groups },
        )?;
    } else if !global.quiet {
        let sent = output::count(messages, "message");
        eprintln!("resent {sent}; the dead letters are kept");
    }
    missed_log.finish()
}

/// The dead letters with the given ids, or all unhandled ones, each with whether it is handled. An
/// unknown id is an error.
async fn select_dead_letters(
    args: &DlqSelectionArgs,
    client: &Client,
    global: &GlobalOptions,
    missed_log: &MissedMessageLog,
) -> Result<Vec<(Record, bool)>, CommandError> {
    let ids: HashSet<MessageId> = args.ids.iter().map(|id| MessageId::of(id)).collect();
    let mut dead_letters = Vec::new();
    let group = &args.group;
    let offline = visit_dead_letters(client, group, global, missed_log, |record, is_handled| {
        if args.all && !is_handled || ids.contains(&record.message_id()) {
            dead_letters.push((record, is_handled));
        }
        Ok(())
    })
    .await?;
    let found: HashSet<MessageId> = dead_letters.iter().map(|(it, _)| it.message_id()).collect();
    match args.ids.iter().find(|id| !found.contains(&MessageId::of(id))) {
        Some(missing) => Err(offline.not_found_to_unreachable(CommandError::not_found(
            format!("{group} has no dead letter {missing}; nothing was changed"),
            format!("`ringmq dlq show {group}` lists them"),
        ))),
        None => Ok(dead_letters),
    }
}

/// Sends records again to their original topics, under the same ids.
pub(super) async fn resend_records(
    client: &Client,
    records: &[Record],
    global: &GlobalOptions,
) -> Result<u64, CommandError> {
    let mut resender = MessageResender::new(client, "ringmq-cli", global.timeout).await?;
    let bar = progress_bar(records.len() as u64, "sent", global.quiet);
    for record in records {
        let sent = resender.send(record).await;
        let _receipt = sent.map_err(|error| {
            let mut failure = CommandError::from(error);
            let id = record.message_id();
            let sent_count = bar.position();
            failure.message =
                format!("message {id}, after {sent_count} were sent: {}", failure.message);
            failure
        })?;
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(records.len() as u64)
}

async fn export(
    args: &DlqExportArgs,
    client: &Client,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let mut out: Box<dyn Write> = match &args.file {
        None => Box::new(io::stdout().lock()),
        Some(path) => {
            let file = File::create_new(path).map_err(|error| {
                CommandError::new(
                    format!("cannot create {}: {error}", path.display()),
                    "choose another --file",
                )
            })?;
            Box::new(BufWriter::new(file))
        }
    };
    let mut line = Vec::new();
    let mut count = 0;
    let missed_log = MissedMessageLog::default();
    visit_dead_letters(client, &args.group, global, &missed_log, |record, is_handled| {
        if is_handled && !args.include_handled {
            return Ok(());
        }
        count += 1;
        line.clear();
        write_json(&record, &mut line);
        Ok(out.write_all(&line)?)
    })
    .await?;
    out.flush()?;
    if let (Some(path), false) = (&args.file, global.quiet) {
        eprintln!("wrote {} to {}", output::count(count, "message"), path.display());
    }
    missed_log.finish()
}

/// Where a group's dead letters are, and the offline brokers that may have more.
async fn locate_dead_letters(
    admin: &Admin,
    group: &str,
    global: &GlobalOptions,
) -> Result<(Vec<DeadLetters>, OfflineBrokers), CommandError> {
    match offline::query_waiting_out_silent_brokers(admin, global, async || {
        admin.dead_letters(group).await
    })
    .await
    {
        Ok(queues) => {
            Ok((queues, OfflineBrokers::with_topic(&format!("{PREFIX}{group}"), admin).await?))
        }
        Err(failure) if failure.exit == CommandExit::NotFound => {
            Err(OfflineBrokers::in_cluster(admin).await?.not_found_to_unreachable(
                CommandError::not_found(
                    format!("the group {group} has no dead letters"),
                    "`ringmq dlq ls` lists the groups that have some",
                ),
            ))
        }
        Err(failure) => Err(failure),
    }
}

/// Visits every dead letter that a group has now, with whether it is handled. `missed_log` collects
/// those that cannot be read, for the caller to report at the end.
async fn visit_dead_letters(
    client: &Client,
    group: &str,
    global: &GlobalOptions,
    missed_log: &MissedMessageLog,
    mut visit: impl FnMut(Record, bool) -> Result<(), CommandError>,
) -> Result<OfflineBrokers, CommandError> {
    let (queues, offline) = locate_dead_letters(&client.admin(), group, global).await?;
    offline.warn("dead letters there are not read");
    // Checks the permission first, because a consumer that is denied keeps retrying.
    if let Some(DeadLetters { stats, .. }) = queues.first()
        && let Err(error) = client.admin().pull(&stats.queue, stats.max_offset, 1).await
        && error.kind() == ErrorKind::Denied
    {
        let advice = format!(
            "reading dead letters needs `--allow subscribe --group {}`",
            shell_quote(group)
        );
        return Err(CommandError { advice, ..error.into() });
    }
    let queues: HashMap<&Queue, &DeadLetters> =
        queues.iter().map(|dead_letters| (&dead_letters.stats.queue, dead_letters)).collect();
    let stats = || queues.values().map(|dead_letters| &dead_letters.stats);
    let ends: HashMap<Queue, u64> = stats().map(|it| (it.queue.clone(), it.max_offset)).collect();
    let total = stats().map(|it| it.messages()).sum();
    let bar = progress_bar(total, "read", global.quiet);
    let mut consumer =
        groupless_consumer(client, &Filter::all(), QueuePositionArg::First, &ends, missed_log)
            .await?;
    let reading = async {
        while !consumer.positions().iter().all(|(queue, at)| *at >= ends[queue]) {
            for record in consumer.poll(POLL_TIMEOUT).await? {
                if record.offset() < ends[record.queue()] {
                    bar.inc(1);
                    let is_handled = !queues[record.queue()].is_unhandled(record.offset());
                    visit(record, is_handled)?;
                }
            }
        }
        Ok::<(), CommandError>(())
    };
    let result = reading.await;
    bar.finish_and_clear();
    consumer.close(CLOSE_TIMEOUT).await?;
    result.map(|()| offline)
}

/// A progress bar. It is shown on a terminal only.
fn progress_bar(messages: u64, verb: &str, quiet: bool) -> ProgressBar {
    let target =
        if quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr_with_hz(10) };
    let style = "{bar:40} {percent:>3} %  {human_pos} of {human_len} {msg}  {per_sec}";
    ProgressBar::with_draw_target(Some(messages), target)
        .with_style(ProgressStyle::with_template(style).expect("a constant template that parses"))
        .with_message(verb.to_owned())
}
