//! The program `ringmq`, as users run it.

mod alerts;
mod brokers;
mod cluster;
mod consume;
mod contexts;
mod controller;
#[cfg(target_os = "linux")]
mod dev;
mod exit_codes;
#[cfg(target_os = "linux")]
#[path = "../../client/tests/fake/mod.rs"]
mod fake;
mod files;
mod habits;
mod help;
mod log;
mod manual;
mod misreads;
mod produce;
mod ranges;
mod reference;
mod server_settings;
mod servers;
mod top;
mod trace;
mod tune;

use ringmq_test_kit::wait;

/// The program, without the address, contexts and `client.toml` of whoever runs the tests.
fn isolated_command() -> std::process::Command {
    let mut command = std::process::Command::new(ringmq_test_kit::binary("ringmq"));
    for name in ["NAMESRV_ADDR", "RINGMQ_NAMESRV_URL", "RINGMQ_CONTEXT"] {
        command.env_remove(name);
    }
    for name in ["XDG_CONFIG_HOME", "APPDATA"] {
        command.env(name, concat!(env!("CARGO_TARGET_TMPDIR"), "/no-configuration"));
    }
    command
}
