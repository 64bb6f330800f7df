//! The shared `main` of server processes: settings, logging, signals and systemd.
//!
//! Invariants:
//! - stdout gets one line, when the server is ready. Everything else goes to stderr;
//! - SIGTERM and SIGINT stop the server gracefully, even while it is still starting.
//!
//! The broker has its own startup code, because it restarts in other roles and has no tokio on its
//! main thread. It shares the [flags](print_and_check_config_flags).

use crate::settings::{ServerSettings, SettingLayers, setting_flags};
use crate::{SystemdNotifier, start_logging};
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
/// Interval between checks that the server is still running.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A server that [`main`] can configure, start and stop.
pub trait ServerProgram: Sized {
    /// The server's settings.
    type Config: ServerSettings;
    /// Name of the server's binary.
    const NAME: &'static str;
    /// First line of `--help`.
    const ABOUT: &'static str;
    /// What is logged without `RINGMQ_LOG`.
    const LOG_FILTER: &'static str = "info";

    /// Reads the files that the settings name, as a start does.
    fn check_files(config: &Self::Config) -> anyhow::Result<()>;
    /// Returns the builder of the tokio runtime on which the server runs.
    fn runtime() -> Builder;
    /// Starts the server. The future may be dropped.
    fn start(config: Self::Config) -> impl Future<Output = anyhow::Result<Self>>;
    /// Returns the line that announces the server and its addresses.
    fn ready_line(&self) -> String;
    /// Whether the server is still serving. If not, it is stopped.
    fn is_running(&self) -> bool {
        true
    }
    /// Stops the server gracefully.
    fn stop(self) -> impl Future<Output = anyhow::Result<()>>;
}

/// Runs a server until it is told to stop. `arguments` begin with the name of the program.
pub fn main<S: ServerProgram>(arguments: Vec<OsString>) -> ExitCode {
    crate::keep_new_files_private();
    match run::<S>(&command::<S>().get_matches_from(arguments)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            crate::eprintln!("{}: {error:#}", S::NAME);
            ExitCode::FAILURE
        }
    }
}

/// Returns the definition of the server's command line.
pub fn command<S: ServerProgram>() -> Command {
    Command::new(S::NAME)
        .about(S::ABOUT)
        .version(env!("CARGO_PKG_VERSION"))
        .after_help(format!(
            "Every setting is also read from the environment ({}LISTEN, ...) and from the file \
             given with --config; flags override the environment, and the environment overrides \
             the file. RINGMQ_LOG sets the log level (default: info).",
            S::Config::ENV_PREFIX
        ))
        .arg(
            Arg::new("config")
                .long("config")
                .value_name("FILE")
                .value_parser(clap::value_parser!(PathBuf))
                .help("TOML file with settings"),
        )
        .args(print_and_check_config_flags())
        .args(setting_flags::<S::Config>())
}

/// Returns the flags `--print-config` and `--check-config`, with which a server exits instead of
/// starting.
pub fn print_and_check_config_flags() -> [Arg; 2] {
    [
        (PRINT_CONFIG, "Print every setting with its value and its source, then exit"),
        (CHECK_CONFIG, "Validate the settings and the certificate and key files, then exit"),
    ]
    .map(|(name, help)| Arg::new(name).long(name).action(ArgAction::SetTrue).help(help))
}

/// Prints the result of a `--check-config` that found no error.
pub fn print_config_is_valid(program: &str, warnings: &[String]) {
    for warning in warnings {
        crate::eprintln!("{program}: {warning}");
    }
    println!("the settings are valid");
}

fn run<S: ServerProgram>(matches: &ArgMatches) -> anyhow::Result<()> {
    let layers = SettingLayers::<S::Config>::from_process(matches)?;
    if matches.get_flag(PRINT_CONFIG) {
        print!("{}", layers.to_toml()?);
        return Ok(());
    }
    let config = layers.resolve()?;
    start_logging(S::LOG_FILTER);
    if matches.get_flag(CHECK_CONFIG) {
        S::check_files(&config)?;
        print_config_is_valid(S::NAME, &layers.warnings());
        return Ok(());
    }
    for warning in layers.warnings() {
        tracing::warn!("{warning}");
    }
    let runtime = S::runtime().enable_all().build().context("starting the runtime")?;
    runtime.block_on(serve::<S>(config))
}

async fn serve<S: ServerProgram>(config: S::Config) -> anyhow::Result<()> {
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
        // Startup may wait for other servers indefinitely.
        () = signalled() => return Ok(()),
    };
    announce_ready(&server.ready_line());
    let mut supervisor = SystemdNotifier::notify_ready();
    while server.is_running() {
        supervisor.heartbeat_if_due(|| true);
        if tokio::time::timeout(CHECK_INTERVAL, signalled()).await.is_ok() {
            break;
        }
    }
    tracing::info!("stopping");
    supervisor.notify_stopping();
    server.stop().await
}

/// Prints the line that says that a server is ready.
pub fn announce_ready(line: &str) {
    let mut out = std::io::stdout().lock();
    // The parent process may not read this. A closed pipe is no reason to stop.
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}
