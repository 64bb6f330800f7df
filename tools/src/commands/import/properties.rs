//! Reads Java's properties format, by the rules of `java.util.Properties.load`.

/// The only characters that the format treats as white space.
const WHITESPACE: [char; 3] = [' ', '\t', '\u{c}'];

/// A key with its value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct JavaProperty {
    /// Number of the property's first line, from 1.
    pub(super) line: usize,
    /// Number of the property's last line.
    pub(super) last_line: usize,
    pub(super) key: String,
    pub(super) value: String,
}

/// Returns the properties in the order of the text, whose lines end with `\n`. The error is the
/// line of a `\u` without four hexadecimal digits.
pub(super) fn parse(text: &str) -> Result<Vec<JavaProperty>, usize> {
    let mut properties = Vec::new();
    let mut joined = String::new();
    let mut first = 0;
    // The empty line ends a continuation at the end of the file.
    for (number, line) in (1..).zip(text.lines().chain([""])) {
        let line = line.trim_start_matches(WHITESPACE);
        if joined.is_empty() {
            // A comment ends with its line, even after a backslash.
            if line.is_empty() || line.starts_with(['#', '!']) {
                continue;
            }
            first = number;
        }
        joined.push_str(line);
        let backslashes = line.len() - line.trim_end_matches('\\').len();
        if backslashes % 2 == 1 {
            joined.pop();
            continue;
        }
        let (key, value) = split_key_value(&joined);
        let (key, value) = unescape(key).zip(unescape(value)).ok_or(first)?;
        let last_line = if line.is_empty() { number - 1 } else { number };
        properties.push(JavaProperty { line: first, last_line, key, value });
        joined.clear();
    }
    Ok(properties)
}

/// The key ends at the first blank, `=` or `:` that is not escaped.
fn split_key_value(line: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let end = line.find(|character: char| {
        let ends =
            !is_escaped && (matches!(character, '=' | ':') || WHITESPACE.contains(&character));
        is_escaped = !is_escaped && character == '\\';
        ends
    });
    let (key, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(WHITESPACE);
    (key, rest.strip_prefix(['=', ':']).unwrap_or(rest).trim_start_matches(WHITESPACE))
}

fn unescape(text: &str) -> Option<String> {
    // Two escapes can form a UTF-16 surrogate pair.
    let mut units = Vec::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(mut character) = characters.next() {
        if character == '\\' {
            character = match characters.next()? {
                'u' => {
                    let mut digits = (0..4).map(|_| characters.next()?.to_digit(16));
                    units.push(digits.try_fold(0, |unit, digit| Some(unit * 16 + digit? as u16))?);
                    continue;
                }
                't' => '\t',
                'n' => '\n',
                'r' => '\r',
                'f' => '\u{c}',
                other => other,
            };
        }
        units.extend_from_slice(character.encode_utf16(&mut [0; 2]));
    }
    Some(String::from_utf16_lossy(&units))
}
