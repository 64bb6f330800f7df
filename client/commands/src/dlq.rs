//! `dlq`: dead letters, the messages that used up their attempts.

mod handle;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use ringmq::{Admin, Client, DeadLetters, ErrorKind, Filter, MessageId, Queue, Record};
use ringmq_args::values::Place;
use ringmq_args::values::utc;
use ringmq_args::{Chosen, DlqVerb, Export, Global, Show};
use ringmq_inspect::record_json::DEAD_LETTER_PREFIX as PREFIX;
use ringmq_inspect::record_json::{JsonRecord, attempts, write_json};
use ringmq_inspect::resend::Resender;
use ringmq_inspect::text::quoted;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::{self, Column, Form, epoch_ms};
use serde::Serialize;

use super::away::{self, Away};
use super::consume::{Losses, onlooker};
use super::{CLOSE_LIMIT, close, connect};

const POLL: Duration = Duration::from_millis(500);
/// Number of topics that are asked about at a time.
const AT_ONCE: usize = 16;
/// Longest error or body in a listing, in characters.
const CHARACTERS: usize = 40;

pub(super) async fn run(verb: &DlqVerb, global: &Global) -> Result<(), Failure> {
    if let DlqVerb::Resend(chosen) | DlqVerb::Retry(chosen) | DlqVerb::Rm(chosen) = verb
        && let Chosen { group, ids, all: false } = chosen
        && ids.is_empty()
    {
        return Err(Failure::usage(
            "no dead letters are named: give their ids, or --all",
            format!("`ringmq dlq show {group}` lists them"),
        ));
    }
    let client = connect(global).await?;
    if let DlqVerb::Resend(_) = verb {
        // A producer would send the letters of one cluster to all.
        client.admin().check_one_cluster().await?;
    }
    let done = match verb {
        DlqVerb::Ls => ls(&client, global).await,
        DlqVerb::Show(args) => show(args, &client, global).await,
        DlqVerb::Retry(args) => handle::retry(args, &client, global).await,
        DlqVerb::Rm(args) => handle::rm(args, &client, global).await,
        DlqVerb::Resend(args) => resend(args, &client, global).await,
        DlqVerb::Export(args) => export(args, &client, global).await,
    };
    close(&client, CLOSE_LIMIT, done).await
}

#[derive(Serialize)]
struct GroupRow {
    group: String,
    /// Without the handled ones.
    messages: u64,
    handled: u64,
    last_ms: Option<u64>,
}

const GROUP_COLUMNS: &[Column<GroupRow>] = &[
    Column::text("GROUP", |row: &GroupRow| row.group.clone()),
    Column::number("MESSAGES", |row: &GroupRow| row.messages.to_string()),
    Column::number("HANDLED", |row: &GroupRow| row.handled.to_string()).wide(),
    Column::text("LAST", |row: &GroupRow| {
        row.last_ms.map_or_else(|| "-".to_owned(), |ms| utc(ms as i64))
    }),
];

async fn ls(client: &Client, global: &Global) -> Result<(), Failure> {
    let admin = client.admin();
    let mut rows = Vec::new();
    let topics = admin.topics(PREFIX).await?.into_iter();
    let asking = topics.map(async |topic| {
        let group = topic.strip_prefix(PREFIX).unwrap_or(&topic).to_owned();
        (away::ask(&admin, global, async || admin.dead_letters(&group).await).await, group)
    });
    let asked: Vec<_> = stream::iter(asking).buffered(AT_ONCE).collect().await;
    for (queues, group) in asked {
        let queues = match queues {
            Err(failure) if failure.exit == Exit::Unreachable => {
                let route = admin.route(&format!("{PREFIX}{group}")).await;
                if route.is_ok_and(|route| route.brokers.iter().any(|on| on.broker_id == 0)) {
                    return Err(failure);
                }
                // Only offline brokers have some, which is reported below.
                continue;
            }
            queues => queues?,
        };
        let stats = || queues.iter().map(|queue| &queue.stats);
        let stored: u64 = stats().map(|stats| stats.max_offset - stats.min_offset).sum();
        let messages = queues.iter().map(DeadLetters::count).sum();
        let last_ms = stats().filter_map(|stats| stats.last_stored_at).max().map(epoch_ms);
        rows.push(GroupRow { group, messages, handled: stored - messages, last_ms });
    }
    let away = Away::anywhere(&admin).await?;
    if global.output == Form::Json {
        output::json_beside("groups", &rows, away.names(), None)?;
    } else {
        output::list(global.output, "groups", &rows, GROUP_COLUMNS)?;
    }
    away.warn("dead letters there are not counted");
    Ok(())
}

