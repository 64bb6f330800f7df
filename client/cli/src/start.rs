//! From the arguments of the process to its exit code.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser as _;

use crate::args::Arguments;
use crate::commands;

/// Runs a server or a command. `words` begin with the name of the program.
pub fn main(words: Vec<OsString>) -> ExitCode {
    // Before parsing: servers have flags such as `--namesrv` that the global options would take.
    #[cfg(target_os = "linux")]
    if let Some(code) = commands::server::run(&words) {
        return code;
    }
    let arguments = Arguments::parse_from(words);
    let quiet = arguments.global.quiet;
    ringmq_service::start_logging(match arguments.global.verbose {
        0 if arguments.noun.runs_servers() => "warn,glommio::sys::uring=error",
        0 => "error",
        1 => "info",
        _ => "debug",
    });
    match commands::run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.show(quiet);
            failure.exit.into()
        }
    }
}
