//! `mirror`: copies a RocketMQ cluster into this one.

mod check;

use std::sync::Arc;
use std::time::Duration;

use ringmq_args::{GlobalOptions, MirrorVerb};
use ringmq_commands::connect;
use ringmq_commands::password;
use ringmq_gateway_mirror::{MirrorOptions, MirrorProgress, SourceConfig, TopicProgress};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::output::{self, ListColumn};
use ringmq_tls::{TlsConnector, files};
use serde::Serialize;
use tokio::time::Instant;

/// Interval between progress reports while topics are copied.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The default of `--max-outage` with `--until-end`.
const DEFAULT_MAX_OUTAGE: Duration = Duration::from_secs(60);

#[derive(Serialize)]
struct MirrorTopicRow {
    topic: String,
    copied: u64,
    behind: u64,
    missed: u64,
    unknown_queues: u64,
    delayed: u64,
    retries: u64,
    dead_letters: u64,
}

const COLUMNS: &[ListColumn<MirrorTopicRow>] = &[
    ListColumn::text("TOPIC", |row: &MirrorTopicRow| row.topic.clone()),
    ListColumn::number("COPIED", |row: &MirrorTopicRow| row.copied.to_string()),
    ListColumn::number("STILL TO COPY", |row: &MirrorTopicRow| {
        format!("{}{}", row.behind, if row.unknown_queues > 0 { " or more" } else { "" })
    }),
    ListColumn::number("NOT COPIED", |row: &MirrorTopicRow| row.missed.to_string()),
    ListColumn::number("DELAYED", |row: &MirrorTopicRow| row.delayed.to_string()),
    ListColumn::number("RETRIES", |row: &MirrorTopicRow| row.retries.to_string()),
    ListColumn::number("DEAD LETTERS", |row: &MirrorTopicRow| row.dead_letters.to_string()),
];

pub(super) async fn run(
    args: &ringmq_args::MirrorArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    if let Some(MirrorVerb::Check { from, before, wait, accept }) = &args.verb {
        return check::run(&mirror_from_args(args, from)?, *before, *wait, accept, global).await;
    }
    let mirror = mirror_from_args(args, args.from.as_deref().unwrap_or_default())?;
    let mut interrupt = InterruptListener::listen()?;
    let board = Arc::new(MirrorProgress::default());
    let client = connect(global).await?;
    let token_file = args.metrics_token_file.as_deref();
    super::metrics_port::serve(args.http_listen, token_file, Arc::clone(&board) as _).await?;
    let result = tokio::select! {
        result = mirror.run(&client, &board) => result,
        () = report_progress(&board), if !global.quiet => Ok(()),
        () = interrupt.wait() => Ok(()),
    };
    result.map_err(|error| {
        CommandError::new(
            format!("{error:#}"),
            "start it again when the cause is removed: copying continues where it was",
        )
    })?;
    let rows = board.topics().into_iter().map(|progress: TopicProgress| {
        let TopicProgress {
            topic,
            copied,
            lag_messages: behind,
            missed,
            unreadable_queues: unknown_queues,
            copied_delayed: delayed,
            copied_retries: retries,
            copied_dead_letters: dead_letters,
            ..
        } = progress;
        MirrorTopicRow {
            topic,
            copied,
            behind,
            missed,
            unknown_queues,
            delayed,
            retries,
            dead_letters,
        }
    });
    output::list(global.output, "topics", &rows.collect::<Vec<_>>(), COLUMNS)
}

fn mirror_from_args(
    args: &ringmq_args::MirrorArgs,
    from: &str,
) -> Result<MirrorOptions, CommandError> {
    let source = &args.source;
    let tls = source.source_tls_ca.as_deref().map(|ca| -> anyhow::Result<TlsConnector> {
        let client_files = source.source_tls_cert.as_deref().zip(source.source_tls_key.as_deref());
        let identity = client_files
            .map(|(certificate, key)| files::TlsIdentity::read(certificate, key))
            .transpose()?;
        let connector = TlsConnector::new(files::read_trusted_cas(ca)?, identity)?;
        Ok(source
            .source_tls_name
            .as_deref()
            .into_iter()
            .try_fold(connector, TlsConnector::with_server_name)?)
    });
    let tls = tls.transpose().map_err(|error| {
        CommandError::usage(format!("{error:#}"), "check the options --source-tls-*")
    })?;
    let key = source.source_key_file.as_deref().map(password::read_access_key).transpose()?;
    Ok(MirrorOptions {
        source: SourceConfig {
            name_servers: from.to_owned(),
            group: source.source_group.clone(),
            key,
            tls,
        },
        topics: source.topics.clone(),
        removed_brokers: source.removed_brokers.clone(),
        stop_at_initial_end: args.until_end,
        skip_invalid: args.skip_invalid,
        max_outage: args.max_outage.or(args.until_end.then_some(DEFAULT_MAX_OUTAGE)),
        group_idle_timeout: args.idle_group,
    })
}

/// Prints the progress of the topics that have changed. It never returns.
async fn report_progress(progress: &MirrorProgress) {
    let mut printed = Vec::new();
    let mut next = Instant::now() + Duration::from_secs(1);
    loop {
        tokio::time::sleep_until(next).await;
        next += PROGRESS_INTERVAL;
        let is_complete = progress.offline_brokers().is_empty();
        let lines: Vec<String> =
            progress.topics().iter().map(|progress| progress_line(progress, is_complete)).collect();
        lines.iter().filter(|line| !printed.contains(*line)).for_each(|line| eprintln!("{line}"));
        printed = lines;
    }
}

fn progress_line(progress: &TopicProgress, is_complete: bool) -> String {
    let TopicProgress {
        topic,
        copied,
        lag_messages: behind,
        lag,
        unreadable_queues: unknown_queues,
        ..
    } = progress;
    let rest = match (*behind, is_complete && *unknown_queues == 0) {
        (0, true) => "0 still to copy".to_owned(),
        (0, false) => "the rest is unknown".to_owned(),
        (_, is_known) => format!(
            "{behind}{} still to copy, lag {}",
            if is_known { "" } else { " or more" },
            output::age(*lag)
        ),
    };
    format!("{topic}: {copied} copied, {rest}")
}
