//! Tests that need no server.

use super::Client;
use crate::ErrorKind;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn source_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let (dirs, files): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    files.into_iter().chain(dirs.iter().flat_map(|dir| source_files(dir))).collect()
}

/// Names after `prefix`, at the beginning of a line.
fn method_names(text: &str, prefix: &str) -> BTreeSet<String> {
    let lines = text.lines().filter_map(|line| line.trim_start().strip_prefix(prefix));
    let ends = |c: char| c != '_' && !c.is_ascii_alphanumeric();
    lines.filter_map(|line| line.split(ends).next()).map(str::to_owned).collect()
}

#[test]
fn it_has_every_method_of_the_async_api() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let (blocking, others): (Vec<_>, Vec<_>) =
        source_files(&root).into_iter().partition(|path| path.starts_with(root.join("blocking")));
    let read = |path: &PathBuf| std::fs::read_to_string(path).unwrap();
    let present: BTreeSet<String> = blocking
        .iter()
        .map(read)
        .flat_map(|text| [method_names(&text, "fn "), method_names(&text, "pub fn ")])
        .flatten()
        .collect();
    let expected: BTreeSet<String> = others
        .iter()
        .map(read)
        .flat_map(|text| {
            // Free functions are not methods, and only gateways get any.
            let waiting = method_names(&text.replace("\npub async fn ", "\n"), "pub async fn ");
            // Settings of builders.
            let settings = text.split("\nimpl ").filter(|part| {
                let name = part.split([' ', '<']).next().unwrap();
                name.ends_with("Builder") && name != "Builder"
            });
            let settings = settings.flat_map(|part| method_names(part, "pub fn ")).collect();
            [waiting, settings]
        })
        .flatten()
        .collect();
    assert!(expected.len() > 50, "{expected:?}");
    let missing: Vec<_> = expected.difference(&present).collect();
    assert!(missing.is_empty(), "add them to client/src/blocking: {missing:?}");
}

#[tokio::test]
async fn an_async_runtime_is_told_what_to_use_instead() {
    let Err(error) = Client::connect("127.0.0.1:9876") else { panic!("it blocked the runtime") };
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.to_string().contains("use ringmq::Client there"), "{error}");
}
