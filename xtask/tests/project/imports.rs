//! The top-level modules of a server import each other in one direction, as ARCHITECTURE.md says. A
//! folder counts as one module with all its files, so a circle inside it is a matter of that folder.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

/// By top-level module: those that it imports, each with one file that does so.
type Imports = BTreeMap<String, BTreeMap<String, String>>;

/// The code of a file, or of all files below a folder, without comments and unit tests.
fn sources(path: &Path) -> Vec<(String, String)> {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).unwrap();
        return entries.flat_map(|entry| sources(&entry.unwrap().path())).collect();
    }
    let name = path.file_name().unwrap().to_string_lossy().into_owned();
    if !name.ends_with(".rs") || name == "tests.rs" {
        return Vec::new();
    }
    let source = std::fs::read_to_string(path).unwrap();
    let lines = source.split("#[cfg(test)]\nmod tests {").next().unwrap().lines();
    let code: Vec<&str> = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
    vec![(name, code.join("\n"))]
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// The first name of each path that begins with `crate::`, in `use` or elsewhere.
fn first_names(code: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for rest in code.split("crate::").skip(1) {
        match rest.strip_prefix('{') {
            Some(list) => {
                let paths = list.split(';').next().unwrap().split(',');
                names.extend(paths.filter_map(|path| words(path).next()));
            }
            None => names.extend(words(rest).next()),
        }
    }
    names
}

fn imports(crate_folder: &str) -> Imports {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join(crate_folder);
    let mut files: BTreeMap<String, Vec<(String, String)>> = BTreeMap::new();
    for entry in std::fs::read_dir(root).unwrap() {
        let path = entry.unwrap().path();
        let module = path.file_stem().unwrap().to_string_lossy().into_owned();
        files.entry(module).or_default().extend(sources(&path));
    }
    files.remove("main");
    let (_, lib) = files.remove("lib").unwrap().remove(0);
    // A name that `lib.rs` exports again stands for its module.
    let exports = lib.split("pub use ").skip(1).map(|rest| rest.split(';').next().unwrap());
    let exports: Vec<&str> = exports.map(|path| path.trim_start_matches("crate::")).collect();
    let module_of = |name: &str| {
        let export = exports.iter().find(|path| words(path).any(|word| word == name));
        let exporter = export.and_then(|path| words(path).next());
        [name].into_iter().chain(exporter).find(|m| files.contains_key(*m)).map(str::to_owned)
    };
    let mut imports = Imports::new();
    for (module, sources) in &files {
        let imported = imports.entry(module.clone()).or_default();
        for (file, code) in sources {
            let others = first_names(code).into_iter().filter_map(module_of);
            imported.extend(others.filter(|m| m != module).map(|other| (other, file.clone())));
        }
    }
    imports
}

/// A shortest chain of imports from a module back to itself.
fn circle(imports: &Imports, start: &str) -> Option<String> {
    let (mut seen, mut next) = (BTreeSet::new(), VecDeque::from([(start, String::new())]));
    while let Some((module, chain)) = next.pop_front() {
        for (other, file) in &imports[module] {
            let chain = format!("{chain}{module} ({file}) -> ");
            if other == start {
                return Some(chain + start);
            }
            if seen.insert(other) {
                next.push_back((other, chain));
            }
        }
    }
    None
}

#[test]
fn no_import_leads_in_a_circle_from_folder_to_folder() {
    let mut circles = Vec::new();
    for crate_folder in ["broker/core/src", "broker/src", "namesrv/src", "client/src"] {
        let imports = imports(crate_folder);
        let count: usize = imports.values().map(BTreeMap::len).sum();
        assert!(count > 10, "{crate_folder} has {count} imports");
        let found = imports.keys().filter_map(|module| circle(&imports, module));
        circles.extend(found.map(|circle| format!("{crate_folder}: {circle}")));
    }
    assert!(circles.is_empty(), "imports in a circle:\n{}", circles.join("\n"));
}

#[test]
fn the_protocols_of_the_gateway_know_only_their_base() {
    let gateway = Path::new(env!("CARGO_MANIFEST_DIR")).join("../gateway");
    for protocol in ["rocketmq", "mqtt", "amqp", "http"] {
        let manifest = std::fs::read_to_string(gateway.join(protocol).join("Cargo.toml")).unwrap();
        let used: Vec<_> =
            manifest.lines().filter(|line| line.starts_with("ringmq-gateway")).collect();
        assert_eq!(used, ["ringmq-gateway-base.workspace = true"], "{protocol}");
    }
}
