//! Reads the Markdown files of the repository.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag, TagEnd};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

pub(super) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().unwrap()
}

pub(super) fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

/// The targets of relative links and images, with their line numbers.
pub(super) fn links(page: &str) -> Vec<(usize, String)> {
    let links = Parser::new(page).into_offset_iter().filter_map(|(event, range)| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
            Some((1 + page[..range.start].matches('\n').count(), dest_url.to_string()))
        }
        _ => None,
    });
    links.filter(|(_, target)| !target.contains(':')).collect()
}

/// The anchors that GitHub gives the headings of a page.
pub(super) fn anchors(page: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    let mut heading = String::new();
    for event in Parser::new(page) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::End(TagEnd::Heading(_)) => {
                let mut slug = heading.to_lowercase().replace(' ', "-");
                slug.retain(|character| character.is_alphanumeric() || "-_".contains(character));
                let numbered = (1..).map(|count| format!("{slug}-{count}"));
                let mut candidates = [slug.clone()].into_iter().chain(numbered);
                let anchor = candidates.find(|own| !found.contains(own)).unwrap();
                found.push(anchor);
            }
            _ => {}
        }
    }
    found
}

/// The fenced code blocks, each with its language.
pub(super) fn code_blocks(page: &str) -> Vec<&str> {
    let blocks = Parser::new(page).into_offset_iter().filter(|(event, _)| {
        matches!(event, Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(_))))
    });
    blocks.map(|(_, range)| &page[range]).collect()
}

/// The code spans of the prose.
pub(super) fn code_spans(page: &str) -> BTreeSet<String> {
    let spans = Parser::new(page).filter_map(|event| match event {
        Event::Code(code) => Some(code.to_string()),
        _ => None,
    });
    spans.collect()
}