#[derive(Serialize)]
struct LetterRow {
    handled: bool,
    stored_ms: u64,
    message_id: String,
    origin: String,
    attempts: u32,
    error: String,
    body: String,
}

/// The first is only shown with `--include-handled`.
const LETTER_COLUMNS: &[Column<LetterRow>] = &[
    Column::text("HANDLED", |row: &LetterRow| if row.handled { "yes" } else { "no" }.to_owned()),
    Column::text("STORED AT", |row: &LetterRow| utc(row.stored_ms as i64)),
    Column::text("MESSAGE ID", |row: &LetterRow| row.message_id.clone()),
    Column::text("FROM", |row: &LetterRow| row.origin.clone()),
    Column::number("ATTEMPTS", |row: &LetterRow| row.attempts.to_string()),
    Column::text("ERROR", |row: &LetterRow| row.error.clone()),
    Column::text("BODY", |row: &LetterRow| row.body.clone()).wide(),
];

async fn show(args: &Show, client: &Client, global: &Global) -> Result<(), Failure> {
    let (mut letters, losses) = (Vec::<(Record, bool)>::new(), Losses::default());
    read(client, &args.group, global, &losses, |record, is_handled| {
        letters.extend((args.include_handled || !is_handled).then_some((record, is_handled)));
        Ok(())
    })
    .await?;
    letters.sort_by_key(|(record, _)| std::cmp::Reverse(record.stored_at()));
    let all = letters.len();
    letters.truncate(args.max);
    if global.output == Form::Json {
        let rows = letters.iter().map(|(record, handled)| JsonLetter {
            record: JsonRecord::new(record),
            handled: *handled,
        });
        output::json("messages", &rows.collect::<Vec<_>>())?;
    } else {
        let rows: Vec<LetterRow> = letters.iter().map(letter_row).collect();
        let columns = &LETTER_COLUMNS[usize::from(!args.include_handled)..];
        output::list(global.output, "messages", &rows, columns)?;
    }
    if all > args.max && !global.quiet {
        eprintln!("the newest {} of {all}; --max shows more", args.max);
    }
    losses.end()
}

#[derive(Serialize)]
struct JsonLetter<'a> {
    #[serde(flatten)]
    record: JsonRecord<'a>,
    handled: bool,
}

fn letter_row((record, handled): &(Record, bool)) -> LetterRow {
    let origin = record.origin();
    LetterRow {
        handled: *handled,
        stored_ms: epoch_ms(record.stored_at()),
        message_id: record.message_id().to_string(),
        origin: origin.map_or_else(
            || "-".to_owned(),
            |origin| match origin.offset {
                u64::MAX => origin.queue.to_string(),
                offset => format!("{}@{offset}", origin.queue),
            },
        ),
        attempts: attempts(record),
        error: output::line(record.last_error().unwrap_or("-"), CHARACTERS),
        body: output::line(&String::from_utf8_lossy(record.body()), CHARACTERS),
    }
}

#[derive(Serialize)]
struct Resent {
    group: String,
    messages: u64,
    /// Other groups that get the messages again; `None`: that could not be found out.
    other_groups: Option<BTreeSet<String>>,
}

