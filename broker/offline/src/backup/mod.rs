//! Incremental backups to an object store, and restores to a point in time.
//!
//! A [`BackupWriter`] creates restore points, and a [`BackupReader`] reads one. `manifest.rs` has
//! their format.

mod cursor;
mod download_directory;
mod incomplete;
mod manifest;
mod metrics;
mod mounts;
mod moves;
mod prune;
mod reader;
mod restore;
mod retry;
mod s3;
mod shard;
mod store;
mod uploads;
mod url;
mod writer;

pub use download_directory::DownloadDirectory;
pub use manifest::{BackupReadError, RestorePointName, RestorePointSummary};
pub use metrics::BackupMetrics;
pub use reader::{BackupReader, RestorePointOrigin};
pub use restore::RestoreOptions;
pub use url::{StoreAccess, StoreUrl};
pub use writer::{BackupOptions, BackupWriter};
