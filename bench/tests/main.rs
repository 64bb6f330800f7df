//! The subcommands of the load generator, against real servers.

#[cfg(target_os = "linux")]
mod cluster;
mod results;
mod verbs;
