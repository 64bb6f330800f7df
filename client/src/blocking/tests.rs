//! Tests that need no server.

use super::Client;
use crate::ErrorKind;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn sources(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let (folders, files): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    files.into_iter().chain(folders.iter().flat_map(|folder| sources(folder))).collect()
}

/// Names after `prefix`, at the beginning of a line.
fn methods(text: &str, prefix: &str) -> BTreeSet<String> {
    let lines = text.lines().filter_map(|line| line.trim_start().strip_prefix(prefix));
    let ends = |c: char| c != '_' && !c.is_ascii_alphanumeric();
    lines.filter_map(|line| line.split(ends).next()).map(str::to_owned).collect()
}

#[test]
fn it_has_every_method_of_the_async_api() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let (blocking, others): (Vec<_>, Vec<_>) =
        sources(&root).into_iter().partition(|path| path.starts_with(root.join("blocking")));
    let read = |path: &PathBuf| std::fs::read_to_string(path).unwrap();
    let present: BTreeSet<String> = blocking
        .iter()
        .map(read)
        .flat_map(|text| [methods(&text, "fn "), methods(&text, "pub fn ")])
        .flatten()
        .collect();
    let wanted: BTreeSet<String> = others
        .iter()
        .map(read)
        .flat_map(|text| {
            // Free functions are not methods, and only gateways get any.
            let waiting = methods(&text.replace("\npub async fn ", "\n"), "pub async fn ");
            // Settings of builders.
            let settings = text.split("\nimpl ").filter(|part| {
                let name = part.split([' ', '<']).next().unwrap();
                name.ends_with("Builder") && name != "Builder"
            });
            let settings = settings.flat_map(|part| methods(part, "pub fn ")).collect();
            [waiting, settings]
        })
        .flatten()
        .collect();
    assert!(wanted.len() > 50, "{wanted:?}");
    let missing: Vec<_> = wanted.difference(&present).collect();
    assert!(missing.is_empty(), "add them to client/src/blocking: {missing:?}");
}

#[tokio::test]
async fn an_async_runtime_is_told_what_to_use_instead() {
    let Err(error) = Client::connect("127.0.0.1:9876") else { panic!("it blocked the runtime") };
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.to_string().contains("use ringmq::Client there"), "{error}");
}
