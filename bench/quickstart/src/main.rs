//! The program `ringmq-quickstart`: `ringmq quickstart`, without the build of the gateway, the
//! dashboard and the other commands.

use std::process::ExitCode;

use clap::Parser;
use ringmq_service::eprintln;
use ringmq_terminal::options::QuickstartArgs;

/// The allocator of the broker in this process.
#[global_allocator]
static ALLOCATOR: ringmq_blocks::BlockAllocator = ringmq_blocks::BlockAllocator;

/// Send a million durable messages through a temporary cluster, check them, and clean up
#[derive(Debug, Parser)]
#[command(version, max_term_width = 100)]
struct QuickstartCli {
    #[command(flatten)]
    quickstart: QuickstartArgs,
    /// Print no progress and no hints
    #[arg(short, long, conflicts_with = "verbose")]
    quiet: bool,
    /// Log what happens; -vv logs more
    #[arg(short, long, action = clap::ArgAction::Count)]
    verbose: u8,
}

fn main() -> ExitCode {
    let QuickstartCli { quickstart, quiet, verbose } = QuickstartCli::parse();
    ringmq_service::start_logging(ringmq_terminal::options::log_filter(verbose));
    if let Err(failure) = ringmq_quickstart::run(&quickstart, quiet) {
        failure.print(quiet);
        return failure.exit.into();
    }
    if !quiet {
        eprintln!(
            "\nNext: `cargo install --locked --path client/cli` installs the program ringmq, and\n\
             `ringmq dev` runs a cluster until you stop it."
        );
    }
    ExitCode::SUCCESS
}
