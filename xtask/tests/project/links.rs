//! Links in Markdown files, and paths of manual pages in sources, lead to files and headings that
//! exist. Links to other sites are not followed.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::files::find_files;
use super::markdown::{anchors, links, read, root};
use std::path::{Path, PathBuf};

/// The manual's directory, as sources name it.
const MANUAL: &str = "docs/";

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let pages = find_files(&root(), "md");
    assert!(pages.contains(&root().join("README.md")), "{pages:?}");
    let mut broken = Vec::new();
    for page in pages {
        for (line, target) in links(&read(&page)) {
            broken.extend(broken_link_error(&page, line, page.parent().unwrap(), &target));
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn every_page_that_sources_and_alerts_name_exists() {
    let root = root();
    let mut sources = find_files(&root, "rs");
    sources.push(root.join("tools/assets/alerts.yml"));
    let mut broken = Vec::new();
    let mut count = 0;
    for source in sources {
        for (line, text) in (1..).zip(read(&source).lines()) {
            for target in manual_paths_in_line(text) {
                count += 1;
                broken.extend(broken_link_error(&source, line, &root, target));
            }
        }
    }
    assert!(count > 0, "the alerts name the runbook");
    assert!(broken.is_empty(), "broken paths:\n{}", broken.join("\n"));
}

#[test]
fn the_index_lists_every_page() {
    let manual = root().join(MANUAL);
    let index = manual.join("README.md");
    let listed: Vec<PathBuf> =
        links(&read(&index)).iter().map(|(_, target)| manual.join(target)).collect();
    let mut missing = find_files(&manual, "md");
    missing.retain(|page| *page != index && !listed.contains(page));
    assert!(missing.is_empty(), "{} does not list {missing:#?}", index.display());
}

#[test]
fn links_and_headings_are_read_as_github_reads_them() {
    let page = "# Users & `ACLs`, [too](a.md)\n\
                [![](b.png)](c.md#d \"title\") `[code](no.md)` [web](https://example.org)\n\
                ```sh\n# comment [x](no.md)\n```\n\
                ## Re-try_it\n## Re-try_it\n\
                [label]: e.md\n[label]\n";
    assert_eq!(anchors(page), ["users--acls-too", "re-try_it", "re-try_it-1"]);
    let expected = [(1, "a.md"), (2, "c.md#d"), (2, "b.png"), (9, "e.md")];
    assert_eq!(links(page), expected.map(|(line, target)| (line, target.to_owned())));

    let source = format!("see `{MANUAL}a/b.md#c`, {MANUAL}d.md. Not other{MANUAL}e.md or {MANUAL}");
    assert_eq!(
        manual_paths_in_line(&source),
        [format!("{MANUAL}a/b.md#c"), format!("{MANUAL}d.md")]
    );
}

/// Describes what is wrong with a link `target` in a line of `file`, relative to `base`. `None` if
/// it is valid.
fn broken_link_error(file: &Path, line: usize, base: &Path, target: &str) -> Option<String> {
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let path = if path.is_empty() { file.to_owned() } else { base.join(path) };
    let names_heading = !anchor.is_empty() && path.extension().is_some_and(|own| own == "md");
    let problem = if !path.canonicalize().is_ok_and(|path| path.starts_with(root())) {
        "no such file in the repository"
    } else if names_heading && !anchors(&read(&path)).iter().any(|own| own == anchor) {
        "no such heading"
    } else {
        return None;
    };
    Some(format!("{}:{line}: {target}: {problem}", file.strip_prefix(root()).unwrap().display()))
}

/// The paths of manual pages in a line of source text, with their anchors.
fn manual_paths_in_line(line: &str) -> Vec<&str> {
    line.split(|character: char| !character.is_alphanumeric() && !"/._-#".contains(character))
        .map(|word| word.trim_start_matches(['.', '/']).trim_end_matches('.'))
        .filter(|word| word.starts_with(MANUAL) && (word.ends_with(".md") || word.contains(".md#")))
        .collect()
}
