//! `log copy`, `log inspect` and `log verify` with an object store: incremental backups, and restores
//! to a point in time.

mod cursor;
mod manifest;
mod metrics;
mod restore;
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
use ringmq_args::values::{Place, utc};
use ringmq_args::{Copy, Global, StoreAccess};
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::interrupt::Interrupt;
use ringmq_terminal::output::{self, Column, Form, bytes, epoch_ms};
use serde::Serialize;
use serde_json::json;

use super::directory::{Directory, Identity};
use super::{copy, scan};
use crate::commands::metrics_port;
use manifest::{Manifest, PointName, if_intact, sha256};
use metrics::Metrics;
use store::Store;
use writer::Writer;

/// A failed round is repeated after this time at the latest.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Serialize)]
struct PointRow {
    round: u64,
    time_ms: u64,
}

const COLUMNS: &[Column<PointRow>] = &[
    Column::number("ROUND", |row: &PointRow| row.round.to_string()),
    Column::text("TIME", |row: &PointRow| utc(row.time_ms as i64)),
];

/// The argument, if it is a URL and not a directory.
pub(super) fn url(argument: &Path) -> Option<&str> {
    let text = argument.to_str()?;
    let (scheme, rest) = text.split_once(":/")?;
    // With one slash, it is a mistyped URL.
    let is_url = ["s3", "file"].contains(&scheme) || rest.starts_with('/') && !scheme.contains('/');
    is_url.then_some(text)
}

pub(super) fn back_up(url: &str, args: &Copy, global: &Global) -> Result<(), Failure> {
    if args.every.is_some_and(|every| every.is_zero()) {
        return Err(Failure::usage("--every must be more than 0", "write --every 60s"));
    }
    let store = Store::open(url, &args.access)?;
    if let Some(folder) = url.strip_prefix("file://") {
        copy::check_outside(&args.from, Path::new(folder))?;
    }
    let _lock = lock(&args.from, &store)?;
    let style = ProgressStyle::with_template("uploaded {binary_bytes}  {binary_bytes_per_sec}");
    let metrics = Arc::new(Metrics {
        interval: args.every.unwrap_or_default(),
        newest_ms: 0.into(),
        uploaded: if global.quiet { ProgressBar::hidden() } else { ProgressBar::no_length() }
            .with_style(style.expect("a constant template that parses")),
        failures: 0.into(),
    });
    let mut writer = Writer {
        dir: &args.from,
        store: &store,
        metrics: &metrics,
        keep: args.keep.unwrap_or(Duration::MAX),
        takes_over: args.take_over,
        newest: None,
    };
    let mut round = || {
        let begun = Instant::now();
        let before = metrics.uploaded.position();
        let (name, manifest) = writer.round()?;
        let uploaded = metrics.uploaded.position() - before;
        metrics.uploaded.suspend(|| report(&name, manifest, Some(uploaded), begun, global))
    };
    let Some(every) = args.every else { return round() };
    store.runtime.block_on(async {
        let mut interrupt = Interrupt::listen()?;
        // A round may end anywhere. The first process of a container ends only by a handler.
        tokio::spawn(async move {
            interrupt.wait().await;
            std::process::exit(0);
        });
        let token_file = args.metrics_token_file.as_deref();
        metrics_port::serve(args.http_listen, token_file, Arc::clone(&metrics) as _).await
    })?;
    loop {
        let begun = Instant::now();
        let pause = match round() {
            Ok(()) => every,
            // Nobody reads the output any more.
            Err(failure) if failure.exit == Exit::Done => every,
            Err(failure) if failure.exit == Exit::Usage => {
                return Err(failure);
            }
            Err(failure) => {
                metrics.failures.fetch_add(1, Relaxed);
                metrics.uploaded.suspend(|| failure.show(global.quiet));
                every.min(RETRY_PAUSE_MAX)
            }
        };
        std::thread::sleep(pause.saturating_sub(begun.elapsed()));
    }
}

/// Keeps out a second writer on this host. The name of a socket needs no writable directory.
fn lock(dir: &Path, store: &Store) -> Result<UnixListener, Failure> {
    let dir: std::path::PathBuf = std::path::absolute(dir)?.components().collect();
    let job = format!("{} to {}", dir.display(), store.url);
    let name = SocketAddr::from_abstract_name(format!("ringmq-{}", sha256(job.as_bytes())))?;
    UnixListener::bind_addr(&name).map_err(|error| match error.kind() {
        std::io::ErrorKind::AddrInUse => {
            Failure::new(format!("another process backs up {job}"), "stop it first")
        }
        _ => error.into(),
    })
}

