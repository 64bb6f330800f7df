//! `log copy`, `log inspect` and `log verify` with an object store: incremental backups, and restores
//! to a point in time.

mod cursor;
mod download_directory;
mod incomplete;
mod manifest;
mod metrics;
mod mounts;
mod moves;
mod prune;
mod restore;
mod retry;
mod s3;
mod shard;
mod store;
mod uploads;
mod writer;

use std::collections::HashSet;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use indicatif::{ProgressBar, ProgressStyle};
use ringmq_args::values::{QueuePositionArg, format_utc};
use ringmq_args::{GlobalOptions, LogBackupRestoreArgs, ObjectStoreAuthArgs};
use ringmq_broker::file_names::INCOMPLETE_RESTORE;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::output::{self, ListColumn, OutputFormat, bytes, epoch_ms};
use serde::Serialize;
use serde_json::json;

use super::directory::DirectoryIdentity;
use super::{copy, scan};
use crate::commands::metrics_port;
pub(super) use download_directory::DownloadDirectory;
use manifest::{BackupManifest, RestorePointName, none_if_missing_or_corrupt, sha256};
use metrics::BackupMetrics;
use prune::BackupPruner;
use retry::RetryLimits;
use store::BackupStore;
use writer::BackupWriter;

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

/// The argument, if it is a URL and not a directory.
pub(super) fn as_store_url(argument: &Path) -> Option<&str> {
    let text = argument.to_str()?;
    let (scheme, rest) = text.split_once(":/")?;
    // With one slash, it is a mistyped URL.
    let is_url = ["s3", "file"].contains(&scheme) || rest.starts_with('/') && !scheme.contains('/');
    is_url.then_some(text)
}

