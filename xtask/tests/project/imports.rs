//! The top-level folders, and the top-level modules of a server, import each other in one direction,
//! as ARCHITECTURE.md says. A directory counts as one module with all its files, so cycles inside it
//! are not checked.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use super::files::find_files;

/// The top-level folders with crates. Each imports only itself and those before it.
const FOLDERS: [&str; 10] = [
    "schema", "common", "namesrv", "broker", "client", "gateway", "bench", "tools", "tests",
    "xtask",
];

/// For each top-level module, the modules that it imports, each with one file that does so.
pub(crate) type ImportGraph = BTreeMap<String, BTreeMap<String, String>>;

/// The code of a file, or of all files below a directory, without comments and unit tests.
pub(crate) fn sources(path: &Path) -> Vec<(String, String)> {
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

pub(crate) fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// The first segment of each path that begins with `crate::`, in `use` or elsewhere.
fn imported_top_level_modules(code: &str) -> Vec<&str> {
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

fn import_graph(crate_dir: &str) -> ImportGraph {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join(crate_dir);
    let mut files: BTreeMap<String, Vec<(String, String)>> = BTreeMap::new();
    for entry in std::fs::read_dir(root).unwrap() {
        let path = entry.unwrap().path();
        let module = path.file_stem().unwrap().to_string_lossy().into_owned();
        files.entry(module).or_default().extend(sources(&path));
    }
    files.remove("main");
    let (_, lib) = files.remove("lib").unwrap().remove(0);
    // A name that `lib.rs` re-exports stands for its module.
    let exports = lib.split("pub use ").skip(1).map(|rest| rest.split(';').next().unwrap());
    let exports: Vec<&str> = exports.map(|path| path.trim_start_matches("crate::")).collect();
    let module_of = |name: &str| {
        let export = exports.iter().find(|path| words(path).any(|word| word == name));
        let exporter = export.and_then(|path| words(path).next());
        [name].into_iter().chain(exporter).find(|m| files.contains_key(*m)).map(str::to_owned)
    };
    let mut imports = ImportGraph::new();
    for (module, sources) in &files {
        let imported = imports.entry(module.clone()).or_default();
        for (file, code) in sources {
            let others = imported_top_level_modules(code).into_iter().filter_map(module_of);
            imported.extend(others.filter(|m| m != module).map(|other| (other, file.clone())));
        }
    }
    imports
}

/// A shortest chain of imports from a module back to itself.
pub(crate) fn find_cycle(imports: &ImportGraph, start: &str) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut next = VecDeque::from([(start, String::new())]);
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
fn top_level_modules_have_no_import_cycle() {
    let mut cycles = Vec::new();
    for crate_dir in ["broker/core/src", "broker/src", "namesrv/src", "client/src"] {
        let imports = import_graph(crate_dir);
        let count: usize = imports.values().map(BTreeMap::len).sum();
        assert!(count > 10, "{crate_dir} has {count} imports");
        let found = imports.keys().filter_map(|module| find_cycle(&imports, module));
        cycles.extend(found.map(|cycle| format!("{crate_dir}: {cycle}")));
    }
    assert!(cycles.is_empty(), "imports in a circle:\n{}", cycles.join("\n"));
}

#[test]
fn gateway_protocols_depend_only_on_the_base_crate() {
    let gateway = Path::new(env!("CARGO_MANIFEST_DIR")).join("../gateway");
    for protocol in ["rocketmq", "mqtt", "amqp", "http"] {
        let manifest = std::fs::read_to_string(gateway.join(protocol).join("Cargo.toml")).unwrap();
        let used: Vec<_> =
            manifest.lines().filter(|line| line.starts_with("ringmq-gateway")).collect();
        assert_eq!(used, ["ringmq-gateway-base.workspace = true"], "{protocol}");
    }
}

/// For each crate's name: its folder, relative to the root, and the crates of RingMQ that it imports.
type CrateImports = BTreeMap<String, (String, BTreeSet<String>)>;

/// Reads all manifests. The two crates that exist for the tests of any crate count only outside of
/// `dev-dependencies`.
fn crate_imports() -> CrateImports {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut crates = CrateImports::new();
    for manifest in find_files(root, "toml").iter().filter(|it| it.ends_with("Cargo.toml")) {
        let text = std::fs::read_to_string(manifest).unwrap();
        let Some((_, package)) = text.split_once("[package]\nname = \"") else { continue };
        let mut imported = BTreeSet::new();
        for (title, lines) in text.split("\n[").filter_map(|table| table.split_once("]\n")) {
            let names = lines.lines().filter_map(|line| line.split(['.', ' ']).next());
            let is_test_support = |name: &str| {
                title.ends_with("dev-dependencies") && name.starts_with("ringmq-test-")
            };
            let names = names.filter(|name| name.starts_with("ringmq") && !is_test_support(name));
            imported.extend(names.filter(|_| title.ends_with("dependencies")).map(str::to_owned));
        }
        let folder = manifest.parent().unwrap().strip_prefix(root).unwrap().display().to_string();
        crates.insert(package.split('"').next().unwrap().to_owned(), (folder, imported));
    }
    crates
}

#[test]
fn only_the_program_imports_a_higher_folder() {
    let crates = crate_imports();
    let rank = |folder: &str| {
        // The core's tests are a crate of their own, which uses the simulation.
        let top =
            if folder.ends_with("/tests") { "tests" } else { folder.split('/').next().unwrap() };
        FOLDERS.iter().position(|it| *it == top).unwrap_or_else(|| panic!("{top} has no rank"))
    };
    let mut upwards = Vec::new();
    for (folder, imported) in crates.values() {
        let higher =
            imported.iter().map(|name| &crates[name].0).filter(|it| rank(it) > rank(folder));
        upwards.extend(higher.map(|other| format!("{folder} -> {other}")));
    }
    assert_eq!(upwards, ["client/cli -> tools"]);
}

#[test]
fn only_the_tools_link_the_offline_crate_and_the_client_links_no_server() {
    let crates = crate_imports();
    let users = crates.values().filter(|(_, imported)| imported.contains("ringmq-offline"));
    assert_eq!(Vec::from_iter(users.map(|(folder, _)| folder)), ["tools"]);
    for name in ["ringmq", "ringmq-inspect", "ringmq-terminal"] {
        let mut folders = crates[name].1.iter().map(|other| &crates[other].0);
        assert_eq!(
            folders.find(|it| it.starts_with("broker") || it.starts_with("namesrv")),
            None,
            "{name}"
        );
    }
}
