//! Bodies of messages as text that people read.
//!
//! Invariant: numbers and texts of JSON stay as they were sent. Only blanks between them change, so
//! that no long number is rounded.

use serde::de::IgnoredAny;
use std::fmt::Write as _;

/// Most bytes that a page shows. The rest can be downloaded.
const SHOWN_MAX: usize = 64 << 10;
/// What a page may have with its body, before compression. Escapes and indentation can make a body
/// many times longer than it is.
const PAGE_BYTES_MAX: usize = 480_000;
/// Longest escape of a character, and the markup around a text of JSON.
const ESCAPE_BYTES: usize = "&#60;".len();
const MARKUP_BYTES: usize = r#"<span class="s"></span>"#.len();
const HEX_ROW: usize = 16;

/// How a body is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Json,
    Text,
    Hex,
}

/// A part of a body; texts of JSON have a colour.
pub(super) struct Piece {
    pub(super) is_text: bool,
    pub(super) text: String,
}

impl Form {
    pub(super) const ALL: [(Form, &'static str, &'static str); 3] =
        [(Form::Json, "json", "JSON"), (Form::Text, "text", "Text"), (Form::Hex, "hex", "Hex")];

    /// The form that is asked for, or the one that fits the body.
    pub(super) fn of(asked: &str, body: &[u8]) -> Form {
        let found = Form::ALL.into_iter().find(|(_, name, _)| *name == asked);
        match found {
            Some((form, ..)) => form,
            None if is_json(body) => Form::Json,
            None if std::str::from_utf8(body).is_ok() => Form::Text,
            None => Form::Hex,
        }
    }
}

fn is_json(body: &[u8]) -> bool {
    let begins = body.iter().find(|byte| !byte.is_ascii_whitespace());
    matches!(begins, Some(b'{' | b'[')) && serde_json::from_slice::<IgnoredAny>(body).is_ok()
}

/// Returns at most [`SHOWN_MAX`] bytes of a body in this form.
fn pieces(form: Form, body: &[u8]) -> Vec<Piece> {
    let cut = &body[..body.len().min(SHOWN_MAX)];
    let plain = |text| vec![Piece { is_text: false, text }];
    match form {
        Form::Hex => plain(hex(cut)),
        Form::Json if is_json(body) => indented(&String::from_utf8_lossy(cut)),
        _ => plain(String::from_utf8_lossy(cut).into_owned()),
    }
}

/// The body for a page that has `page_bytes` without it, and a note if that is not all of it.
pub(super) fn fitted(form: Form, body: &[u8], page_bytes: usize) -> (Vec<Piece>, String) {
    let mut pieces = pieces(form, body);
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
    let note = (body.len() > SHOWN_MAX).then(|| format!("The first 64 KiB of {size}"));
    (pieces, note.unwrap_or_default())
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() * 5);
    for (row, part) in bytes.chunks(HEX_ROW).enumerate() {
        // Writing to a string cannot fail.
        let _ = write!(text, "{:08x} ", row * HEX_ROW);
        for byte in part {
            let _ = write!(text, " {byte:02x}");
        }
        text.extend(std::iter::repeat_n("   ", HEX_ROW - part.len()));
        text.push_str("  ");
        let visible = |byte: &u8| if (32..127).contains(byte) { char::from(*byte) } else { '.' };
        text.extend(part.iter().map(visible));
        text.push('\n');
    }
    text
}

/// Indents valid JSON, which may have been cut.
fn indented(json: &str) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut text = String::new();
    let (mut depth, mut characters) = (0_usize, json.chars().peekable());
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
                pieces.push(Piece { is_text: false, text: before });
                pieces.push(Piece { is_text: true, text: inside });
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
    pieces.push(Piece { is_text: false, text });
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(form: Form, body: &[u8]) -> String {
        pieces(form, body).into_iter().map(|piece| piece.text).collect()
    }

    #[test]
    fn json_is_indented_and_its_numbers_stay() {
        let body = br#"{"id":12345678901234567890123,"a":[1.10, {}],"t":"x\"{,","e":[ ]}"#;
        assert_eq!(Form::of("", body), Form::Json);
        let shown = "{\n  \"id\": 12345678901234567890123,\n  \"a\": [\n    1.10,\n    {}\n  ],\n  \"t\": \"x\\\"{,\",\n  \"e\": []\n}";
        assert_eq!(text(Form::Json, body), shown);
        assert_eq!(text(Form::Json, b"no json"), "no json");
    }

    #[test]
    fn other_bodies_are_text_or_hex() {
        assert_eq!(Form::of("", b"4711"), Form::Text);
        assert_eq!(Form::of("", &[0xff, b'a']), Form::Hex);
        assert_eq!(Form::of("hex", b"a"), Form::Hex);
        let shown = text(Form::Hex, &[0xff, b'a']);
        assert!(shown.starts_with("00000000  ff 61 ") && shown.ends_with("  .a\n"), "{shown}");
    }

    #[test]
    fn a_long_body_is_cut_and_hostile_json_stays_short() {
        assert_eq!(text(Form::Text, &vec![b'a'; SHOWN_MAX + 5]).len(), SHOWN_MAX);
        let deep = ["[".repeat(100), "]".repeat(100)].concat();
        assert!(text(Form::Json, deep.as_bytes()).len() < 100 * 2 * 66);
    }
}
