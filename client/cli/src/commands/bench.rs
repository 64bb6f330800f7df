//! `bench`: runs ringmq-bench.

use std::ffi::OsString;
use std::process;

use ringmq::Tls;
use ringmq_args::Bench;
use ringmq_bench::args::Arguments;

/// Runs the verb and ends the process with ringmq-bench's own exit code: 0 good, 1 wrong messages
/// or a regression, 2 wrong usage, 3 the load generator was saturated.
pub(super) fn run(args: &Bench, namesrv: &str, tls: Option<Tls>) -> ! {
    let mut words: Vec<OsString> = vec!["ringmq bench".into()];
    words.extend(args.arguments.iter().cloned());
    let parsed = Arguments::parse_as(words, Some(namesrv), tls);
    process::exit(i32::from(ringmq_bench::command::run_to_code(parsed)))
}
