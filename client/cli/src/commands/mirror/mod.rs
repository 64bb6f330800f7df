//! `mirror`: copies a RocketMQ cluster into this one.

mod check;

use std::sync::Arc;
use std::time::Duration;

use ringmq_args::{Global, MirrorVerb};
use ringmq_commands::connect;
use ringmq_commands::password;
use ringmq_gateway_mirror::{Board, Mirror, Progress, Source};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::interrupt::Interrupt;
use ringmq_terminal::output::{self, Column};
use ringmq_tls::{Connector, files};
use serde::Serialize;
use tokio::time::Instant;

/// While topics are being copied, a command says this often how far it is.
const REPORTS: Duration = Duration::from_secs(10);
/// The default of `--max-outage` with `--until-end`.
const OUTAGE: Duration = Duration::from_secs(60);

#[derive(Serialize)]
struct Row {
    topic: String,
    copied: u64,
    behind: u64,
    missed: u64,
    unknown_queues: u64,
    delayed: u64,
    retries: u64,
    dead_letters: u64,
}

const COLUMNS: &[Column<Row>] = &[
    Column::text("TOPIC", |row: &Row| row.topic.clone()),
    Column::number("COPIED", |row: &Row| row.copied.to_string()),
    Column::number("STILL TO COPY", |row: &Row| {
        format!("{}{}", row.behind, if row.unknown_queues > 0 { " or more" } else { "" })
    }),
    Column::number("NOT COPIED", |row: &Row| row.missed.to_string()),
    Column::number("DELAYED", |row: &Row| row.delayed.to_string()),
    Column::number("RETRIES", |row: &Row| row.retries.to_string()),
    Column::number("DEAD LETTERS", |row: &Row| row.dead_letters.to_string()),
];

pub(super) async fn run(args: &ringmq_args::Mirror, global: &Global) -> Result<(), Failure> {
    if let Some(MirrorVerb::Check { from, before, wait, accept }) = &args.verb {
        return check::run(&options(args, from)?, *before, *wait, accept, global).await;
    }
    let mirror = options(args, args.from.as_deref().unwrap_or_default())?;
    let (mut interrupt, board) = (Interrupt::listen()?, Arc::new(Board::default()));
    let client = connect(global).await?;
    let token_file = args.metrics_token_file.as_deref();
    super::metrics_port::serve(args.http_listen, token_file, Arc::clone(&board) as _).await?;
    let ended = tokio::select! {
        ended = mirror.run(&client, &board) => ended,
        () = report(&board), if !global.quiet => Ok(()),
        () = interrupt.wait() => Ok(()),
    };
    ended.map_err(|error| {
        Failure::new(
            format!("{error:#}"),
            "start it again when the cause is removed: copying continues where it was",
        )
    })?;
    let rows = board.topics().into_iter().map(|progress: Progress| {
        let Progress {
            topic,
            copied,
            behind,
            missed,
            unknown_queues,
            delayed,
            retries,
            dead_letters,
            ..
        } = progress;
        Row { topic, copied, behind, missed, unknown_queues, delayed, retries, dead_letters }
    });
    output::list(global.output, "topics", &rows.collect::<Vec<_>>(), COLUMNS)
}

fn options(args: &ringmq_args::Mirror, from: &str) -> Result<Mirror, Failure> {
    let source = &args.source;
    let tls = source.source_tls_ca.as_deref().map(|ca| -> anyhow::Result<Connector> {
        let own = source.source_tls_cert.as_deref().zip(source.source_tls_key.as_deref());
        let identity =
            own.map(|(certificate, key)| files::Identity::read(certificate, key)).transpose()?;
        let connector = Connector::new(files::authorities(ca)?, identity)?;
        Ok(source.source_tls_name.as_deref().into_iter().try_fold(connector, Connector::named)?)
    });
    let tls = tls.transpose().map_err(|error| {
        Failure::usage(format!("{error:#}"), "check the options --source-tls-*")
    })?;
    let key = source.source_key_file.as_deref().map(password::access_key).transpose()?;
    Ok(Mirror {
        source: Source {
            name_servers: from.to_owned(),
            group: source.source_group.clone(),
            key,
            tls,
        },
        topics: source.topics.clone(),
        removed_brokers: source.removed_brokers.clone(),
        until_end: args.until_end,
        skip_invalid: args.skip_invalid,
        max_outage: args.max_outage.or(args.until_end.then_some(OUTAGE)),
        idle_group: args.idle_group,
    })
}

/// Prints the progress of the topics that have changed. It never returns.
async fn report(board: &Board) {
    let (mut said, mut next) = (Vec::new(), Instant::now() + Duration::from_secs(1));
    loop {
        tokio::time::sleep_until(next).await;
        next += REPORTS;
        let is_complete = board.offline().is_empty();
        let lines: Vec<String> =
            board.topics().iter().map(|progress| line(progress, is_complete)).collect();
        lines.iter().filter(|line| !said.contains(*line)).for_each(|line| eprintln!("{line}"));
        said = lines;
    }
}

fn line(progress: &Progress, is_complete: bool) -> String {
    let Progress { topic, copied, behind, lag, unknown_queues, .. } = progress;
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
