//! Logging to stderr, set up alike in every program.
//!
//! Invariant: a full disk or a closed pipe behind stderr stops no program.

use std::io::IsTerminal;
use tracing_subscriber::EnvFilter;

/// Logs what `RINGMQ_LOG` selects, or else what `default_filter` does. Call it once in a process.
pub fn start_logging(default_filter: &str) {
    let filter =
        EnvFilter::try_from_env("RINGMQ_LOG").unwrap_or_else(|_| EnvFilter::new(default_filter));
    // Colours only on a terminal.
    let ansi = std::io::stderr().is_terminal();
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(ansi);
    // The subscriber would report a failed write with std's `eprintln!`, which panics.
    log.log_internal_errors(false).with_writer(std::io::stderr).init();
}

/// Like std's macro, but a line that cannot be written is dropped instead of causing a panic.
#[macro_export]
macro_rules! eprintln {
    ($($argument:tt)*) => {{
        let _ = ::std::io::Write::write_fmt(
            &mut ::std::io::stderr(),
            format_args!("{}\n", format_args!($($argument)*)),
        );
    }};
}
