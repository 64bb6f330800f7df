//! Formats message bodies for display.
//!
//! Invariant: JSON numbers and strings stay as they were sent. Only the whitespace between them
//! changes, so that no long number is rounded.

use serde::de::IgnoredAny;
use std::fmt::Write as _;

/// Maximum body bytes that a page shows. The rest can be downloaded.
const SHOWN_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a page including the message body, before compression. Escapes and indentation
/// can make a body many times longer than it is.
const PAGE_BYTES_MAX: usize = 480_000;
/// Sizes of the longest HTML escape, and of the markup around a JSON string.
const ESCAPE_BYTES: usize = "&#60;".len();
const MARKUP_BYTES: usize = r#"<span class="s"></span>"#.len();
const HEX_ROW_BYTES: usize = 16;

/// How a body is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyFormat {
    Json,
    Text,
    Hex,
}

/// A span of a formatted body. JSON strings are highlighted.
pub(super) struct BodySpan {
    pub(super) is_text: bool,
    pub(super) text: String,
}

impl BodyFormat {
    pub(super) const ALL: [(BodyFormat, &'static str, &'static str); 3] = [
        (BodyFormat::Json, "json", "JSON"),
        (BodyFormat::Text, "text", "Text"),
        (BodyFormat::Hex, "hex", "Hex"),
    ];

    /// The requested format, or else the one that fits the body.
    pub(super) fn select(requested: &str, body: &[u8]) -> BodyFormat {
        let found = BodyFormat::ALL.into_iter().find(|(_, name, _)| *name == requested);
        match found {
            Some((format, ..)) => format,
            None if is_json(body) => BodyFormat::Json,
            None if std::str::from_utf8(body).is_ok() => BodyFormat::Text,
            None => BodyFormat::Hex,
        }
    }
}

fn is_json(body: &[u8]) -> bool {
    let first = body.iter().find(|byte| !byte.is_ascii_whitespace());
    matches!(first, Some(b'{' | b'[')) && serde_json::from_slice::<IgnoredAny>(body).is_ok()
}

/// Formats at most [`SHOWN_BYTES_MAX`] bytes of a body.
fn format_body(format: BodyFormat, body: &[u8]) -> Vec<BodySpan> {
    let prefix = &body[..body.len().min(SHOWN_BYTES_MAX)];
    let plain = |text| vec![BodySpan { is_text: false, text }];
    match format {
        BodyFormat::Hex => plain(hex_dump(prefix)),
        BodyFormat::Json if is_json(body) => indent_json(&String::from_utf8_lossy(prefix)),
        _ => plain(String::from_utf8_lossy(prefix).into_owned()),
    }
}

/// Formats a body to fit into a page that already has `page_bytes`. Also returns a note if it was
/// truncated.
pub(super) fn format_to_fit(
    format: BodyFormat,
    body: &[u8],
    page_bytes: usize,
) -> (Vec<BodySpan>, String) {
    let mut pieces = format_body(format, body);
    let size = crate::text::bytes(body.len() as u64);
    let mut left = PAGE_BYTES_MAX.saturating_sub(page_bytes);
    for at in 0..pieces.len() {
        let piece = &mut pieces[at];
        left = left.saturating_sub(if piece.is_text { MARKUP_BYTES } else { 0 });
        let end = piece.text.char_indices().find(|(_, character)| {
            let is_escaped = matches!(character, '<' | '>' | '&' | '"' | '\'');
            left =
                left.saturating_sub(if is_escaped { ESCAPE_BYTES } else { character.len_utf8() });
            left == 0
        });
        if let Some((end, _)) = end {
            piece.text.truncate(end);
            pieces.truncate(at + 1);
            return (pieces, format!("The beginning of {size}"));
        }
    }
    let note = (body.len() > SHOWN_BYTES_MAX).then(|| format!("The first 64 KiB of {size}"));
    (pieces, note.unwrap_or_default())
}

