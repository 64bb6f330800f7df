//! The subcommands of `ringmq-bench`.

mod compare;
mod consume;
mod e2e;
mod limits;
mod output;
mod produce;
mod reproduce;
mod run_length;
mod sweep;
mod usage;
mod workload;

use anyhow::Context as _;

use crate::args::{BenchCli, BenchCommand};
use usage::UsageError;

/// Runs what the command line asks for and returns the exit code.
pub fn run(arguments: BenchCli) -> anyhow::Result<u8> {
    if let Some(directory) = arguments.out_dir() {
        // Before the run, so that a directory that cannot be made does not cost an hour.
        std::fs::create_dir_all(directory)
            .with_context(|| format!("making the directory {}", directory.display()))?;
    }
    match arguments.verb {
        BenchCommand::Produce(args) => block_on(args.target.threads, produce::run(&args)),
        BenchCommand::Consume(args) => block_on(args.target.threads, consume::run(&args)),
        BenchCommand::E2e(args) => block_on(args.target.threads, e2e::run(&args)),
        BenchCommand::Sweep(args) => block_on(args.target.threads, sweep::run(&args)),
        BenchCommand::Workload(args) => block_on(args.threads, workload::run(&args)),
        BenchCommand::Compare(args) => compare::run(&args),
        BenchCommand::Limits(args) => limits::run(&args).map(|()| 0),
        BenchCommand::Reproduce(args) => reproduce::run(&args).map(|()| 0),
    }
}

/// Like [`run`], but prints an error and converts it to an exit code.
pub fn run_to_exit_code(arguments: BenchCli) -> u8 {
    run(arguments).unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        if error.is::<UsageError>() { 2 } else { 1 }
    })
}

/// One thread saves the wake-ups between threads, some 20 µs each. More threads give more load.
fn block_on<F>(threads: u32, run: F) -> anyhow::Result<u8>
where
    F: Future<Output = anyhow::Result<u8>>,
{
    let mut builder = match threads {
        0 | 1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    if threads > 1 {
        builder.worker_threads(threads as usize);
    }
    let runtime = builder.enable_all().build().context("starting the client's runtime")?;
    runtime.block_on(run)
}
