//! The binary `ringmq-namesrv`.

fn main() -> std::process::ExitCode {
    ringmq_namesrv::program::main(std::env::args_os().collect())
}
