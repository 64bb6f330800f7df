//! The binary `ringmq-broker`.
//!
//! It prints one line to stdout when the broker is ready. Everything else goes to stderr. SIGTERM
//! and SIGINT shut the broker down gracefully. It exits with 0 then, with 1 if the broker cannot
//! start or does not stop in time, with 2 for bad settings, and with 3 if it is a master whose
//! handover has failed.

use std::process::ExitCode;

/// Keeps the memory that glommio locks out of huge pages.
#[global_allocator]
static ALLOCATOR: ringmq_blocks::BlockAllocator = ringmq_blocks::BlockAllocator;

fn main() -> ExitCode {
    ringmq_broker::program::main(std::env::args_os().collect())
}
