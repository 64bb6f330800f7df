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
#![allow(clippy::missing_panics_doc)] // Test support reports failures by panicking.

mod builder;
pub mod cli;
mod cluster;
mod cluster_server;
pub mod link;
pub mod numbered;
mod programs;
pub mod proxy;
pub mod runtime;
pub mod server;
pub mod wait;

pub use builder::ClusterBuilder;
pub use cluster::{Cluster, is_replicated, read_queue, read_topic};
pub use cluster_server::ClusterServer;
pub use programs::last_release_bin_dir;
