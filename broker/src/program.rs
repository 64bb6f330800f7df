//! The program of a broker: settings, signals, and starts in another role. `ringmq-broker` and
//! `ringmq broker` run it, and so does `ringmq dev --brokers 3` for each broker.

use crate::config::live::CHANGES;
use crate::config::{ConfigError, Layers, command};
use crate::{Broker, BrokerConfig, Signals};
use anyhow::Context;
use ringmq_service::Supervisor;
use ringmq_service::program::{CHECK_CONFIG, PRINT_CONFIG, announce, report_valid};
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

/// Time to send the last answers and close files, in addition to `stop_timeout`.
const LAST_WORDS: Duration = Duration::from_secs(5);
/// Pause between two looks whether the broker got another role.
const LOOK: Duration = Duration::from_millis(20);

/// Runs a broker until it is told to stop. `arguments` begin with the name of the program.
pub fn main(arguments: Vec<OsString>) -> ExitCode {
    ringmq_service::start_logging("info,glommio::sys::uring=error");
    let matches = command().get_matches_from(arguments);
    let found = Layers::of_process(&matches).and_then(|below| Ok((with_changes(&below)?, below)));
    let (layers, below) = match found {
        Ok(found) => found,
        Err(error) => return bad_settings(&error),
    };
    let config = match layers.resolve() {
        Ok(config) => config,
        Err(error) => return bad_settings(&error),
    };
    if matches.get_flag(PRINT_CONFIG) {
        print!("{}", config.describe(&layers));
        return ExitCode::SUCCESS;
    }
    if matches.get_flag(CHECK_CONFIG) {
        if let Err(error) = config.check_files() {
            return bad_settings(&error);
        }
        report_valid("ringmq-broker", &layers.warnings());
        return ExitCode::SUCCESS;
    }
    for warning in layers.warnings() {
        tracing::warn!("{warning}");
    }
    match run(config, below) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ringmq-broker: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Adds what `ringmq config set` changed. Only the other settings say where that is.
fn with_changes(below: &Layers) -> Result<Layers, ConfigError> {
    let (mut layers, file) = (below.clone(), below.resolve()?.data_dir.join(CHANGES));
    if file.exists() {
        layers.later_file(&file)?;
    }
    Ok(layers)
}

fn bad_settings(error: &ConfigError) -> ExitCode {
    use std::error::Error;
    let cause = error.source().map(|source| format!(": {source}")).unwrap_or_default();
    eprintln!("ringmq-broker: {error}{cause}");
    eprintln!("Try --help, or --print-config, which shows the settings in force.");
    ExitCode::from(2)
}

fn run(config: BrokerConfig, below: Layers) -> anyhow::Result<()> {
    // This comes before any thread starts, so that only the thread below receives the signals.
    let signals = Signals::block()?;
    let (tell, told) = std::sync::mpsc::channel();
    let serves = Arc::new(AtomicBool::new(false));
    let has_begun = Arc::clone(&serves);
    let stop_limit = config.stop_timeout + LAST_WORDS;
    std::thread::Builder::new().name("ringmq-signals".to_owned()).spawn(move || {
        let signal = signals.wait();
        if !has_begun.load(Ordering::Acquire) {
            // Recovery may take long, and no message was acknowledged yet.
            std::process::exit(0);
        }
        // From here, since the other thread may be held up in a restart.
        let _ = tell.send(end_after(stop_limit).and(signal));
    })?;
    let name = config.broker.clone();
    let mut broker = Broker::start_from(config, below)?;
    serves.store(true, Ordering::Release);
    let http =
        broker.http_address().map_or_else(|| "off".to_owned(), |address| address.to_string());
    let (listen, advertise) = (broker.address(), broker.advertised());
    let runtime = broker.runtime();
    announce(&format!(
        "ready broker={name} listen={listen} http={http} advertise={advertise} runtime={runtime}"
    ));
    let mut supervisor = Supervisor::ready();
    let signal = loop {
        match told.recv_timeout(LOOK) {
            Ok(signal) => break signal?,
            Err(RecvTimeoutError::Timeout) if broker.wants_restart() => {
                // It may wait for other replicas without end, and a signal ends it as at its first start.
                let stopped = || {
                    serves.store(false, Ordering::Release);
                    if told.try_recv().is_ok() {
                        std::process::exit(0);
                    }
                };
                broker = supervisor.pause(|| broker.restart(stopped))?;
                serves.store(true, Ordering::Release);
            }
            Err(RecvTimeoutError::Timeout) => supervisor.look(|| broker.is_alive()),
            Err(error) => return Err(error).context("the thread that waits for signals has ended"),
        }
    };
    tracing::info!(signal, "stopping");
    supervisor.stopping();
    broker.stop()?;
    tracing::info!("stopped");
    Ok(())
}

/// Ends the process if the broker has not stopped by then: a disk that does not answer can hold its
/// threads for any time. Everything that was acknowledged is durable.
fn end_after(limit: Duration) -> std::io::Result<()> {
    let end = move || {
        std::thread::sleep(limit);
        eprintln!(
            "ringmq-broker: not stopped within {} s: a disk or a replica is not responding, or a \
             client does not read; the process ends, acknowledged messages are on disk",
            limit.as_secs()
        );
        std::process::exit(1);
    };
    std::thread::Builder::new().name("ringmq-stop".to_owned()).spawn(end).map(drop)
}
