//! Files of the servers import each other in one direction, as ARCHITECTURE.md says: a circle inside a folder is a matter of
//! that folder, and there is none from folder to folder.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A file of a crate.
struct Module {
    /// Path of its folder as a module; empty for the crate's own.
    folder: String,
    imports: BTreeSet<String>,
}

type Modules = BTreeMap<String, Module>;

/// Reads the sources below a folder: module, its folder, and its text.
fn read(folder: &Path, inside: &str, sources: &mut Vec<(String, String, String)>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        let inner = if inside.is_empty() { name.clone() } else { format!("{inside}::{name}") };
        if path.is_dir() {
            read(&path, &inner, sources);
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            let module = if name == "mod" { inside.to_owned() } else { inner };
            let source = std::fs::read_to_string(&path).unwrap();
            // Unit tests may use everything.
            let source = source.split("#[cfg(test)]\nmod tests").next().unwrap();
            sources.push((module, inside.to_owned(), source.to_owned()));
        }
    }
}

fn modules(crate_folder: &str) -> Modules {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut sources = Vec::new();
    read(&root.join(crate_folder), "", &mut sources);
    sources.retain(|(module, ..)| module != "lib" && module != "main");
    let names: BTreeSet<String> = sources.iter().map(|(module, ..)| module.clone()).collect();
    let target = |line: &str| {
        let mut path = line.strip_prefix("use crate::")?.split(['{', ';', ' ']).next()?;
        while !names.contains(path) {
            path = path.rsplit_once("::")?.0;
        }
        Some(path.to_owned())
    };
    let with_imports = |(module, folder, source): (String, String, String)| {
        let imports = source.lines().filter_map(target).filter(|other| *other != module);
        let imports = imports.collect();
        (module, Module { folder, imports })
    };
    sources.into_iter().map(with_imports).collect()
}

/// Whether both are in one folder, or one is in the other's.
fn are_together(modules: &Modules, one: &str, other: &str) -> bool {
    let (ones, others) = (&modules[one].folder, &modules[other].folder);
    ones == others || ones == other || others == one
}

fn reaches(modules: &Modules, from: &str, to: &str) -> bool {
    let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
    while let Some(module) = next.pop() {
        if module == to {
            return true;
        }
        if seen.insert(module) {
            next.extend(modules[module].imports.iter().map(String::as_str));
        }
    }
    false
}

#[test]
fn no_import_leads_in_a_circle_from_folder_to_folder() {
    let mut circles = Vec::new();
    for crate_folder in ["broker/core/src", "broker/src", "namesrv/src"] {
        let modules = modules(crate_folder);
        let count: usize = modules.values().map(|module| module.imports.len()).sum();
        assert!(count > 10, "{crate_folder} has {count} imports");
        for (name, module) in &modules {
            let outside =
                module.imports.iter().filter(|other| !are_together(&modules, other, name));
            let back = outside.filter(|other| reaches(&modules, other, name));
            circles.extend(back.map(|other| format!("{crate_folder}: {name} -> {other}")));
        }
    }
    assert!(circles.is_empty(), "imports in a circle:\n{}", circles.join("\n"));
}
