//! `broker`, `namesrv` and `gateway`: the programs of the servers, with their own flags, environment
//! and exit codes.

use std::ffi::OsString;
use std::io;
use std::process::ExitCode;

use ringmq_broker::control::ReadinessHold;
use ringmq_terminal::failure::CommandError;
use rustix::process::{Signal, set_parent_process_death_signal};

/// Runs the server that the first argument names, if it names one.
pub(crate) fn run(argv: &[OsString]) -> Option<ExitCode> {
    let verb = argv.get(1)?.to_str()?;
    let program: fn(Vec<OsString>) -> ExitCode = match verb {
        "broker" => ringmq_broker::program::main,
        "namesrv" => ringmq_namesrv::program::main,
        "gateway" => ringmq_gateway::program::main,
        "dev-broker" => run_dev_broker,
        _ => return None,
    };
    let name = std::iter::once(format!("ringmq {verb}").into());
    Some(program(name.chain(argv[2..].iter().cloned()).collect()))
}

/// The verb and the command line of each server.
pub(super) fn commands() -> [(&'static str, clap::Command); 3] {
    [
        ("broker", ringmq_broker::config::command()),
        ("namesrv", ringmq_namesrv::program::command()),
        ("gateway", ringmq_gateway::program::command()),
    ]
}

/// Runs one of the brokers of `dev --brokers`.
fn run_dev_broker(arguments: Vec<OsString>) -> ExitCode {
    // The broker must exit with `dev`: nothing else would stop it.
    if let Err(error) = set_parent_process_death_signal(Some(Signal::TERM)) {
        eprintln!("ringmq dev-broker: cannot tie the broker to `ringmq dev`: {error}");
        return ExitCode::FAILURE;
    }
    // `dev` closes stdin when the cluster is prepared.
    let hold = ReadinessHold::begin();
    std::thread::spawn(move || {
        // An error ends the input too.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        drop(hold);
    });
    ringmq_broker::program::main(arguments)
}

/// The failure when global options precede a server's verb: the server would not see them.
pub(super) fn misplaced_options_error(verb: &str) -> CommandError {
    let message = format!("`{verb}` takes none of the global options");
    let advice = format!("put its flags after `{verb}`; `ringmq {verb} --help` lists them");
    CommandError::usage(message, advice)
}