fn hex_dump(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() * 5);
    for (row, part) in bytes.chunks(HEX_ROW_BYTES).enumerate() {
        // Writing to a string cannot fail.
        let _ = write!(text, "{:08x} ", row * HEX_ROW_BYTES);
        for byte in part {
            let _ = write!(text, " {byte:02x}");
        }
        text.extend(std::iter::repeat_n("   ", HEX_ROW_BYTES - part.len()));
        text.push_str("  ");
        let visible = |byte: &u8| if (32..127).contains(byte) { char::from(*byte) } else { '.' };
        text.extend(part.iter().map(visible));
        text.push('\n');
    }
    text
}

/// Indents valid JSON, which may have been truncated.
fn indent_json(json: &str) -> Vec<BodySpan> {
    let mut pieces = Vec::new();
    let mut text = String::new();
    let mut depth = 0_usize;
    let mut characters = json.chars().peekable();
    // Deeply nested JSON must not become much longer than it is.
    let line = |text: &mut String, depth: usize| {
        text.push('\n');
        text.extend(std::iter::repeat_n("  ", depth.min(32)));
    };
    while let Some(character) = characters.next() {
        match character {
            '"' => {
                let mut inside = String::from('"');
                let mut is_escaped = false;
                for next in characters.by_ref() {
                    inside.push(next);
                    if next == '"' && !is_escaped {
                        break;
                    }
                    is_escaped = next == '\\' && !is_escaped;
                }
                let before = std::mem::take(&mut text);
                pieces.push(BodySpan { is_text: false, text: before });
                pieces.push(BodySpan { is_text: true, text: inside });
            }
            '{' | '[' => {
                text.push(character);
                while characters.next_if(|next| next.is_ascii_whitespace()).is_some() {}
                if let Some(end) = characters.next_if(|next| matches!(next, '}' | ']')) {
                    text.push(end);
                } else {
                    depth += 1;
                    line(&mut text, depth);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                line(&mut text, depth);
                text.push(character);
            }
            ',' => {
                text.push(',');
                line(&mut text, depth);
            }
            ':' => text.push_str(": "),
            blank if blank.is_ascii_whitespace() => {}
            other => text.push(other),
        }
    }
    pieces.push(BodySpan { is_text: false, text });
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;

    fn formatted_text(format: BodyFormat, body: &[u8]) -> String {
        format_body(format, body).into_iter().map(|piece| piece.text).collect()
    }

    #[test]
    fn json_is_indented_and_its_numbers_stay() {
        let body = br#"{"id":12345678901234567890123,"a":[1.10, {}],"t":"x\"{,","e":[ ]}"#;
        assert_eq!(BodyFormat::select("", body), BodyFormat::Json);
        let shown = "{\n  \"id\": 12345678901234567890123,\n  \"a\": [\n    1.10,\n    {}\n  ],\n  \"t\": \"x\\\"{,\",\n  \"e\": []\n}";
        assert_eq!(formatted_text(BodyFormat::Json, body), shown);
        assert_eq!(formatted_text(BodyFormat::Json, b"no json"), "no json");
    }

    #[test]
    fn other_bodies_are_text_or_hex() {
        assert_eq!(BodyFormat::select("", b"4711"), BodyFormat::Text);
        assert_eq!(BodyFormat::select("", &[0xff, b'a']), BodyFormat::Hex);
        assert_eq!(BodyFormat::select("hex", b"a"), BodyFormat::Hex);
        let shown = formatted_text(BodyFormat::Hex, &[0xff, b'a']);
        assert!(shown.starts_with("00000000  ff 61 ") && shown.ends_with("  .a\n"), "{shown}");
    }

    #[test]
    fn a_long_body_is_truncated_and_hostile_json_stays_short() {
        assert_eq!(
            formatted_text(BodyFormat::Text, &vec![b'a'; SHOWN_BYTES_MAX + 5]).len(),
            SHOWN_BYTES_MAX
        );
        let deep = ["[".repeat(100), "]".repeat(100)].concat();
        assert!(formatted_text(BodyFormat::Json, deep.as_bytes()).len() < 100 * 2 * 66);
    }
}
