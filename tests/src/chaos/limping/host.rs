//! The disk and the clock of a server's host, which limp on command.

use super::switches::{FaultSwitch, SWITCH_COUNT, SWITCHES_VARIABLE};
use ringmq_test_kit::{TestServer, example};
use std::fs::File;
use std::os::unix::fs::FileExt;

const LIBRARY: &str = "ringmq_test_faults";

/// The switches of one server. They outlast its restarts.
#[derive(Debug)]
pub(super) struct LimpingHost(File);

impl LimpingHost {
    /// Loads the library of faults into the next starts of a server. All switches are off.
    pub(super) fn attach(server: &TestServer) -> LimpingHost {
        let library = example(LIBRARY).with_file_name(format!("lib{LIBRARY}.so"));
        // The loader would only print a warning.
        assert!(library.exists(), "{} is missing: build the examples", library.display());
        let path = server.directory().with_extension("switches");
        let file = File::create(&path).expect("there is space");
        let host = LimpingHost(file);
        host.heal();
        server.set_env("LD_PRELOAD", library);
        server.set_env(SWITCHES_VARIABLE, path);
        host
    }

    /// Begins a fault.
    pub(super) fn set(&self, switch: FaultSwitch, value: u8) {
        self.0.write_all_at(&[value], switch as u64).expect("it is a file");
    }

    /// Ends all faults.
    pub(super) fn heal(&self) {
        self.0.write_all_at(&[0; SWITCH_COUNT], 0).expect("there is space");
    }
}
