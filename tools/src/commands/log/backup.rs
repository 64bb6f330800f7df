//! `log copy`, `log inspect` and `log verify` with an object store: incremental backups, and restores
//! to a point in time.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use ringmq_args::values::{QueuePositionArg, format_utc};
use ringmq_args::{GlobalOptions, LogBackupRestoreArgs, ObjectStoreAuthArgs};
use ringmq_broker::file_names::INCOMPLETE_RESTORE;
use ringmq_offline::backup::{
    BackupOptions, BackupReader, BackupWriter, RestoreOptions, RestorePointName,
    RestorePointOrigin, RestorePointSummary, StoreAccess, StoreUrl,
};
use ringmq_offline::directory::DirectoryIdentity;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::output::{self, ListColumn, OutputFormat, bytes};
use serde::Serialize;
use serde_json::json;

use super::verify::{fail_if_corrupt, print_report};
use super::{failure, reporter};
use crate::commands::metrics_port;

/// Maximum backoff after a failed backup round.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Data that is older than its restore point by more than this gets a warning.
const DATA_LAG_MAX: Duration = Duration::from_secs(10);

#[derive(Serialize)]
struct RestorePointRow {
    round: u64,
    time_ms: u64,
    data_time_ms: Option<u64>,
}

const COLUMNS: &[ListColumn<RestorePointRow>] = &[
    ListColumn::number("ROUND", |row: &RestorePointRow| row.round.to_string()),
    ListColumn::text("TIME", |row: &RestorePointRow| format_utc(row.time_ms as i64)),
    ListColumn::text("DATA TIME", |row: &RestorePointRow| format_data_time(row.data_time_ms)),
];

fn format_data_time(time_ms: Option<u64>) -> String {
    time_ms.map_or("unknown".to_owned(), |ms| format_utc(ms as i64))
}

fn warn_of_old_data(point: &RestorePointName) {
    let Some(data_time_ms) = point.data_time_ms else { return };
    let lag = Duration::from_millis(point.time_ms.saturating_sub(data_time_ms));
    if lag > DATA_LAG_MAX {
        eprintln!(
            "warning: the restore point may lack what was acknowledged in the {} before it, after \
             {}: its broker was stopped, cut off or lagging",
            output::age(lag),
            format_utc(data_time_ms as i64)
        );
    }
}

fn store_access(args: &ObjectStoreAuthArgs) -> StoreAccess {
    StoreAccess { instance_credentials: args.instance_credentials, retry_for: args.retry_for }
}

pub(super) fn back_up(
    url: &StoreUrl,
    args: &LogBackupRestoreArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    if args.every.is_some_and(|every| every.is_zero()) {
        return Err(CommandError::usage("--every must be more than 0", "write --every 60s"));
    }
    let style = ProgressStyle::with_template("uploaded {binary_bytes}  {binary_bytes_per_sec}");
    let bar = if global.quiet { ProgressBar::hidden() } else { ProgressBar::no_length() }
        .with_style(style.expect("a constant template that parses"));
    let options = BackupOptions { every: args.every, keep: args.keep, take_over: args.take_over };
    let access = store_access(&args.access);
    let mut writer =
        BackupWriter::open(&args.from, url, access, options, bar.clone(), reporter(global))
            .map_err(failure)?;
    let round = |writer: &mut BackupWriter<'_>| {
        let (started_at, before) = (Instant::now(), bar.position());
        let point = writer.run_round().map_err(failure)?;
        let uploaded = bar.position() - before;
        bar.suspend(|| print_restore_point(&point, Some(uploaded), started_at, global))
    };
    let Some(every) = args.every else { return round(&mut writer) };
    let metrics = writer.metrics();
    writer.runtime().block_on(async {
        let mut interrupt = InterruptListener::listen()?;
        // A round can be aborted at any point. PID 1 of a container ignores signals unless it has a
        // handler.
        tokio::spawn(async move {
            interrupt.wait().await;
            std::process::exit(0);
        });
        let token_file = args.metrics_token_file.as_deref();
        metrics_port::serve(args.http_listen, token_file, Arc::clone(&metrics) as _).await
    })?;
    loop {
        let started_at = Instant::now();
        let delay = match round(&mut writer) {
            Ok(()) => every,
            // The reader of stdout has closed it.
            Err(failure) if failure.exit == CommandExit::OutputClosed => every,
            Err(failure) if failure.exit == CommandExit::Usage => {
                return Err(failure);
            }
            Err(failure) => {
                metrics.count_failure();
                bar.suspend(|| failure.print(global.quiet));
                every.min(RETRY_BACKOFF_MAX)
            }
        };
        std::thread::sleep(delay.saturating_sub(started_at.elapsed()));
    }
}

