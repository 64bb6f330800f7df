//! `bundle`: collects diagnostics into one archive for a bug report.
//!
//! Invariants:
//! - it has no messages and no secrets. Brokers hide secrets before they send their settings;
//! - if a server does not respond, the archive has the error in its place, and everything else.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::time::SystemTime;

use flate2::Compression;
use flate2::write::GzEncoder;
use ringmq_args::values::format_utc;
use ringmq_args::{GlobalOptions, SupportBundleArgs};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, ListColumn, SCHEMA, bytes, epoch_ms};
use serde_json::json;

use super::doctor::{self, ReportedBroker};
use super::host_check::HostCheck;
use super::{cluster, connect_name_servers, resolve_name_servers};

/// Maximum number of bytes taken from the end of each log file.
const LOG_BYTES_MAX: u64 = 4 << 20;

/// The archive being written, and the list of its files.
struct BundleArchive {
    tar: tar::Builder<GzEncoder<File>>,
    root_dir: String,
    files: Vec<BundleFileRow>,
    modified_s: u64,
}

#[derive(serde::Serialize)]
struct BundleFileRow {
    name: String,
    bytes: u64,
    about: &'static str,
}

const FILE_COLUMNS: &[ListColumn<BundleFileRow>] = &[
    ListColumn::text("FILE", |part: &BundleFileRow| part.name.clone()),
    ListColumn::number("SIZE", |part: &BundleFileRow| bytes(part.bytes)),
    ListColumn::text("CONTENTS", |part: &BundleFileRow| part.about.to_owned()),
];

impl BundleArchive {
    fn add_file(
        &mut self,
        name: &str,
        text: &str,
        about: &'static str,
    ) -> Result<(), CommandError> {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(self.modified_s);
        self.tar.append_data(&mut header, format!("{}/{name}", self.root_dir), text.as_bytes())?;
        self.files.push(BundleFileRow { name: name.to_owned(), bytes: text.len() as u64, about });
        Ok(())
    }
}

pub(super) async fn run(
    args: &SupportBundleArgs,
    check_host: HostCheck,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let now = SystemTime::now();
    let stamp = format_utc(epoch_ms(now) as i64).replace([':', '-'], "");
    let directory = format!("ringmq-bundle-{}", stamp.split('.').next().unwrap_or_default());
    let path = args.file.clone().unwrap_or_else(|| format!("{directory}.tar.gz").into());
    let file = File::create_new(&path).map_err(|error| {
        let text = format!("cannot create {}: {error}", path.display());
        CommandError::new(text, "name another file with --file")
    })?;
    let tar = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let modified_s = epoch_ms(now) / 1000;
    let mut archive = BundleArchive { tar, root_dir: directory, files: Vec::new(), modified_s };
    let filled = collect_diagnostics(&mut archive, args, check_host, global).await;
    let done = filled.and_then(|()| {
        let BundleArchive { tar, files: parts, .. } = archive;
        tar.into_inner()?.finish()?.flush()?;
        Ok(parts)
    });
    let parts = done.inspect_err(|_| {
        // An incomplete archive is useless. It may already be gone.
        let _ = std::fs::remove_file(&path);
    })?;
    output::list(global.output, "files", &parts, FILE_COLUMNS)?;
    global.print_status(format_args!(
        "wrote {}. It has names of topics, groups and hosts, but no messages and no secrets",
        path.display()
    ));
    Ok(())
}

async fn collect_diagnostics(
    archive: &mut BundleArchive,
    args: &SupportBundleArgs,
    check_host: HostCheck,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    archive.add_file(
        "host.json",
        &host_json(args, check_host)?,
        "this host: system, memory, settings that matter",
    )?;
    for log in &args.log {
        let name = log.file_name().unwrap_or_default().to_string_lossy();
        archive.add_file(&format!("logs/{name}"), &read_tail(log)?, "the end of a log file")?;
    }
    let servers = resolve_name_servers(global)?;
    // The bundle is also useful if the cluster is unreachable.
    let admin = match connect_name_servers(&servers, global, false).await {
        Ok(client) => client.admin(),
        Err(failure) => {
            return archive.add_file(
                "cluster.txt",
                &failure.message,
                "why the cluster is unreachable",
            );
        }
    };
    match cluster::broker_states(&admin).await {
        Ok(cluster::BrokerStates { rows, .. }) => {
            let text = format!("{:#}\n", json!({ "schema": SCHEMA, "brokers": rows }));
            archive.add_file("status.json", &text, "the state of every broker")?;
        }
        Err(failure) => {
            archive.add_file("status.txt", &failure.message, "why there is no state")?
        }
    }
    if let Ok(findings) = doctor::findings_json(&admin, &servers, check_host, global).await {
        archive.add_file("doctor.json", &findings, "what `ringmq doctor` finds")?;
    }
    for broker in doctor::fetch_reports(&admin).await.unwrap_or_default() {
        add_broker_report(archive, &broker)?;
    }
    Ok(())
}

fn add_broker_report(
    archive: &mut BundleArchive,
    broker: &ReportedBroker,
) -> Result<(), CommandError> {
    let directory = format!("brokers/{}-{}", broker.status.broker, broker.status.broker_id);
    let report = match &broker.report {
        Ok(report) => report,
        Err(reason) => {
            return archive.add_file(
                &format!("{directory}/error.txt"),
                reason,
                "why it did not respond",
            );
        }
    };
    let settings = report
        .settings
        .iter()
        .map(|setting| format!("{} = {:?} # {}\n", setting.key, setting.value, setting.source));
    let settings = format!(
        "# version {}, runtime {}, clock {} ms ahead\n{}",
        report.version,
        report.runtime,
        report.clock_ahead_ms,
        settings.collect::<String>()
    );
    archive.add_file(&format!("{directory}/settings.toml"), &settings, "version and settings")?;
    archive.add_file(&format!("{directory}/metrics.txt"), &report.metrics, "all metrics")
}

/// The last lines of a file.
fn read_tail(path: &Path) -> Result<String, CommandError> {
    let read = || {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_BYTES_MAX)))?;
        let mut end = Vec::new();
        file.take(LOG_BYTES_MAX).read_to_end(&mut end)?;
        let text = String::from_utf8_lossy(&end).into_owned();
        // The first line is partial, unless the whole file was read.
        let start = if length > LOG_BYTES_MAX { text.find('\n').map_or(0, |at| at + 1) } else { 0 };
        Ok(text[start..].to_owned())
    };
    read().map_err(|error: std::io::Error| {
        CommandError::new(
            format!("{}: {error}", path.display()),
            "name a log file that you may read",
        )
    })
}

/// Describes this host as JSON, without contacting a server.
fn host_json(args: &SupportBundleArgs, check_host: HostCheck) -> Result<String, CommandError> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let lines = |path, max| read(path).lines().take(max).map(str::to_owned).collect::<Vec<_>>();
    let tuning = check_host(args.dir.as_deref().unwrap_or(Path::new(".")))?;
    let host = json!({
        "schema": SCHEMA,
        "ringmq": env!("CARGO_PKG_VERSION"),
        "system": std::env::consts::OS,
        "architecture": std::env::consts::ARCH,
        "kernel": read("/proc/version").trim(),
        "cpus": std::thread::available_parallelism().map_or(0, usize::from),
        "memory": lines("/proc/meminfo", 5),
        "load": read("/proc/loadavg").trim(),
        "pressure": { "cpu": lines("/proc/pressure/cpu", 2), "io": lines("/proc/pressure/io", 2) },
        "tuning": tuning,
    });
    Ok(format!("{host:#}\n"))
}
