//! Runs a history's backups against a store that fails, from a host whose clock may be wrong.

use crate::command_line::RunningCommand;
use crate::servers::DriverResult;
use ringmq_tests::backup::BackupCommandRunner;
use ringmq_tests::fake_s3::{FakeS3, StoreFaults};
use ringmq_tests::random::SeededRng;
use std::path::PathBuf;

const CLOCK_ERRORS_S: [i64; 3] = [0, 2 * 86_400, -2 * 86_400];

pub(crate) struct FaultyBackups {
    store: FakeS3,
    host: BackupCommandRunner,
    random: SeededRng,
}

impl FaultyBackups {
    pub(crate) fn new(seed: u64, directory: PathBuf) -> FaultyBackups {
        let store = FakeS3::start(seed);
        let mut random = SeededRng::new(seed);
        store.bucket().listing.page_keys = *random.pick(&[1000, 2]);
        let host = BackupCommandRunner { directory, endpoint: store.address };
        FaultyBackups { store, host, random }
    }

    /// Runs the two commands of a backup step. An error means that one did not outlast transient
    /// faults.
    pub(crate) fn upload_and_download(&mut self, upload: &str, download: &str) -> DriverResult {
        // An earlier round, which may fail halfway, or leave a point that is dated after the next.
        let failing_percent = *self.random.pick(&[0, 10, 30]);
        _ = self.run(upload, StoreFaults { failing_percent, ..StoreFaults::default() });
        for (line, request) in [(upload, "PUT"), (download, "GET /b/")] {
            let faults = StoreFaults::draw_transient(&mut self.random, request);
            self.run(line, faults)?;
        }
        Ok(())
    }

    fn run(&mut self, line: &str, faults: StoreFaults) -> DriverResult {
        let clock_error_s = *self.random.pick(&CLOCK_ERRORS_S);
        let conditions = format!("{line}, clock {clock_error_s:+} s, {faults:?}");
        self.store.bucket().faults = faults;
        let arguments = line.trim_start_matches("log ");
        let mut command = self.host.command_with_clock_error(arguments, clock_error_s);
        let finished = RunningCommand::spawn(&mut command).finish();
        finished.map(drop).map_err(|error| format!("{conditions}: {error}").into())
    }
}
