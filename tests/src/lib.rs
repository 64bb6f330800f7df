//! What tries to break RingMQ's promises: real processes, and a simulated world around the shard core.
//!
//! The simulated world uses nothing of the broker beyond the seam of its core and the schema: a fault of
//! the broker cannot hide behind the same fault in its judge.

pub mod amqp;
pub mod backup;
pub mod browser;
pub mod certificates;
pub mod chaos;
pub mod cli;
pub mod consume;
pub mod damage;
pub mod durability;
pub mod elections;
#[cfg(all(feature = "faults", target_os = "linux"))]
pub mod faulty;
pub mod grpc;
pub mod hand_over;
pub mod http;
pub mod member;
pub mod mirror;
#[path = "../sim/src/modules.rs"]
pub mod modules;
pub mod mqtt;
mod programs;
pub mod proxy;
// The generator of the simulation, without the core that its crate would bring along.
#[path = "../sim/src/random.rs"]
pub mod random;
pub mod remoting;
pub mod replica_set;
pub mod runtime;
pub mod server;
pub mod signatures;
pub mod site;
pub mod transactions;
pub mod tunnel;
pub mod wait;
pub mod wire;

/// Says something even when the test passes: the test harness keeps back only what the print macros write.
pub fn say(text: impl std::fmt::Display) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// How many rounds a long test makes: what `variable` says, `whole` when `TEST_ROUNDS=all` asks for everything (`.ci/run --all`),
/// otherwise `short`.
pub fn rounds(variable: &str, short: u64, whole: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable}={text} is no number")),
        Err(_) if std::env::var("TEST_ROUNDS").is_ok_and(|text| text == "all") => whole,
        Err(_) => short,
    }
}
