//! Users' files, as editors, shells and other tools save them.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here fails the test.

mod certificates;
mod import;
mod settings;
mod workloads;

use std::path::Path;

use crate::dev::ringmq;

/// A comment in GBK. The second byte of its last character is a backslash.
const GBK_COMMENT: &[u8] = b"# \xc5\xe4\xd6\xc3\x95\x5c";

/// Variants of a text: with a BOM, with CRLF, in UTF-16, and after a GBK comment.
fn encoding_variants(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![
        format!("\u{feff}{text}").into_bytes(),
        text.replace('\n', "\r\n").into_bytes(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        [GBK_COMMENT, b"\n", text.as_bytes()].concat(),
    ]
}

/// Runs a command in a directory. Returns its stdout and stderr, or its stderr if it fails.
fn run_in(dir: &Path, arguments: &[&str]) -> Result<(String, String), String> {
    let mut command = ringmq();
    command.current_dir(dir).env("XDG_CONFIG_HOME", dir);
    let output = command.args(arguments).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    let stderr = text(output.stderr);
    if output.status.success() { Ok((text(output.stdout), stderr)) } else { Err(stderr) }
}

#[track_caller]
fn assert_contains_all(text: &str, words: &[&str]) {
    for word in words {
        assert!(text.contains(word), "{word:?} is not in: {text}");
    }
}
