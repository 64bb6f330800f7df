//! Checks that every test that `docs/internals/guarantees.md` names exists.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::files::find_files;
use std::collections::BTreeSet;
use std::path::Path;

const GUARANTEES_PAGE: &str = include_str!("../../../docs/internals/guarantees.md");

/// Whether a file has this test: a function behind an attribute that makes it one.
fn has_test(source: &str, name: &str) -> bool {
    let lines: Vec<&str> = source.lines().map(str::trim).collect();
    let head = format!("fn {name}(");
    let at = lines.iter().position(|line| {
        let line = line.strip_prefix("async ").unwrap_or(line);
        line.starts_with(&head)
    });
    let above = at.map(|at| lines[..at].iter().rev().take_while(|line| line.starts_with('#')));
    above.is_some_and(|mut above| above.any(|line| line.contains("test")))
}

#[test]
fn every_test_that_the_tables_name_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let quoted = GUARANTEES_PAGE.split('`').skip(1).step_by(2);
    let named: BTreeSet<(&str, &str)> = quoted.filter_map(|word| word.split_once("::")).collect();
    assert!(named.len() > 25, "{named:?}");
    for (file, name) in named {
        let path = root.join(file);
        let source = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{file}: {e}"));
        assert!(has_test(&source, name), "{file} has no test {name}");
    }
}

#[test]
fn every_row_names_a_test() {
    let rows = GUARANTEES_PAGE.lines().filter(|line| line.starts_with("| "));
    let rows: Vec<&str> = rows.filter(|line| !line.ends_with("| test |")).collect();
    assert!(rows.len() > 25, "{} rows", rows.len());
    for row in rows {
        let last = row.trim_end_matches(" |").rsplit(" | ").next().unwrap();
        assert!(last.contains(".rs::"), "{row}");
    }
}

#[test]
fn every_promise_that_a_comment_cites_is_on_the_page() {
    let files = find_files(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap(), "rs");
    let mut cited = BTreeSet::new();
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let names = text.lines().filter(|line| line.contains("//")).filter_map(|line| {
            let (_, name) = line.split_once("promise: ")?;
            name.split(|c: char| !c.is_ascii_lowercase() && c != '-').next()
        });
        cited.extend(names.map(str::to_owned));
    }
    assert!(cited.len() >= 10, "{cited:?}");
    for name in cited {
        assert!(GUARANTEES_PAGE.contains(&format!("\n| {name} | ")), "no promise is called {name}");
    }
}