pub(super) fn back_up(
    url: &str,
    args: &LogBackupRestoreArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    if args.every.is_some_and(|every| every.is_zero()) {
        return Err(CommandError::usage("--every must be more than 0", "write --every 60s"));
    }
    let limits = match args.every {
        Some(every) => RetryLimits::for_rounds(args.access.retry_for, every),
        None => RetryLimits::for_command(args.access.retry_for),
    };
    let store = Arc::new(BackupStore::open(url, &args.access, limits)?);
    if let Some(directory) = &store.directory {
        copy::check_not_inside_source(&args.from, directory)?;
    }
    let _lock = lock_against_second_writer(&args.from, &store)?;
    let style = ProgressStyle::with_template("uploaded {binary_bytes}  {binary_bytes_per_sec}");
    let metrics = Arc::new(BackupMetrics {
        interval: args.every.unwrap_or_default(),
        newest_restore_point_ms: 0.into(),
        data_time_ms: 0.into(),
        uploaded_bytes: if global.quiet { ProgressBar::hidden() } else { ProgressBar::no_length() }
            .with_style(style.expect("a constant template that parses")),
        failures: 0.into(),
    });
    let mut writer = BackupWriter {
        dir: &args.from,
        store: &store,
        metrics: &metrics,
        pruner: BackupPruner::new(&store, &metrics, args),
        may_take_over_backup: args.take_over,
        newest_point: None,
    };
    let mut round = || {
        let started_at = Instant::now();
        let before = metrics.uploaded_bytes.position();
        let (name, manifest) = writer.run_round()?;
        let uploaded = metrics.uploaded_bytes.position() - before;
        metrics
            .uploaded_bytes
            .suspend(|| print_restore_point(&name, manifest, Some(uploaded), started_at, global))
    };
    let Some(every) = args.every else { return round() };
    store.runtime.block_on(async {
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
        let delay = match round() {
            Ok(()) => every,
            // The reader of stdout has closed it.
            Err(failure) if failure.exit == CommandExit::OutputClosed => every,
            Err(failure) if failure.exit == CommandExit::Usage => {
                return Err(failure);
            }
            Err(failure) => {
                metrics.failures.fetch_add(1, Relaxed);
                metrics.uploaded_bytes.suspend(|| failure.print(global.quiet));
                every.min(RETRY_BACKOFF_MAX)
            }
        };
        std::thread::sleep(delay.saturating_sub(started_at.elapsed()));
    }
}

/// Excludes a second writer on this host. The lock is an abstract socket, which needs no writable
/// directory.
fn lock_against_second_writer(
    dir: &Path,
    store: &BackupStore,
) -> Result<UnixListener, CommandError> {
    let dir: std::path::PathBuf = std::path::absolute(dir)?.components().collect();
    let job = format!("{} to {}", dir.display(), store.url);
    let name = SocketAddr::from_abstract_name(format!("ringmq-{}", sha256(job.as_bytes())))?;
    UnixListener::bind_addr(&name).map_err(|error| match error.kind() {
        std::io::ErrorKind::AddrInUse => {
            CommandError::new(format!("another process backs up {job}"), "stop it first")
        }
        _ => error.into(),
    })
}

/// Prints a restore point. Fails if its log has corrupt ranges.
fn print_restore_point(
    name: &RestorePointName,
    manifest: &BackupManifest,
    uploaded_bytes: Option<u64>,
    started_at: Instant,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let corrupt: u64 = manifest.shards.iter().map(|shard| shard.corrupt.len() as u64).sum();
    if global.output == OutputFormat::Json {
        let document = json!({
            "round": name.round,
            "time_ms": name.time_ms,
            "data_time_ms": name.data_time_ms,
            "log_bytes": manifest.bytes(),
            "uploaded_bytes": uploaded_bytes,
            "corrupt_ranges": corrupt,
            "elapsed_ms": output::milliseconds(started_at.elapsed()),
        });
        output::json("restore_point", &document)?;
    } else if !global.quiet {
        let done = uploaded_bytes.map_or("verified".into(), |it| format!("{} uploaded", bytes(it)));
        let time = format_utc(name.time_ms as i64);
        output::print(&format!(
            "restore point {time}: {} of log, {done}; data time {}\n",
            bytes(manifest.bytes()),
            format_data_time(name.data_time_ms)
        ))?;
    }
    warn_of_old_data(name);
    if corrupt == 0 {
        return Ok(());
    }
    let ranges = output::count(corrupt, "corrupt range");
    Err(CommandError::new(
        format!("the restore point is stored, but its log has {ranges}"),
        "`ringmq log verify DIR` says what the broker has lost",
    ))
}

/// Returns the newest point that is not after `at`, and those before it.
fn point_at_time_and_earlier(
    store: &BackupStore,
    at: Option<SystemTime>,
) -> Result<(RestorePointName, Vec<RestorePointName>), CommandError> {
    let mut points = RestorePointName::list(store, None)?;
    let Some(oldest) = points.first().map(|it| format_utc(it.time_ms as i64)) else {
        let message = format!("{} has no restore point", store.url);
        return Err(CommandError::not_found(message, "name the same URL as the backup did"));
    };
    if let Some(at_ms) = at.map(epoch_ms) {
        // After a wrong clock, the order of the times is not that of the rounds.
        let candidates = || points.iter().enumerate().filter(|(_, it)| it.time_ms <= at_ms);
        let (index, point) = candidates().max_by_key(|(_, it)| it.time_ms).ok_or_else(|| {
            let message = format!("the oldest restore point of {} is {oldest}", store.url);
            CommandError::not_found(message, "choose a later time for --at")
        })?;
        if let Some((_, later)) = candidates().next_back().filter(|(later, _)| *later > index) {
            eprintln!(
                "warning: a clock was wrong: the restore point {} was made after {}, which --at \
                 chooses",
                format_utc(later.time_ms as i64),
                format_utc(point.time_ms as i64)
            );
        }
        points.truncate(index + 1);
    }
    Ok((points.pop().expect("the chosen point is left"), points))
}

pub(super) fn restore(
    url: &str,
    args: &LogBackupRestoreArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let started_at = Instant::now();
    let limits = RetryLimits::for_restore(args.access.retry_for);
    let store = BackupStore::open(url, &args.access, limits)?;
    let (point, earlier) =
        point_at_time_and_earlier(&store, args.at.and_then(QueuePositionArg::time))?;
    warn_of_old_data(&point);
    let (restored, shards) =
        restore::restore_directory(&store, &point, args, global).map_err(|error| {
            if !global.quiet && args.to.join(INCOMPLETE_RESTORE).exists() {
                let to = args.to.display();
                eprintln!("{to} keeps what was downloaded, and the next restore to it continues");
            }
            restore::explain_read_error(&store, error, &earlier, global.quiet)
        })?;
    super::verify::print_report(
        "copy",
        false,
        restored.bytes(),
        &shards,
        started_at.elapsed(),
        global,
    )?;
    if let Some(DirectoryIdentity { cluster, broker, broker_id, .. }) = restored.identity
        && !global.quiet
    {
        eprintln!(
            "restored the point {}; its broker needs --data-dir {} --cluster {cluster} --broker \
             {broker} --broker-id {broker_id}",
            format_utc(point.time_ms as i64),
            args.to.display()
        );
    }
    scan::fail_if_corrupt(&shards)
}

/// Restores a point to a directory that a command reads by itself, and prints no report.
pub(super) fn download(
    url: &str,
    args: &LogBackupRestoreArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let limits = RetryLimits::for_restore(args.access.retry_for);
    let store = BackupStore::open(url, &args.access, limits)?;
    let (point, earlier) =
        point_at_time_and_earlier(&store, args.at.and_then(QueuePositionArg::time))?;
    warn_of_old_data(&point);
    if !global.quiet {
        // The newest point, or one at a relative time, is another one in a repetition.
        let at = format_utc(point.time_ms as i64);
        eprintln!("downloading {}; --at {at} chooses the same restore point again", store.url);
    }
    restore::restore_directory(&store, &point, args, global)
        .map(drop)
        .map_err(|error| restore::explain_read_error(&store, error, &earlier, global.quiet))
}

pub(super) fn verify(
    url: &str,
    access: &ObjectStoreAuthArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let started_at = Instant::now();
    let store = BackupStore::open(url, access, RetryLimits::for_command(access.retry_for))?;
    let (point, earlier) = point_at_time_and_earlier(&store, None)?;
    let manifest = restore::verify(&store, &point, &mut HashSet::new(), global.quiet)
        .map_err(|error| restore::explain_read_error(&store, error, &earlier, global.quiet))?;
    print_restore_point(&point, &manifest, None, started_at, global)
}

pub(super) fn inspect(
    url: &str,
    access: &ObjectStoreAuthArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let store = BackupStore::open(url, access, RetryLimits::for_command(access.retry_for))?;
    let (point, earlier) = point_at_time_and_earlier(&store, None)?;
    let row = |it: &RestorePointName| RestorePointRow {
        round: it.round,
        time_ms: it.time_ms,
        data_time_ms: it.data_time_ms,
    };
    let rows: Vec<RestorePointRow> = earlier.iter().chain([&point]).map(row).collect();
    let mut newest = json!(null);
    let mut summary = "its manifest is missing or corrupt".to_owned();
    if let Some((head, manifest)) = none_if_missing_or_corrupt(point.read_with_manifest(&store))? {
        // Epoch and position show which replica is ahead.
        let units = || manifest.shards.iter().filter_map(|shard| shard.last_unit());
        let epoch = units().map(|unit| unit.epoch).max().unwrap_or(0);
        let position = units().map(|unit| unit.next).fold(0, u64::saturating_add);
        let DirectoryIdentity { broker, broker_id, .. } = &head.identity;
        summary = format!(
            "{broker} (id {broker_id}) on {}, epoch {epoch}, position {position}, {} of log",
            head.host,
            bytes(manifest.bytes())
        );
        newest = json!({
            "identity": head.identity,
            "host": head.host,
            "epoch": epoch,
            "position": position,
            "log_bytes": manifest.bytes(),
            "data_time_ms": point.data_time_ms,
        });
    }
    if global.output == OutputFormat::Json {
        return output::json("backup", &json!({ "restore_points": rows, "newest": newest }));
    }
    output::list(global.output, "restore_points", &rows, COLUMNS)?;
    output::print(&format!("\nnewest: {summary}\n"))
}
