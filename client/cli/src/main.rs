//! The program `ringmq`. Its code is in `tools/`; this package stays here because users install it
//! by this path.

use std::process::ExitCode;

/// Allocator for an in-process broker and for the raw writes of `bench`.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: ringmq_blocks::BlockAllocator = ringmq_blocks::BlockAllocator;

fn main() -> ExitCode {
    ringmq_tools::start::main(std::env::args_os().collect())
}
