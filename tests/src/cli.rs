//! Runs the program `ringmq` against a cluster.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::server::binary;
use std::process::Command;

/// What a command did.
#[derive(Debug)]
pub struct Ran {
    /// Its exit code.
    pub code: Option<i32>,
    /// Its standard output.
    pub out: String,
    /// Its standard error.
    pub err: String,
}

impl Ran {
    /// Runs a command to its end.
    pub fn of(command: &mut Command) -> Ran {
        let output = command.output().expect("the program is there");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ran { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
    }
}

/// Runs a command whose arguments are separated by spaces.
pub fn ringmq(namesrv: &str, line: &str) -> Ran {
    let mut command = Command::new(binary("ringmq"));
    Ran::of(command.args(["--namesrv", namesrv]).args(line.split(' ')))
}

/// The JSON of a command that succeeds.
pub fn json(namesrv: &str, line: &str) -> serde_json::Value {
    let ran = ringmq(namesrv, &format!("{line} -o json"));
    assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
    serde_json::from_str(&ran.out).unwrap_or_else(|_| panic!("{line}: {ran:?}"))
}
