//! The entry point: parses the arguments, runs the command, and returns its exit code.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser as _;
use ringmq_args::CliArgs;
use ringmq_args::{other_tools, usage_notes};
use ringmq_terminal::failure::{CommandExit, print_advice};

use crate::commands;

/// Runs a server or a command. `argv` begins with the name of the program.
pub fn main(argv: Vec<OsString>) -> ExitCode {
    // Before parsing: servers have flags such as `--namesrv` that the global options would consume.
    #[cfg(target_os = "linux")]
    if let Some(code) = commands::server::run(&argv) {
        return code;
    }
    let arguments = match CliArgs::try_parse_from(&argv) {
        Ok(arguments) => arguments,
        Err(error) => {
            return match other_tools::rewrite_help_or_version(&argv, &error) {
                Some(argv) => main(argv),
                None => report_usage_error(&argv, &error),
            };
        }
    };
    let quiet = arguments.global.quiet;
    ringmq_service::start_logging(match arguments.global.verbose {
        0 if arguments.noun.runs_servers() => "warn,glommio::sys::uring=error",
        // The mirror logs what it skips, and the outages that it waits for.
        0 if !quiet && matches!(arguments.noun, ringmq_args::TopLevelCommand::Mirror(_)) => {
            "error,ringmq_gateway_mirror=warn"
        }
        verbose => ringmq_terminal::options::log_filter(verbose),
    });
    usage_notes::print_notes(&arguments);
    match commands::run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.print(quiet);
            failure.exit.into()
        }
    }
}

/// Reports a usage error, with RingMQ's syntax if the command line uses that of another tool.
fn report_usage_error(argv: &[OsString], error: &clap::Error) -> ExitCode {
    let hints = if error.use_stderr() {
        other_tools::hints_for_other_tools_words(argv, error)
    } else {
        Vec::new()
    };
    if hints.is_empty() {
        error.exit();
    }
    // Clap's own tips are based on similar spelling, and would contradict ours.
    eprintln!("{}", error.to_string().split("\n\n").next().unwrap_or_default().trim_end());
    hints.into_iter().for_each(print_advice);
    CommandExit::Usage.into()
}
