//! The broker's main function: settings, signals, and restarts in another role. `ringmq-broker` and
//! `ringmq broker` run it, and so does `ringmq dev --brokers 3` for each broker.

use crate::broker::StoppedWithoutHandover;
use crate::config::live::OVERRIDES_FILE;
use crate::config::{ConfigError, Layers, command};
use crate::{Broker, BrokerConfig, ShutdownSignals};
use anyhow::Context;
use ringmq_service::SystemdNotifier;
use ringmq_service::program::{CHECK_CONFIG, PRINT_CONFIG, announce_ready, print_config_is_valid};
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

/// Time to send the last responses and close files, in addition to `stop_timeout`.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// Interval for checking whether the broker must restart in another role.
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The exit code of a master that has stopped without a successor.
const EXIT_WITHOUT_HANDOVER: u8 = 3;

/// Runs a broker until it is told to stop. `arguments` begin with the name of the program.
pub fn main(arguments: Vec<OsString>) -> ExitCode {
    ringmq_service::start_logging("info,glommio::sys::uring=error");
    ringmq_service::keep_new_files_private();
    let matches = command().get_matches_from(arguments);
    let found = Layers::from_process(&matches)
        .and_then(|base_layers| Ok((with_overrides(&base_layers)?, base_layers)));
    let (layers, base_layers) = match found {
        Ok(found) => found,
        Err(error) => return report_bad_settings(&error),
    };
    let config = match layers.resolve() {
        Ok(config) => config,
        Err(error) => return report_bad_settings(&error),
    };
    if matches.get_flag(PRINT_CONFIG) {
        print!("{}", config.describe(&layers));
        return ExitCode::SUCCESS;
    }
    if matches.get_flag(CHECK_CONFIG) {
        if let Err(error) = config.check_credential_files() {
            return report_bad_settings(&error);
        }
        print_config_is_valid("ringmq-broker", &layers.warnings());
        return ExitCode::SUCCESS;
    }
    for warning in layers.warnings() {
        tracing::warn!("{warning}");
    }
    match run(config, base_layers) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ringmq-broker: {error:#}");
            match error.is::<StoppedWithoutHandover>() {
                true => ExitCode::from(EXIT_WITHOUT_HANDOVER),
                false => ExitCode::FAILURE,
            }
        }
    }
}

/// Adds the overrides of `ringmq config set`. Their file is in the data directory, which the other
/// settings name.
fn with_overrides(base_layers: &Layers) -> Result<Layers, ConfigError> {
    let mut layers = base_layers.clone();
    let file = base_layers.resolve()?.data_dir.join(OVERRIDES_FILE);
    if file.exists() {
        layers.load_override_file(&file)?;
    }
    Ok(layers)
}

fn report_bad_settings(error: &ConfigError) -> ExitCode {
    use std::error::Error;
    let cause = error.source().map(|source| format!(": {source}")).unwrap_or_default();
    eprintln!("ringmq-broker: {error}{cause}");
    eprintln!("Try --help, or --print-config, which shows the settings in force.");
    ExitCode::from(2)
}

fn run(config: BrokerConfig, base_layers: Layers) -> anyhow::Result<()> {
    // This comes before any thread starts, so that only the thread below receives the signals.
    let signals = ShutdownSignals::block()?;
    let (signal_sender, signal_receiver) = std::sync::mpsc::channel();
    let is_serving = Arc::new(AtomicBool::new(false));
    let has_started = Arc::clone(&is_serving);
    let stop_timeout = config.stop_timeout + SHUTDOWN_GRACE;
    std::thread::Builder::new().name("ringmq-signals".to_owned()).spawn(move || {
        let signal = signals.wait();
        if !has_started.load(Ordering::Acquire) {
            // Recovery may take long, and no message was acknowledged yet.
            std::process::exit(0);
        }
        // Start the shutdown timer on this thread, because the main thread may be stuck in a
        // restart.
        let _ = signal_sender.send(force_exit_after(stop_timeout).and(signal));
    })?;
    let name = config.broker.clone();
    let mut broker = Broker::start_with_layers(config, base_layers)?;
    is_serving.store(true, Ordering::Release);
    let http =
        broker.http_address().map_or_else(|| "off".to_owned(), |address| address.to_string());
    let listen = broker.address();
    let advertise = broker.advertised_address();
    let runtime = broker.runtime();
    announce_ready(&format!(
        "ready broker={name} listen={listen} http={http} advertise={advertise} runtime={runtime}"
    ));
    let mut supervisor = SystemdNotifier::notify_ready();
    let signal = loop {
        match signal_receiver.recv_timeout(ROLE_POLL_INTERVAL) {
            Ok(signal) => break signal?,
            Err(RecvTimeoutError::Timeout) if broker.needs_restart_in_new_role() => {
                // A restart may wait for other replicas indefinitely, so a signal exits at once, as
                // during the first start.
                let on_stopped = || {
                    is_serving.store(false, Ordering::Release);
                    if signal_receiver.try_recv().is_ok() {
                        std::process::exit(0);
                    }
                };
                broker = supervisor.with_extended_watchdog(|| broker.restart(on_stopped))?;
                is_serving.store(true, Ordering::Release);
            }
            Err(RecvTimeoutError::Timeout) => {
                supervisor.heartbeat_if_due(|| broker.have_executors_progressed())
            }
            Err(error) => return Err(error).context("the thread that waits for signals has ended"),
        }
    };
    tracing::info!(signal, "stopping");
    supervisor.notify_stopping();
    broker.stop()?;
    tracing::info!("stopped");
    Ok(())
}

/// Exits the process if the broker has not stopped within `timeout`: a hung disk can block its
/// threads indefinitely. Everything that was acknowledged is durable.
fn force_exit_after(timeout: Duration) -> std::io::Result<()> {
    let end = move || {
        std::thread::sleep(timeout);
        eprintln!(
            "ringmq-broker: not stopped within {} s: a disk or a replica is not responding, or a \
             client does not read; the process ends, acknowledged messages are on disk",
            timeout.as_secs()
        );
        std::process::exit(1);
    };
    std::thread::Builder::new().name("ringmq-stop".to_owned()).spawn(end).map(drop)
}
