//! Reads the Markdown files of the repository.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

pub(super) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().unwrap()
}

pub(super) fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

/// The lines outside fenced code blocks, with their numbers.
fn prose_lines(page: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    (1..).zip(page.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// The targets of relative links, images and link definitions, with their line numbers.
pub(super) fn links(page: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    // A code span may continue on the next line, but not in the next paragraph.
    let mut is_code = false;
    for (number, line) in prose_lines(page) {
        is_code &= !line.trim().is_empty();
        let mut text = String::new();
        for character in line.chars() {
            is_code ^= character == '`';
            if !is_code {
                text.push(character);
            }
        }
        let inline = text.split("](").skip(1);
        let defined = text.split_once("]: ").filter(|(label, _)| {
            label.starts_with('[') && !label.starts_with("[^") && !label.contains(']')
        });
        for rest in inline.chain(defined.map(|(_, rest)| rest)) {
            let target = rest.split([')', ' ']).next().unwrap();
            if !target.contains(':') {
                found.push((number, target.to_owned()));
            }
        }
    }
    found
}

/// The anchors that GitHub gives the headings of a page.
pub(super) fn anchors(page: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for (_, line) in prose_lines(page).filter(|(_, line)| line.starts_with('#')) {
        let Some(heading) = line.trim_start_matches('#').strip_prefix(' ') else { continue };
        // Only the text of a link counts.
        let mut parts = heading.trim().split("](");
        let mut text = parts.next().unwrap().to_owned();
        text.extend(parts.map(|part| part.split_once(')').map_or(part, |(_, after)| after)));
        let mut slug = text.to_lowercase().replace(' ', "-");
        slug.retain(|character| character.is_alphanumeric() || "-_".contains(character));
        let numbered = (1..).map(|count| format!("{slug}-{count}"));
        let anchor = [slug.clone()].into_iter().chain(numbered).find(|own| !found.contains(own));
        found.push(anchor.unwrap());
    }
    found
}

/// The fenced code blocks, each with its language.
pub(super) fn code_blocks(page: &str) -> Vec<&str> {
    page.split("```").skip(1).step_by(2).collect()
}

/// The code spans of the prose. A line break in a span counts as a space.
pub(super) fn code_spans(page: &str) -> BTreeSet<String> {
    let prose = Vec::from_iter(prose_lines(page).map(|(_, line)| line.trim())).join(" ");
    prose.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}