/// Prints a restore point. Fails if its log has corrupt ranges.
fn report(
    name: &PointName,
    manifest: &Manifest,
    uploaded_bytes: Option<u64>,
    begun: Instant,
    global: &Global,
) -> Result<(), Failure> {
    let corrupt: u64 = manifest.shards.iter().map(|shard| shard.corrupt.len() as u64).sum();
    if global.output == Form::Json {
        let document = json!({
            "round": name.round,
            "time_ms": name.time_ms,
            "log_bytes": manifest.bytes(),
            "uploaded_bytes": uploaded_bytes,
            "corrupt_ranges": corrupt,
            "elapsed_ms": output::milliseconds(begun.elapsed()),
        });
        output::json("restore_point", &document)?;
    } else if !global.quiet {
        let done = uploaded_bytes.map_or("verified".into(), |it| format!("{} uploaded", bytes(it)));
        let time = utc(name.time_ms as i64);
        output::print(&format!(
            "restore point {time}: {} of log, {done}\n",
            bytes(manifest.bytes())
        ))?;
    }
    if corrupt == 0 {
        return Ok(());
    }
    let ranges = output::count(corrupt, "corrupt range");
    Err(Failure::new(
        format!("the restore point is stored, but its log has {ranges}"),
        "`ringmq log verify DIR` says what the broker has lost",
    ))
}

/// Returns the newest point that is not after `at`, and those before it.
fn select(store: &Store, at: Option<SystemTime>) -> Result<(PointName, Vec<PointName>), Failure> {
    let mut points = PointName::list(store, None)?;
    let Some(oldest) = points.first().map(|it| utc(it.time_ms as i64)) else {
        let message = format!("{} has no restore point", store.url);
        return Err(Failure::not_found(message, "name the same URL as the backup did"));
    };
    points.retain(|it| at.is_none_or(|at| it.time_ms <= epoch_ms(at)));
    let point = points.pop().ok_or_else(|| {
        let message = format!("the oldest restore point of {} is {oldest}", store.url);
        Failure::not_found(message, "choose a later time for --at")
    })?;
    Ok((point, points))
}

pub(super) fn restore(url: &str, args: &Copy, global: &Global) -> Result<(), Failure> {
    let begun = Instant::now();
    let store = Store::open(url, &args.access)?;
    let (point, earlier) = select(&store, args.at.and_then(Place::time))?;
    let is_new = copy::prepare(&args.from, &args.to)?;
    restore::write(&store, &point, &args.to, args.broker_id, global.quiet).map_err(|error| {
        copy::discard(&args.to, is_new);
        restore::explain(&store, error, &earlier, global.quiet)
    })?;
    let restored = Directory::find(&args.to)?;
    let shards = restore::check(&restored, global)?;
    super::verify::report("copy", false, restored.bytes(), &shards, begun.elapsed(), global)?;
    if let Some(Identity { cluster, broker, broker_id, .. }) = restored.identity
        && !global.quiet
    {
        eprintln!(
            "restored the point {}; its broker needs --data-dir {} --cluster {cluster} --broker \
             {broker} --broker-id {broker_id}",
            utc(point.time_ms as i64),
            args.to.display()
        );
    }
    scan::verdict(&shards)
}

pub(super) fn verify(url: &str, access: &StoreAccess, global: &Global) -> Result<(), Failure> {
    let begun = Instant::now();
    let store = Store::open(url, access)?;
    let (point, earlier) = select(&store, None)?;
    let manifest = restore::verify(&store, &point, &mut HashSet::new(), global.quiet)
        .map_err(|error| restore::explain(&store, error, &earlier, global.quiet))?;
    report(&point, &manifest, None, begun, global)
}

pub(super) fn inspect(url: &str, access: &StoreAccess, global: &Global) -> Result<(), Failure> {
    let store = Store::open(url, access)?;
    let (point, earlier) = select(&store, None)?;
    let row = |it: &PointName| PointRow { round: it.round, time_ms: it.time_ms };
    let rows: Vec<PointRow> = earlier.iter().chain([&point]).map(row).collect();
    let mut newest = json!(null);
    let mut summary = "its manifest is missing or corrupt".to_owned();
    if let Some((head, manifest)) = if_intact(point.read_with_manifest(&store))? {
        // The two numbers tell which replica is ahead.
        let units = || manifest.shards.iter().filter_map(|shard| shard.last_unit());
        let epoch = units().map(|unit| unit.epoch).max().unwrap_or(0);
        let position = units().map(|unit| unit.next).fold(0, u64::saturating_add);
        let Identity { broker, broker_id, .. } = &head.identity;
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
        });
    }
    if global.output == Form::Json {
        return output::json("backup", &json!({ "restore_points": rows, "newest": newest }));
    }
    output::list(global.output, "restore_points", &rows, COLUMNS)?;
    output::print(&format!("\nnewest: {summary}\n"))
}
