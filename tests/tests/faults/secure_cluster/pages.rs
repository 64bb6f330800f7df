//! Extracts commands and files from the pages of `docs/operating`.

/// The text from a heading to the next one.
pub(crate) struct ManualSection(String);

impl ManualSection {
    pub(crate) fn read(page: &str, heading: &str) -> ManualSection {
        let path = format!("{}/../docs/operating/{page}", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(path).unwrap();
        let rest = text.split(&format!("# {heading}\n")).nth(1);
        let rest = rest.unwrap_or_else(|| panic!("{page} has no heading {heading:?}"));
        ManualSection(rest.split("\n##").next().unwrap().to_owned())
    }

    /// Returns the code blocks. There must be exactly `N`, so that a new step cannot go untested.
    #[track_caller]
    pub(crate) fn code_blocks<const N: usize>(&self) -> [String; N] {
        let fenced = self.0.split("```").skip(1).step_by(2);
        let blocks: Vec<_> = fenced.map(|it| it.split_once('\n').unwrap().1.to_owned()).collect();
        assert!(!blocks.concat().contains("insecure"), "{blocks:#?}");
        assert_eq!(blocks.len(), N, "{blocks:#?}");
        blocks.try_into().unwrap()
    }

    /// The first inline code span that starts with `prefix`.
    pub(super) fn inline_code(&self, prefix: &str) -> &str {
        let mut spans = self.0.split("```").step_by(2).flat_map(|prose| prose.split('`'));
        spans.find(|span| span.starts_with(prefix)).unwrap_or_else(|| panic!("no `{prefix}`"))
    }

    /// The port in the table row whose first cell is `row`.
    pub(super) fn port(&self, row: &str) -> u16 {
        let cells = self.0.split(&format!("\n| {row} | ")).nth(1);
        let cells = cells.unwrap_or_else(|| panic!("no row {row:?}"));
        cells.split([' ', ',']).next().unwrap().parse().unwrap()
    }
}

/// Replaces `from` with `to`, and panics if `from` is absent.
#[track_caller]
pub(super) fn replace_required(text: &str, from: &str, to: &str) -> String {
    assert!(text.contains(from), "no {from:?} in {text}");
    text.replace(from, to)
}

/// The path in the first line of a TOML block, and the file for a host. Comments such as
/// `# 2 on host-2, 3 on host-3` give the values that differ.
pub(super) fn config_for_host<'a>(block: &'a str, host: &str) -> (&'a str, String) {
    let (path, settings) = block.strip_prefix("# ").unwrap().split_once('\n').unwrap();
    let host_override = |line: &str| {
        let (setting, comment) = line.split_once(" # ")?;
        let mut choices = comment.split(", ").filter_map(|choice| choice.split_once(" on "));
        let (value, _) = choices.find(|(_, hosts)| hosts.contains(host))?;
        Some(format!("{} = {value}", setting.split_once(" = ")?.0))
    };
    let lines: Vec<_> =
        settings.lines().map(|it| host_override(it).unwrap_or_else(|| it.into())).collect();
    (path, lines.join("\n"))
}
