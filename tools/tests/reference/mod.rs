//! The pages of `docs/reference` that are generated from code are up to date.
//!
//! `INSTA_UPDATE=always cargo test --workspace --test cli reference::` regenerates them.

mod commands;
mod metrics;
mod settings;

/// Compares a page with `generated`, from its first heading on. The text above that heading is not
/// generated.
fn assert_page_is_up_to_date(page: &str, generated: &str) {
    let path = format!("{}/../docs/reference/{page}", env!("CARGO_MANIFEST_DIR"));
    let written = std::fs::read_to_string(&path).unwrap();
    let heading = generated.split_inclusive('\n').next().unwrap();
    let (above, rest) = written.split_at(written.find(heading).expect("the first heading"));
    if std::env::var("INSTA_UPDATE").is_ok_and(|update| update == "always") {
        return std::fs::write(path, format!("{above}{generated}")).unwrap();
    }
    let differing = rest.lines().zip(generated.lines()).find(|(page, code)| page != code);
    assert!(rest == generated, "{page} is outdated, see the top of {}: {differing:#?}", file!());
}

/// Converts a help text to one line of Markdown that is safe in a table cell.
fn to_markdown_line(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    let escaped = line.split('`').enumerate().map(|(at, part)| match at % 2 {
        0 => part.replace('<', "&lt;").replace('*', "\\*"),
        _ => part.to_owned(),
    });
    escaped.collect::<Vec<_>>().join("`")
}
