//! `bench`: runs ringmq-bench.

use std::ffi::OsString;
use std::process;

use ringmq::Tls;
use ringmq_args::BenchArgs;
use ringmq_bench::args::BenchCli;

/// Runs the verb and ends the process with ringmq-bench's own exit code: 0 good, 1 wrong messages
/// or a regression, 2 wrong usage, 3 the load generator was saturated.
pub(super) fn run(args: &BenchArgs, namesrv: &str, tls: Option<Tls>) -> ! {
    let mut argv: Vec<OsString> = vec!["ringmq bench".into()];
    argv.extend(args.arguments.iter().cloned());
    let parsed = BenchCli::parse_with_defaults(argv, Some(namesrv), tls);
    process::exit(i32::from(ringmq_bench::command::run_to_exit_code(parsed)))
}
