//! The program of a gateway: settings, logging and signals. `ringmq-gateway` and `ringmq gateway` run it.

use crate::Config;
use anyhow::Context;
use clap::{Arg, ArgAction, ArgMatches, Command};
use ringmq_service::settings::{Config as _, Layers, Source, arguments};
use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

/// Files beside those of the clients: connections to the cluster, logs, listeners.
#[cfg(unix)]
const OTHER_FILES: u64 = 500;

/// Runs a gateway until it is told to stop. `arguments` begin with the name of the program.
pub fn main(arguments: Vec<OsString>) -> ExitCode {
    let matches = command().get_matches_from(arguments);
    match run(&matches) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ringmq-gateway: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Its command line.
pub fn command() -> Command {
    let command = Command::new("ringmq-gateway")
        .about("RingMQ gateway: lets unmodified RocketMQ, MQTT and JMS clients use the cluster")
        .version(env!("CARGO_PKG_VERSION"))
        .after_help(
            "Every setting is also read from the environment (RINGMQ_GATEWAY_LISTEN, ...) and from \
             the file given with --config; flags override the environment, and the environment \
             overrides the file. RINGMQ_LOG sets the log level (default: info).",
        )
        .arg(Arg::new("config").long("config").value_name("FILE").help("TOML file with settings"))
        .arg(
            Arg::new("print-config")
                .long("print-config")
                .action(ArgAction::SetTrue)
                .help("Print every setting with its value and its source, then exit"),
        );
    command.args(arguments::<Config>())
}

fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let mut layers = Layers::<Config>::default();
    if let Some(path) = matches.get_one::<String>("config") {
        layers.file(Path::new(path))?;
    }
    layers.environment(std::env::vars())?;
    layers.flags(matches)?;
    let config = layers.resolve()?;
    if matches.get_flag("print-config") {
        print!("{}", printed(&layers, &config));
        return Ok(());
    }
    ringmq_service::start_logging("info");
    for warning in layers.warnings() {
        tracing::warn!("{warning}");
    }
    #[cfg(unix)]
    allow_files(config.connections_max);
    let runtime = tokio::runtime::Runtime::new().context("starting the runtime")?;
    runtime.block_on(async {
        let gateway = crate::start(config).await?;
        let mut ready = format!("ready gateway listen={}", gateway.address());
        let addresses = [
            ("grpc", gateway.grpc_address()),
            ("mqtt", gateway.mqtt_address()),
            ("amqp", gateway.amqp_address()),
            ("mqtts", gateway.mqtt_tls_address()),
            ("amqps", gateway.amqp_tls_address()),
            ("http", gateway.http_address()),
        ];
        for (name, address) in addresses {
            ready += &address.map_or_else(String::new, |at| format!(" {name}={at}"));
        }
        announce(&ready);
        interrupted().await?;
        tracing::info!("stopping");
        gateway.stop().await.context("some messages may not be stored")
    })
}

/// A TOML file that says the same, with the source of each setting.
fn printed(layers: &Layers<Config>, config: &Config) -> String {
    let line = |key: &ringmq_service::settings::Key<Config>| {
        let value = (key.show)(config);
        let is_plain = value.parse::<u64>().is_ok() || value.parse::<bool>().is_ok();
        let value = if is_plain { value } else { toml::Value::String(value).to_string() };
        let source = match layers.source(key.name) {
            Source::Environment(_) => "environment".to_owned(),
            Source::Flag(_) => "flag".to_owned(),
            source => source.to_string(),
        };
        format!("{:<44} # {source}: {}\n", format!("{} = {value}", key.name), key.about)
    };
    Config::KEYS.iter().map(line).collect()
}

/// Lets the process open a file for each connection, and some more. Many systems allow 1024 until a process asks.
#[cfg(unix)]
fn allow_files(connections: usize) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let (now, wanted) = (getrlimit(Resource::Nofile), connections as u64 + OTHER_FILES);
    let reachable = now.maximum.map_or(wanted, |most| wanted.min(most));
    if now.current.is_some_and(|current| current < reachable) {
        let raised = Rlimit { current: Some(reachable), maximum: now.maximum };
        if let Err(error) = setrlimit(Resource::Nofile, raised) {
            tracing::warn!(%error, reachable, "cannot raise the limit of open files");
        }
    }
    if reachable < wanted {
        tracing::warn!(
            "only {reachable} files may be open, and connections_max could need {wanted}: raise `ulimit -n`"
        );
    }
}

/// Waits for SIGTERM or Ctrl-C.
async fn interrupted() -> anyhow::Result<()> {
    #[cfg(unix)]
    {
        use tokio::signal::unix::{SignalKind, signal};
        let mut terminate = signal(SignalKind::terminate()).context("waiting for SIGTERM")?;
        tokio::select! {
            _ = terminate.recv() => Ok(()),
            pressed = tokio::signal::ctrl_c() => pressed.context("waiting for Ctrl-C"),
        }
    }
    #[cfg(not(unix))]
    tokio::signal::ctrl_c().await.context("waiting for Ctrl-C")
}

fn announce(line: &str) {
    let mut out = std::io::stdout().lock();
    // The program that started it may not read this. A closed pipe is no reason to stop.
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}
