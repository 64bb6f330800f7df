//! The program `ringmq`.

use std::process::ExitCode;

/// Gives memory to a broker in this process and to raw writes of `bench`.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: ringmq_blocks::BlockAllocator = ringmq_blocks::BlockAllocator;

fn main() -> ExitCode {
    ringmq_cli::start::main(std::env::args_os().collect())
}
