//! The program of a name server: settings, logging and signals. `ringmq-namesrv` and `ringmq namesrv` run it.

use crate::settings::Settings;
use crate::{NameServer, NameServerHandle, NamesrvConfig};
use anyhow::Context;
use clap::{Arg, ArgAction, ArgMatches, Command};
use ringmq_service::Supervisor;
use ringmq_service::settings::{arguments, read};
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Runs a name server until it is told to stop. `arguments` begin with the name of the program.
pub fn main(arguments: Vec<OsString>) -> ExitCode {
    let matches = command().get_matches_from(arguments);
    match run(&matches) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ringmq-namesrv: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Its command line.
pub fn command() -> Command {
    let command = Command::new("ringmq-namesrv")
        .about("RingMQ name server: tells clients and brokers which broker has a topic")
        .version(env!("CARGO_PKG_VERSION"))
        .after_help(
            "Every setting is also read from the environment (RINGMQ_NAMESRV_LISTEN, ...) and from \
             the file given with --config; flags override the environment, and the environment \
             overrides the file. RINGMQ_LOG sets the log level (default: info).",
        )
        .arg(Arg::new("config").long("config").value_name("FILE").help("TOML file with settings"))
        .arg(
            Arg::new("print-config")
                .long("print-config")
                .action(ArgAction::SetTrue)
                .help("Print every setting with its value and its source, then exit"),
        )
        .arg(
            Arg::new("check-config")
                .long("check-config")
                .action(ArgAction::SetTrue)
                .help("Validate the settings and the certificate and key files, then exit"),
        );
    command.args(arguments::<NamesrvConfig>())
}

fn settings(matches: &ArgMatches) -> anyhow::Result<Settings> {
    let mut settings = Settings::default();
    if let Some(path) = matches.get_one::<String>("config") {
        let text = read(path.as_ref()).with_context(|| format!("reading {path}"))?;
        settings.file(path, &text)?;
    }
    settings.environment(std::env::vars())?;
    settings.flags(matches)?;
    Ok(settings)
}

fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let settings = settings(matches)?;
    if matches.get_flag("print-config") {
        print!("{}", settings.print());
        return Ok(());
    }
    if matches.get_flag("check-config") {
        for warning in settings.warnings() {
            eprintln!("ringmq-namesrv: {warning}");
        }
        NameServer::check(&settings.config)?;
        println!("the settings are valid");
        return Ok(());
    }
    // The controller says itself what matters of its Raft library, which logs every vote.
    ringmq_service::start_logging("info,openraft=off");
    for warning in settings.warnings() {
        tracing::warn!("{warning}");
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("making the runtime that waits for signals")?;
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("waiting for SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("waiting for SIGINT")?;
        let server = NameServer::start(settings.config)?;
        announce(&server);
        let mut supervisor = Supervisor::ready();
        let mut look = tokio::time::interval(Duration::from_secs(1));
        loop {
            tokio::select! {
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
                _ = look.tick() => {
                    if !server.is_running() {
                        break;
                    }
                    supervisor.look(|| true);
                }
            }
        }
        tracing::info!("stopping");
        supervisor.stopping();
        server.stop()
    })
}

fn announce(server: &NameServerHandle) {
    let mut line = format!("ready namesrv listen={}", server.address());
    if let Some(http) = server.http_address() {
        line.push_str(&format!(" http={http}"));
    }
    let mut out = std::io::stdout().lock();
    // The program that started it may not read this. A closed pipe is no reason to stop.
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}
