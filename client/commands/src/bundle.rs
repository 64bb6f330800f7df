//! `bundle`: one file for a report of a fault.
//!
//! Invariants:
//! - it has no messages and no secrets. Brokers hide secrets before they send their settings;
//! - what a server does not answer is in the file as an error, and hides nothing else.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use flate2::Compression;
use flate2::write::GzEncoder;
use ringmq_args::values::utc;
use ringmq_args::{Bundle, Global};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::{self, Column, SCHEMA, bytes, epoch_ms};
use serde_json::json;

use super::doctor::{self, Known};
use super::host_check::HostCheck;
use super::{cluster, reach, servers_of};

/// Most bytes from the end of each log file.
const LOG_BYTES_MAX: u64 = 4 << 20;

/// The archive, and what it has.
struct Archive {
    tar: tar::Builder<GzEncoder<File>>,
    folder: String,
    parts: Vec<Part>,
    modified_s: u64,
}

#[derive(serde::Serialize)]
struct Part {
    name: String,
    bytes: u64,
    about: &'static str,
}

const PARTS: &[Column<Part>] = &[
    Column::text("FILE", |part: &Part| part.name.clone()),
    Column::number("SIZE", |part: &Part| bytes(part.bytes)),
    Column::text("CONTENTS", |part: &Part| part.about.to_owned()),
];

impl Archive {
    fn add(&mut self, name: &str, text: &str, about: &'static str) -> Result<(), Failure> {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(self.modified_s);
        self.tar.append_data(&mut header, format!("{}/{name}", self.folder), text.as_bytes())?;
        self.parts.push(Part { name: name.to_owned(), bytes: text.len() as u64, about });
        Ok(())
    }
}

pub(super) async fn run(
    args: &Bundle,
    check_host: HostCheck,
    global: &Global,
) -> Result<(), Failure> {
    let now = SystemTime::now();
    let stamp = utc(epoch_ms(now) as i64).replace([':', '-'], "");
    let folder = format!("ringmq-bundle-{}", stamp.split('.').next().unwrap_or_default());
    let path = args.file.clone().unwrap_or_else(|| format!("{folder}.tar.gz").into());
    let file = File::create_new(&path).map_err(|error| {
        let text = format!("cannot create {}: {error}", path.display());
        Failure::new(text, "name another file with --file")
    })?;
    let tar = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let modified_s = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let mut archive = Archive { tar, folder, parts: Vec::new(), modified_s };
    let filled = fill(&mut archive, args, check_host, global).await;
    let done = filled.and_then(|()| {
        let Archive { tar, parts, .. } = archive;
        tar.into_inner()?.finish()?.flush()?;
        Ok(parts)
    });
    let parts = done.inspect_err(|_| {
        // Half a file is of no use. It may be gone already.
        let _ = std::fs::remove_file(&path);
    })?;
    output::list(global.output, "files", &parts, PARTS)?;
    if !global.quiet {
        eprintln!(
            "wrote {}. It has names of topics, groups and hosts, but no messages and no secrets",
            path.display()
        );
    }
    Ok(())
}

async fn fill(
    archive: &mut Archive,
    args: &Bundle,
    check_host: HostCheck,
    global: &Global,
) -> Result<(), Failure> {
    archive.add(
        "host.json",
        &host(args, check_host)?,
        "this host: system, memory, settings that matter",
    )?;
    for log in &args.log {
        let name = log.file_name().unwrap_or_default().to_string_lossy();
        archive.add(&format!("logs/{name}"), &end_of(log)?, "the end of a log file")?;
    }
    let servers = servers_of(global)?;
    // A cluster that is gone is a reason for a report, too.
    let admin = match reach(&servers, global, false).await {
        Ok(client) => client.admin(),
        Err(failure) => {
            return archive.add("cluster.txt", &failure.message, "why the cluster is unreachable");
        }
    };
    match cluster::states(&admin).await {
        Ok(cluster::States { rows, .. }) => {
            let text = format!("{:#}\n", json!({ "schema": SCHEMA, "brokers": rows }));
            archive.add("status.json", &text, "the state of every broker")?;
        }
        Err(failure) => archive.add("status.txt", &failure.message, "why there is no state")?,
    }
    if let Ok(findings) = doctor::findings(&admin, &servers, check_host, global).await {
        archive.add("doctor.json", &findings, "what `ringmq doctor` finds")?;
    }
    for broker in doctor::reports(&admin).await.unwrap_or_default() {
        report(archive, &broker)?;
    }
    Ok(())
}

fn report(archive: &mut Archive, broker: &Known) -> Result<(), Failure> {
    let folder = format!("brokers/{}-{}", broker.status.broker, broker.status.broker_id);
    let report = match &broker.report {
        Ok(report) => report,
        Err(why) => {
            return archive.add(&format!("{folder}/error.txt"), why, "why it did not respond");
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
    archive.add(&format!("{folder}/settings.toml"), &settings, "version and settings")?;
    archive.add(&format!("{folder}/metrics.txt"), &report.metrics, "all metrics")
}

/// The last lines of a file.
fn end_of(path: &Path) -> Result<String, Failure> {
    let read = || {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_BYTES_MAX)))?;
        let mut end = Vec::new();
        file.take(LOG_BYTES_MAX).read_to_end(&mut end)?;
        let text = String::from_utf8_lossy(&end).into_owned();
        // The first line is half, unless it is the first of the file.
        let begins =
            if length > LOG_BYTES_MAX { text.find('\n').map_or(0, |at| at + 1) } else { 0 };
        Ok(text[begins..].to_owned())
    };
    read().map_err(|error: std::io::Error| {
        Failure::new(format!("{}: {error}", path.display()), "name a log file that you may read")
    })
}

/// What is known of the host without any server.
fn host(args: &Bundle, check_host: HostCheck) -> Result<String, Failure> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let lines = |path, most| read(path).lines().take(most).map(str::to_owned).collect::<Vec<_>>();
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
