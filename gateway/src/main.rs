//! The binary `ringmq-gateway`.

fn main() -> std::process::ExitCode {
    ringmq_gateway::program::main(std::env::args_os().collect())
}
