//! Each Chinese page was translated from the present text of its original, and has the same code,
//! headings and links.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::files::find_files;
use super::markdown::{anchors, code_blocks, code_spans, links, read, root};
use std::path::{Path, PathBuf};

/// "Translated by a model", as each page tells its readers.
const MODEL_NOTICE: &str = "由模型翻译";

/// A translated page, with what its first line says: `<!-- original: PATH, CRC-32: HEX -->`.
struct Translation {
    path: PathBuf,
    original: PathBuf,
    original_checksum: String,
}

impl Translation {
    fn read_all() -> Vec<Translation> {
        let pages = find_files(&root().join("docs/zh"), "md");
        assert!(!pages.is_empty());
        pages.into_iter().map(Translation::read).collect()
    }

    fn read(path: PathBuf) -> Translation {
        let page = read(&path);
        let source = page.strip_prefix("<!-- original: ").and_then(|rest| rest.split_once(" -->"));
        let Some((original, checksum)) = source.and_then(|(it, _)| it.split_once(", CRC-32: "))
        else {
            panic!("{} must begin with <!-- original: PATH, CRC-32: HEX -->", path.display());
        };
        Translation {
            original: root().join(original),
            original_checksum: checksum.to_owned(),
            path,
        }
    }
}

#[test]
fn no_original_has_changed_since_it_was_translated() {
    let mut outdated = Vec::new();
    for Translation { path, original, original_checksum } in Translation::read_all() {
        let checksum = format!("{:08x}", crc32fast::hash(read(&original).as_bytes()));
        if checksum != original_checksum {
            let (path, original) = (path.display(), original.display());
            outdated
                .push(format!("{path}: translate the changes of {original}, and name {checksum}"));
        }
    }
    assert!(outdated.is_empty(), "{}", outdated.join("\n"));
}

#[test]
fn a_translation_has_the_code_and_the_links_of_its_original() {
    let all = Translation::read_all();
    for Translation { path, original, .. } in &all {
        let (page, english, name) = (read(path), read(original), path.display());
        assert!(page.contains(MODEL_NOTICE), "{name} does not say who translated it");
        assert_eq!(code_blocks(&page), code_blocks(&english), "{name}");
        assert_eq!(code_spans(&page), code_spans(&english), "{name}");
        assert_eq!(anchors(&page).len(), anchors(&english).len(), "the headings of {name}");
        assert_eq!(link_targets(path, &all), link_targets(original, &all), "{name}");
    }
}

/// Where the links of a page lead: the English file, and the number of the heading. They are
/// sorted, because a translation has its own word order.
fn link_targets(page: &Path, all: &[Translation]) -> Vec<(PathBuf, Option<usize>)> {
    let resolve = |target: &str| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        let file = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
        let file = file.canonicalize().unwrap_or_else(|error| panic!("{target}: {error}"));
        let headings = if anchor.is_empty() { Vec::new() } else { anchors(&read(&file)) };
        let translation = all.iter().find(|it| it.path == file);
        let english = translation.map_or(file, |it| it.original.clone());
        (english, headings.iter().position(|it| it == anchor))
    };
    let mut targets = Vec::from_iter(links(&read(page)).iter().map(|(_, it)| resolve(it)));
    targets.sort();
    targets
}
