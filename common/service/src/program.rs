//! From the arguments of a server's process to its exit code: settings, logging, signals and systemd.
//!
//! Invariants:
//! - stdout gets one line, when the server is ready. Everything else goes to stderr;
//! - SIGTERM and SIGINT stop the server in order, even while it is still starting.
//!
//! The broker has a start of its own, because it restarts in other roles and has no tokio on its main
//! thread. It shares the [flags](actions).

use crate::settings::{Config, Layers, arguments};
use crate::{Supervisor, start_logging};
use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches, Command};
use std::ffi::OsString;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

/// Id of `--print-config`.
pub const PRINT_CONFIG: &str = "print-config";
/// Id of `--check-config`.
pub const CHECK_CONFIG: &str = "check-config";
/// Pause between two checks that the server runs.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A running server, and how to get one.
pub trait Server: Sized {
    /// Its settings.
    type Config: Config;
    /// Name of its binary.
    const NAME: &'static str;
    /// First line of its help.
    const ABOUT: &'static str;
    /// What is logged without `RINGMQ_LOG`.
    const LOG_FILTER: &'static str = "info";

    /// Reads the files that the settings name, as a start does.
    fn check_files(config: &Self::Config) -> anyhow::Result<()>;
    /// Returns the kind of runtime on which it is started.
    fn runtime() -> Builder;
    /// Starts it. The future may be dropped.
    fn start(config: Self::Config) -> impl Future<Output = anyhow::Result<Self>>;
    /// Returns the line that announces it and its addresses.
    fn ready_line(&self) -> String;
    /// Whether it serves. If not, it is stopped.
    fn is_running(&self) -> bool {
        true
    }
    /// Stops it in order.
    fn stop(self) -> impl Future<Output = anyhow::Result<()>>;
}

/// Runs a server until it is told to stop. `arguments` begin with the name of the program.
pub fn main<S: Server>(arguments: Vec<OsString>) -> ExitCode {
    match run::<S>(&command::<S>().get_matches_from(arguments)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            crate::eprintln!("{}: {error:#}", S::NAME);
            ExitCode::FAILURE
        }
    }
}

/// Returns its command line.
pub fn command<S: Server>() -> Command {
    Command::new(S::NAME)
        .about(S::ABOUT)
        .version(env!("CARGO_PKG_VERSION"))
        .after_help(format!(
            "Every setting is also read from the environment ({}LISTEN, ...) and from the file \
             given with --config; flags override the environment, and the environment overrides \
             the file. RINGMQ_LOG sets the log level (default: info).",
            S::Config::PREFIX
        ))
        .arg(
            Arg::new("config")
                .long("config")
                .value_name("FILE")
                .value_parser(clap::value_parser!(PathBuf))
                .help("TOML file with settings"),
        )
        .args(actions())
        .args(arguments::<S::Config>())
}

/// Returns the flags with which a server does something else than start.
pub fn actions() -> [Arg; 2] {
    [
        (PRINT_CONFIG, "Print every setting with its value and its source, then exit"),
        (CHECK_CONFIG, "Validate the settings and the certificate and key files, then exit"),
    ]
    .map(|(name, help)| Arg::new(name).long(name).action(ArgAction::SetTrue).help(help))
}

/// Ends a `--check-config` that found no error.
pub fn report_valid(program: &str, warnings: &[String]) {
    for warning in warnings {
        crate::eprintln!("{program}: {warning}");
    }
    println!("the settings are valid");
}

fn run<S: Server>(matches: &ArgMatches) -> anyhow::Result<()> {
    let layers = Layers::<S::Config>::of_process(matches)?;
    if matches.get_flag(PRINT_CONFIG) {
        print!("{}", layers.printed()?);
        return Ok(());
    }
    let config = layers.resolve()?;
    start_logging(S::LOG_FILTER);
    if matches.get_flag(CHECK_CONFIG) {
        S::check_files(&config)?;
        report_valid(S::NAME, &layers.warnings());
        return Ok(());
    }
    for warning in layers.warnings() {
        tracing::warn!("{warning}");
    }
    let runtime = S::runtime().enable_all().build().context("starting the runtime")?;
    runtime.block_on(serve::<S>(config))
}

async fn serve<S: Server>(config: S::Config) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("waiting for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("waiting for SIGINT")?;
    let mut signalled = async || {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    let server = tokio::select! {
        started = S::start(config) => started?,
        // A start may wait for other servers without end.
        () = signalled() => return Ok(()),
    };
    announce(&server.ready_line());
    let mut supervisor = Supervisor::ready();
    while server.is_running() {
        supervisor.look(|| true);
        if tokio::time::timeout(CHECK_EVERY, signalled()).await.is_ok() {
            break;
        }
    }
    tracing::info!("stopping");
    supervisor.stopping();
    server.stop().await
}

/// Prints the line that says that a server is ready.
pub fn announce(line: &str) {
    let mut out = std::io::stdout().lock();
    // The program that started it may not read this. A closed pipe is no reason to stop.
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}
