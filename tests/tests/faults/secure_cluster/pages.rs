//! The commands and files in the pages of `docs/operating`.

/// The text from a heading to the next one.
pub(super) struct Section(String);

impl Section {
    pub(super) fn read(page: &str, heading: &str) -> Section {
        let path = format!("{}/../docs/operating/{page}", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(path).unwrap();
        let rest = text.split(&format!("# {heading}\n")).nth(1);
        let rest = rest.unwrap_or_else(|| panic!("{page} has no heading {heading:?}"));
        Section(rest.split("\n##").next().unwrap().to_owned())
    }

    /// All of its code blocks, so that a new step cannot go untested.
    #[track_caller]
    pub(super) fn blocks<const N: usize>(&self) -> [String; N] {
        let fenced = self.0.split("```").skip(1).step_by(2);
        let blocks: Vec<_> = fenced.map(|it| it.split_once('\n').unwrap().1.to_owned()).collect();
        assert!(!blocks.concat().contains("insecure"), "{blocks:#?}");
        assert_eq!(blocks.len(), N, "{blocks:#?}");
        blocks.try_into().unwrap()
    }

    /// The first code in its prose that begins like this.
    pub(super) fn code(&self, start: &str) -> &str {
        let mut spans = self.0.split("```").step_by(2).flat_map(|prose| prose.split('`'));
        spans.find(|span| span.starts_with(start)).unwrap_or_else(|| panic!("no `{start}`"))
    }

    /// The port in the table row that begins like this.
    pub(super) fn port(&self, row: &str) -> u16 {
        let cells = self.0.split(&format!("\n| {row} | ")).nth(1);
        let cells = cells.unwrap_or_else(|| panic!("no row {row:?}"));
        cells.split([' ', ',']).next().unwrap().parse().unwrap()
    }
}

/// Replaces text that must be there.
#[track_caller]
pub(super) fn replaced(text: &str, from: &str, to: &str) -> String {
    assert!(text.contains(from), "no {from:?} in {text}");
    text.replace(from, to)
}

/// The path in the first line of a TOML block, and the file for a host. Comments such as
/// `# 2 on host-2, 3 on host-3` give the values that differ.
pub(super) fn file_for<'a>(block: &'a str, host: &str) -> (&'a str, String) {
    let (path, settings) = block.strip_prefix("# ").unwrap().split_once('\n').unwrap();
    let own = |line: &str| {
        let (setting, comment) = line.split_once(" # ")?;
        let mut choices = comment.split(", ").filter_map(|choice| choice.split_once(" on "));
        let (value, _) = choices.find(|(_, hosts)| hosts.contains(host))?;
        Some(format!("{} = {value}", setting.split_once(" = ")?.0))
    };
    let lines: Vec<_> = settings.lines().map(|it| own(it).unwrap_or_else(|| it.into())).collect();
    (path, lines.join("\n"))
}