async fn resend(args: &Chosen, client: &Client, global: &Global) -> Result<(), Failure> {
    let losses = Losses::default();
    let letters = chosen(args, client, global, &losses).await?;
    let mut seen = HashSet::new();
    let is_wanted = |(letter, _): &(Record, bool)| args.all || seen.insert(letter.message_id());
    let letters: Vec<Record> = letters.into_iter().filter(is_wanted).map(|it| it.0).collect();
    let other_groups = other_groups(&client.admin(), &args.group, &letters).await.ok();
    let reached = match &other_groups {
        Some(groups) if groups.is_empty() => None,
        Some(groups) => Some(Vec::from_iter(groups.iter().cloned()).join(", ")),
        None => Some("any other group of their topics (they cannot be listed)".to_owned()),
    };
    if let Some(reached) = reached {
        let group = &args.group;
        eprintln!(
            "warning: the messages also reach {reached} again; `ringmq dlq retry` reaches only {group}"
        );
        confirm::at_terminal("sends duplicates to other groups", global.yes)?;
    }
    let messages = send_again(client, &letters, global).await?;
    if global.output == Form::Json {
        output::json("resent", &Resent { group: args.group.clone(), messages, other_groups })?;
    } else if !global.quiet {
        let sent = output::count(messages, "message");
        eprintln!("resent {sent}; the dead letters are kept");
    }
    losses.end()
}

/// The other groups that consume the topics which these letters came from.
async fn other_groups(
    admin: &Admin,
    group: &str,
    letters: &[Record],
) -> ringmq::Result<BTreeSet<String>> {
    let topics: HashSet<_> =
        letters.iter().filter_map(|it| Some(it.origin()?.queue.topic)).collect();
    let mut groups = BTreeSet::new();
    for master in admin.brokers().await?.iter().filter(|broker| broker.broker_id == 0) {
        let all = admin.progress(master, None).await?.into_iter();
        let reading = all.filter(|it| *it.group != *group && topics.contains(&it.queue.topic));
        groups.extend(reading.map(|progress| progress.group.to_string()));
    }
    Ok(groups)
}

/// The letters with the given ids, or all unhandled ones, each with whether it is handled. An id
/// that no letter has is an error.
async fn chosen(
    args: &Chosen,
    client: &Client,
    global: &Global,
    losses: &Losses,
) -> Result<Vec<(Record, bool)>, Failure> {
    let wanted: HashSet<MessageId> = args.ids.iter().map(|id| MessageId::of(id)).collect();
    let (mut letters, group) = (Vec::new(), &args.group);
    let away = read(client, group, global, losses, |record, is_handled| {
        if args.all && !is_handled || wanted.contains(&record.message_id()) {
            letters.push((record, is_handled));
        }
        Ok(())
    })
    .await?;
    let found: HashSet<MessageId> = letters.iter().map(|(it, _)| it.message_id()).collect();
    match args.ids.iter().find(|id| !found.contains(&MessageId::of(id))) {
        Some(missing) => Err(away.doubt(Failure::not_found(
            format!("{group} has no dead letter {missing}; nothing was changed"),
            format!("`ringmq dlq show {group}` lists them"),
        ))),
        None => Ok(letters),
    }
}

