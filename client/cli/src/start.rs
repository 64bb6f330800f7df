//! From the arguments of the process to its exit code.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser as _;
use ringmq_args::Arguments;
use ringmq_args::{doubts, habits};
use ringmq_terminal::failure::{Exit, advise};

use crate::commands;

/// Runs a server or a command. `words` begin with the name of the program.
pub fn main(words: Vec<OsString>) -> ExitCode {
    // Before parsing: servers have flags such as `--namesrv` that the global options would take.
    #[cfg(target_os = "linux")]
    if let Some(code) = commands::server::run(&words) {
        return code;
    }
    let arguments = match Arguments::try_parse_from(&words) {
        Ok(arguments) => arguments,
        Err(error) => {
            return match habits::respelled(&words, &error) {
                Some(words) => main(words),
                None => refuse(&words, &error),
            };
        }
    };
    let quiet = arguments.global.quiet;
    ringmq_service::start_logging(match arguments.global.verbose {
        0 if arguments.noun.runs_servers() => "warn,glommio::sys::uring=error",
        // The mirror logs what it skips, and the outages that it waits for.
        0 if !quiet && matches!(arguments.noun, ringmq_args::Noun::Mirror(_)) => {
            "error,ringmq_gateway_mirror=warn"
        }
        verbose => ringmq_terminal::options::log_filter(verbose),
    });
    doubts::show(&arguments);
    match commands::run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.show(quiet);
            failure.exit.into()
        }
    }
}

/// Reports a wrong command line, with our spelling if it has one of another tool.
fn refuse(words: &[OsString], error: &clap::Error) -> ExitCode {
    let hints = if error.use_stderr() { habits::hints(words, error) } else { Vec::new() };
    if hints.is_empty() {
        error.exit();
    }
    // The parser's own tips go by similar letters, and would contradict ours.
    eprintln!("{}", error.to_string().split("\n\n").next().unwrap_or_default().trim_end());
    hints.into_iter().for_each(advise);
    Exit::Usage.into()
}
