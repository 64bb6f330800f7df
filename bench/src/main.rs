//! `ringmq-bench`: exit code 0: done; 1: failed, delivery faults, or a regression; 2: wrong usage;
//! 3: generator saturated.

use std::process::ExitCode;

use ringmq_bench::args::BenchCli;

/// Raw writes use the same memory as the broker's log.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: ringmq_blocks::BlockAllocator = ringmq_blocks::BlockAllocator;

fn main() -> ExitCode {
    let mut argv: Vec<_> = std::env::args_os().collect();
    if let Some(name) = argv.first_mut() {
        *name = "ringmq-bench".into();
    }
    let tls = match ringmq::Tls::from_env() {
        Ok(tls) => tls,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::from(2);
        }
    };
    let arguments = BenchCli::parse_with_defaults(argv, None, tls);
    ExitCode::from(ringmq_bench::command::run_to_exit_code(arguments))
}