/// Sends records again to their original topics, under the same ids.
pub(super) async fn send_again(
    client: &Client,
    records: &[Record],
    global: &Global,
) -> Result<u64, Failure> {
    let mut resender = Resender::new(client, "ringmq-cli", global.timeout).await?;
    let bar = bar(records.len() as u64, "sent", global.quiet);
    for record in records {
        let sent = resender.send(record).await;
        let _receipt = sent.map_err(|error| {
            let mut failure = Failure::from(error);
            let (id, done) = (record.message_id(), bar.position());
            failure.message = format!("message {id}, after {done} were sent: {}", failure.message);
            failure
        })?;
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(records.len() as u64)
}

async fn export(args: &Export, client: &Client, global: &Global) -> Result<(), Failure> {
    let mut out: Box<dyn Write> = match &args.file {
        None => Box::new(io::stdout().lock()),
        Some(path) => {
            let file = File::create_new(path).map_err(|error| {
                Failure::new(
                    format!("cannot create {}: {error}", path.display()),
                    "choose another --file",
                )
            })?;
            Box::new(BufWriter::new(file))
        }
    };
    let (mut line, mut count, losses) = (Vec::new(), 0, Losses::default());
    read(client, &args.group, global, &losses, |record, is_handled| {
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
    losses.end()
}

/// Where a group's dead letters are, and the offline brokers that may have more.
async fn find(
    admin: &Admin,
    group: &str,
    global: &Global,
) -> Result<(Vec<DeadLetters>, Away), Failure> {
    match away::ask(admin, global, async || admin.dead_letters(group).await).await {
        Ok(queues) => Ok((queues, Away::with(&format!("{PREFIX}{group}"), admin).await?)),
        Err(failure) if failure.exit == Exit::NotFound => {
            Err(Away::anywhere(admin).await?.doubt(Failure::not_found(
                format!("the group {group} has no dead letters"),
                "`ringmq dlq ls` lists the groups that have some",
            )))
        }
        Err(failure) => Err(failure),
    }
}

/// Visits every dead letter that a group has now, with whether it is handled. `losses` collects
/// those that cannot be read, for the caller to report at the end.
async fn read(
    client: &Client,
    group: &str,
    global: &Global,
    losses: &Losses,
    mut visit: impl FnMut(Record, bool) -> Result<(), Failure>,
) -> Result<Away, Failure> {
    let (queues, away) = find(&client.admin(), group, global).await?;
    away.warn("dead letters there are not read");
    // A consumer that is denied keeps trying.
    if let Some(DeadLetters { stats, .. }) = queues.first()
        && let Err(error) = client.admin().pull(&stats.queue, stats.max_offset, 1).await
        && error.kind() == ErrorKind::Denied
    {
        let advice =
            format!("reading dead letters needs `--allow subscribe --group {}`", quoted(group));
        return Err(Failure { advice, ..error.into() });
    }
    let queues: HashMap<&Queue, &DeadLetters> =
        queues.iter().map(|letters| (&letters.stats.queue, letters)).collect();
    let stats = || queues.values().map(|letters| &letters.stats);
    let ends: HashMap<Queue, u64> = stats().map(|it| (it.queue.clone(), it.max_offset)).collect();
    let all = stats().map(|it| it.max_offset - it.min_offset).sum();
    let bar = bar(all, "read", global.quiet);
    let mut consumer = onlooker(client, &Filter::all(), Place::First, &ends, losses).await?;
    let reading = async {
        while !consumer.positions().iter().all(|(queue, at)| *at >= ends[queue]) {
            for record in consumer.poll(POLL).await? {
                if record.offset() < ends[record.queue()] {
                    bar.inc(1);
                    let is_handled = !queues[record.queue()].is_unhandled(record.offset());
                    visit(record, is_handled)?;
                }
            }
        }
        Ok::<(), Failure>(())
    };
    let done = reading.await;
    bar.finish_and_clear();
    consumer.close(CLOSE_LIMIT).await?;
    done.map(|()| away)
}

/// A progress bar. It is shown on a terminal only.
fn bar(messages: u64, what: &str, quiet: bool) -> ProgressBar {
    let target =
        if quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr_with_hz(10) };
    let style = "{bar:40} {percent:>3} %  {human_pos} of {human_len} {msg}  {per_sec}";
    ProgressBar::with_draw_target(Some(messages), target)
        .with_style(ProgressStyle::with_template(style).expect("a constant template that parses"))
        .with_message(what.to_owned())
}
