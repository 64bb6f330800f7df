//! Users' files, as editors, shells and other tools save them.

mod certificates;
mod import;
mod settings;
mod workloads;

use std::path::Path;

use ringmq_test_kit::{CliCommand, CommandOutput};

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
    let command = CliCommand::default().args(arguments).current_dir(dir);
    let CommandOutput { code, stdout, stderr } = command.env("XDG_CONFIG_HOME", dir).output();
    if code == Some(0) { Ok((stdout, stderr)) } else { Err(stderr) }
}

#[track_caller]
fn assert_contains_all(text: &str, words: &[&str]) {
    for word in words {
        assert!(text.contains(word), "{word:?} is not in: {text}");
    }
}
