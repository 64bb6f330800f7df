//! What a broker asks of the kernel, where a mistake loses nothing and only costs.
#![cfg(target_os = "linux")]

use ringmq_test_kit::TestServer;
use ringmq_test_support::output::report_skipped;
use std::fs;
use std::os::unix::fs::MetadataExt as _;

/// The sync flags of the descriptors with which a process has segments open.
fn sync_flags_of_segments(pid: u32) -> Vec<i32> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let segments = descriptors.filter(|it| {
        fs::read_link(it.path()).is_ok_and(|file| file.extension() == Some("log".as_ref()))
    });
    let flags = segments.filter_map(|it| {
        let path = format!("/proc/{pid}/fdinfo/{}", it.file_name().display());
        let text = fs::read_to_string(path).ok()?;
        i32::from_str_radix(text.lines().find_map(|it| it.strip_prefix("flags:"))?.trim(), 8).ok()
    });
    flags.map(|it| it & libc::O_SYNC).filter(|it| *it != 0).collect()
}

#[test]
fn durable_writes_use_o_dsync_and_not_o_sync() {
    let dir = tempfile::tempdir().unwrap();
    for runtime in ["auto", "portable"] {
        let broker =
            TestServer::broker("a", dir.path()).with_flags(&["--runtime", runtime]).started();
        let flags = sync_flags_of_segments(broker.pid());
        assert!(!flags.is_empty() && flags.iter().all(|it| *it == libc::O_DSYNC), "{flags:?}");
        broker.stop();
    }
}

#[test]
fn an_async_broker_on_several_disks_warns_that_it_has_no_staging_ring() {
    let first = tempfile::tempdir().unwrap();
    let device = |dir: &tempfile::TempDir| dir.path().metadata().unwrap().dev();
    let others = ["/dev/shm", env!("CARGO_TARGET_TMPDIR")].map(tempfile::tempdir_in);
    let Some(second) = others.into_iter().flatten().find(|it| device(it) != device(&first)) else {
        return report_skipped("there is no second file system");
    };
    let broker = TestServer::broker("a", first.path());
    broker.set_flag("--extra-data-dirs", second.path().display());
    let broker = broker.with_flags(&["--disk-free-bytes=1 MiB", "--flush=async"]).started();
    broker.wait_for_output("there is no staging ring");
}
