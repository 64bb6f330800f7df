//! What tests print even if they pass.

use std::fmt::Display;
use std::io::Write;

/// Prints to stderr even if the test passes: the test harness captures only the print macros.
pub fn print_uncaptured(text: impl Display) {
    // One write, so that the lines of parallel tests do not mix.
    let _ = std::io::stderr().write_all(format!("{text}\n").as_bytes());
}

/// Reports that the calling test does not run, because this machine lacks what it needs. The test
/// harness can only call it `ok`, so `.ci/run` lists these lines in its summary.
pub fn report_skipped(reason: impl Display) {
    let thread = std::thread::current();
    print_uncaptured(format_args!("\nskipped: {}: {reason}", thread.name().unwrap_or("a test")));
}

/// Like [`report_skipped`], for a tool that `.ci/run` installs.
///
/// # Panics
///
/// In CI, where the tool must be there.
pub fn report_missing_tool(tool: &str) {
    assert!(std::env::var_os("CI").is_none(), "{tool} is not installed");
    report_skipped(format_args!("{tool} is not installed"));
}
