//! The files of the largest folders import each other in one direction. A subfolder counts as one
//! module with all its files. Methods are not imports: a file may extend a type of a lower one.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::imports::{ImportGraph, find_cycle, sources, words};
use std::path::{Path, PathBuf};

const FOLDERS: [&str; 4] = [
    "client/src/consumer",
    "broker/core/src/fetch",
    "broker/core/src/groups",
    "broker/core/src/pop",
];

/// The first segment of each path that begins with `prefix`, in `use` or elsewhere.
fn names_after<'a>(prefix: &str, code: &'a str) -> Vec<&'a str> {
    let mut names = Vec::new();
    for (at, _) in code.match_indices(prefix).filter(|(at, _)| !code[..*at].ends_with("::")) {
        let rest = &code[at + prefix.len()..];
        let Some(list) = rest.strip_prefix('{') else {
            names.extend(words(rest).next());
            continue;
        };
        let mut depth = 0;
        for path in list.split(';').next().unwrap().split(',') {
            names.extend(words(path).next().filter(|_| depth == 0));
            depth += path.matches('{').count();
            depth = depth.saturating_sub(path.matches('}').count());
        }
    }
    names
}

/// The names that a module takes from `folder`, each with its file. It is `depth` levels below.
fn imported_names(folder: &str, path: &Path, depth: usize) -> Vec<(String, String)> {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        let depth_of = |file: &Path| depth + usize::from(!file.ends_with("mod.rs"));
        return entries.flat_map(|file| imported_names(folder, &file, depth_of(&file))).collect();
    }
    let Some((file, code)) = sources(path).pop() else { return Vec::new() };
    let relative = if depth == 0 { "\nuse ".to_owned() } else { "super::".repeat(depth) };
    let absolute = format!("crate::{}::", folder.rsplit('/').next().unwrap());
    let names = [relative, absolute].into_iter().flat_map(|prefix| names_after(&prefix, &code));
    names.map(|name| (name.to_owned(), file.clone())).collect()
}

fn import_graph(folder: &str) -> ImportGraph {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join(folder);
    let paths = std::fs::read_dir(&root).unwrap().map(|entry| entry.unwrap().path());
    let stem = |path: &Path| path.file_stem().unwrap().to_string_lossy().into_owned();
    let modules: Vec<_> = paths.map(|path| (stem(&path), path)).collect();
    let (_, mod_rs) = sources(&root.join("mod.rs")).remove(0);
    let is_module = |name: &&str| modules.iter().any(|(module, _)| module == name);
    // A name that `mod.rs` re-exports stands for its module. Any other is an item of `mod.rs`.
    let module_of = |name: &str| {
        let mut exports = mod_rs.split(';').filter_map(|it| Some(it.split_once("use ")?.1));
        let export = exports.find(|path| words(path).any(|word| word == name));
        let exporter = export.and_then(|path| words(path).next());
        [name].into_iter().chain(exporter).find(is_module).unwrap_or("mod").to_owned()
    };
    let imports_of = |(module, path): &(String, PathBuf)| {
        let names = imported_names(folder, path, usize::from(module != "mod")).into_iter();
        let others = names.map(|(name, file)| (module_of(&name), file));
        (module.clone(), others.filter(|(other, _)| other != module).collect())
    };
    modules.iter().map(imports_of).collect()
}

#[test]
fn files_of_a_folder_have_no_import_cycle() {
    let mut cycles = Vec::new();
    for folder in FOLDERS {
        let imports = import_graph(folder);
        let count: usize = imports.values().map(|others| others.len()).sum();
        assert!(count > imports.len(), "{folder} has {count} imports");
        let found = imports.keys().filter_map(|module| find_cycle(&imports, module));
        cycles.extend(found.map(|cycle| format!("{folder}: {cycle}")));
    }
    assert!(cycles.is_empty(), "imports in a circle:\n{}", cycles.join("\n"));
}