/// Prints a restore point. Fails if its log has corrupt ranges.
fn print_restore_point(
    RestorePointSummary { name, log_bytes, corrupt_ranges }: &RestorePointSummary,
    uploaded_bytes: Option<u64>,
    started_at: Instant,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    if global.output == OutputFormat::Json {
        let document = json!({
            "round": name.round,
            "time_ms": name.time_ms,
            "data_time_ms": name.data_time_ms,
            "log_bytes": log_bytes,
            "uploaded_bytes": uploaded_bytes,
            "corrupt_ranges": corrupt_ranges,
            "elapsed_ms": output::milliseconds(started_at.elapsed()),
        });
        output::json("restore_point", &document)?;
    } else if !global.quiet {
        let done = uploaded_bytes.map_or("verified".into(), |it| format!("{} uploaded", bytes(it)));
        let time = format_utc(name.time_ms as i64);
        output::print(&format!(
            "restore point {time}: {} of log, {done}; data time {}\n",
            bytes(*log_bytes),
            format_data_time(name.data_time_ms)
        ))?;
    }
    warn_of_old_data(name);
    if *corrupt_ranges == 0 {
        return Ok(());
    }
    let ranges = output::count(*corrupt_ranges, "corrupt range");
    Err(CommandError::new(
        format!("the restore point is stored, but its log has {ranges}"),
        "`ringmq log verify DIR` says what the broker has lost",
    ))
}

/// Chooses the point that `--at` restores.
fn choose_point(
    url: &StoreUrl,
    access: &ObjectStoreAuthArgs,
    at: Option<QueuePositionArg>,
    global: &GlobalOptions,
) -> Result<BackupReader, CommandError> {
    let at = at.and_then(QueuePositionArg::time);
    let backup = BackupReader::for_restore(url, store_access(access), at, reporter(global))
        .map_err(failure)?;
    warn_of_old_data(&backup.point);
    Ok(backup)
}

pub(super) fn restore(
    url: &StoreUrl,
    args: &LogBackupRestoreArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let started_at = Instant::now();
    let backup = choose_point(url, &args.access, args.at, global)?;
    let other_backups = Some(args.with_backup.iter().map(|url| StoreUrl::new(url)).collect());
    let options = RestoreOptions { broker_id: args.broker_id, other_backups };
    let (restored, shards) = backup.restore(&args.to, &options).map_err(|error| {
        if !global.quiet && args.to.join(INCOMPLETE_RESTORE).exists() {
            let to = args.to.display();
            eprintln!("{to} keeps what was downloaded, and the next restore to it continues");
        }
        failure(backup.explain(error))
    })?;
    print_report("copy", false, restored.bytes(), &shards, started_at, global)?;
    if let Some(DirectoryIdentity { cluster, broker, broker_id, .. }) = restored.identity
        && !global.quiet
    {
        eprintln!(
            "restored the point {}; its broker needs --data-dir {} --cluster {cluster} --broker \
             {broker} --broker-id {broker_id}",
            format_utc(backup.point.time_ms as i64),
            args.to.display()
        );
    }
    fail_if_corrupt(&shards)
}

/// Restores a point to a directory that a command reads by itself, and prints no report.
pub(super) fn download(
    url: &StoreUrl,
    access: &ObjectStoreAuthArgs,
    at: Option<QueuePositionArg>,
    to: &Path,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let backup = choose_point(url, access, at, global)?;
    if !global.quiet {
        // The newest point, or one at a relative time, is another one in a repetition.
        let at = format_utc(backup.point.time_ms as i64);
        eprintln!("downloading {}; --at {at} chooses the same restore point again", backup.url());
    }
    let restored = backup.restore(to, &RestoreOptions::default());
    restored.map(drop).map_err(|error| failure(backup.explain(error)))
}

pub(super) fn verify(
    url: &StoreUrl,
    access: &ObjectStoreAuthArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let started_at = Instant::now();
    let backup = BackupReader::newest(url, store_access(access), reporter(global));
    let point = backup.and_then(|backup| backup.verify()).map_err(failure)?;
    print_restore_point(&point, None, started_at, global)
}

pub(super) fn inspect(
    url: &StoreUrl,
    access: &ObjectStoreAuthArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let backup =
        BackupReader::newest(url, store_access(access), reporter(global)).map_err(failure)?;
    let row = |it: &RestorePointName| RestorePointRow {
        round: it.round,
        time_ms: it.time_ms,
        data_time_ms: it.data_time_ms,
    };
    let rows: Vec<RestorePointRow> =
        backup.earlier.iter().chain([&backup.point]).map(row).collect();
    let newest = backup.origin().map_err(failure)?;
    if global.output == OutputFormat::Json {
        return output::json("backup", &json!({ "restore_points": rows, "newest": newest }));
    }
    let summary = match newest {
        Some(RestorePointOrigin { identity, host, epoch, position, log_bytes, .. }) => format!(
            "{} (id {}) on {host}, epoch {epoch}, position {position}, {} of log",
            identity.broker,
            identity.broker_id,
            bytes(log_bytes)
        ),
        None => "its manifest is missing or corrupt".to_owned(),
    };
    output::list(global.output, "restore_points", &rows, COLUMNS)?;
    output::print(&format!("\nnewest: {summary}\n"))
}
