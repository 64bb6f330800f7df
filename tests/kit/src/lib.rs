//! Clusters of real processes, for the tests of any crate. It starts the servers as programs, and
//! links none of them.
//!
//! ```no_run
//! use ringmq_test_kit::Cluster;
//!
//! let cluster = Cluster::builder()
//!     .controller()
//!     .replica_set("a", 3)
//!     .master_flags(&["--role=sync_master"])
//!     .topic("orders", 4)
//!     .start();
//! let sent = cluster.send_numbered("orders", 1_000);
//! cluster.master("a").kill();
//! cluster.cli("topic stats orders").eventually_succeeds();
//! cluster.assert_stored(&sent);
//! ```

mod builder;
pub mod certificates;
mod checks;
mod cli;
mod clients;
mod cluster;
pub mod dashboard;
pub mod learners;
pub mod link;
mod lists;
pub mod messages;
pub mod numbered;
pub mod partition;
mod process;
mod programs;
pub mod proxy;
mod replica_sets;
mod runtime;
mod test_server;
pub mod users;
pub mod wait;

pub use builder::ClusterBuilder;
pub use checks::{assert_contains, assert_error, assert_error_kind};
pub use cli::{CliCommand, CommandOutput, run_checked};
pub use cluster::Cluster;
pub use lists::{files_below, files_in, sorted};
pub use process::{ServerProcess, sum_of_metric};
pub use programs::{all_binaries, binary, example, last_release_bin_dir};
pub use replica_sets::{is_replicated, kill_together};
pub use runtime::{BoxedFuture, TestRuntime};
pub use rustix::process::Signal;
pub use test_server::{SMALL_SEGMENTS, TestServer, unshared_address, wait_until_unlocked};
pub use wait::{WAIT_TIMEOUT, eventually, eventually_ok, until, until_ok};
