//! Logging to stderr, set up alike in every program.

use std::io::IsTerminal;
use tracing_subscriber::EnvFilter;

/// Logs what `RINGMQ_LOG` selects, or else what `default_filter` does. Call it once in a process.
pub fn start_logging(default_filter: &str) {
    let filter =
        EnvFilter::try_from_env("RINGMQ_LOG").unwrap_or_else(|_| EnvFilter::new(default_filter));
    // Colours are for people, not for files.
    let ansi = std::io::stderr().is_terminal();
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(ansi);
    log.with_writer(std::io::stderr).init();
}
