//! Brokers on data directories that a test has prepared, and the commands for such directories.

use ringmq_test_kit::{CliCommand, Cluster, ClusterBuilder};
use std::path::Path;

/// Starts a cluster whose first broker has this data directory.
pub(super) fn start_on(builder: ClusterBuilder, data: &Path) -> Cluster {
    let cluster = builder.build();
    cluster.first_broker().set_flag("--data-dir", data.display());
    cluster.start_all();
    cluster
}

/// A verb of `ringmq log`, with these paths as its last arguments.
pub(super) fn log_command(verb: &str, paths: &[&Path]) -> CliCommand {
    CliCommand::new(&format!("log {verb}")).args(paths)
}

/// Unpacks an archive of `tests/samples`.
pub(super) fn unpack_sample(sample: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("there is space");
    let sample = format!("{}/samples/{sample}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let file = std::fs::File::open(&sample).expect("the sample exists");
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(file));
    archive.unpack(dir.path()).expect("the sample is an archive");
    dir
}
