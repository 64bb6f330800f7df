//! Headers as JSON.

use super::fields::{FieldText, HeaderFields};
use super::frame::{HeaderEncoding, RemotingHeader};
use super::java_header;
use serde::Deserialize;

#[derive(Deserialize)]
struct JsonHeader {
    code: i32,
    #[serde(default)]
    flag: i32,
    #[serde(default)]
    opaque: i32,
    #[serde(default)]
    version: i32,
    #[serde(default)]
    language: Option<FieldText>,
    #[serde(default)]
    remark: Option<String>,
    #[serde(default, rename = "extFields")]
    fields: HeaderFields,
}

pub(super) fn decode_header(bytes: &[u8]) -> Result<RemotingHeader, String> {
    std::str::from_utf8(bytes)
        .ok()
        .and_then(java_header::scan)
        .map_or_else(|| parse_with_serde(bytes), Ok)
}

pub(super) fn parse_with_serde(bytes: &[u8]) -> Result<RemotingHeader, String> {
    // One check of UTF-8 for the whole header is faster than one for each string.
    let parsed: JsonHeader = std::str::from_utf8(bytes)
        .map_or_else(|_| serde_json::from_slice(bytes), serde_json::from_str)
        .map_err(|error| format!("the header is not valid JSON: {error}"))?;
    Ok(RemotingHeader {
        encoding: HeaderEncoding::Json,
        code: parsed.code,
        opaque: parsed.opaque,
        flag: parsed.flag,
        version: parsed.version,
        language: parsed.language.unwrap_or_default(),
        remark: parsed.remark,
        fields: parsed.fields,
    })
}

/// Handwritten, because every response passes here. With serde it would take several times the
/// instructions.
pub(super) fn encode_header<'a>(
    header: &RemotingHeader,
    fields: impl Iterator<Item = (&'a str, &'a str)>,
    out: &mut Vec<u8>,
) {
    put_number(out, r#"{"code":"#, header.code);
    out.extend_from_slice(br#","extFields":{"#);
    for (index, (name, value)) in fields.enumerate() {
        if index > 0 {
            out.push(b',');
        }
        put_text(out, "", name);
        put_text(out, ":", value);
    }
    put_number(out, r#"},"flag":"#, header.flag);
    put_text(out, r#","language":"#, &header.language);
    put_number(out, r#","opaque":"#, header.opaque);
    if let Some(remark) = &header.remark {
        put_text(out, r#","remark":"#, remark);
    }
    put_number(out, r#","serializeTypeCurrentRPC":"JSON","version":"#, header.version);
    out.push(b'}');
}

#[inline(always)] // `before` is a constant, which is then copied without a call.
pub(super) fn put_number(out: &mut Vec<u8>, before: &str, number: impl itoa::Integer) {
    out.extend_from_slice(before.as_bytes());
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

#[inline(always)] // As `put_number`.
fn put_text(out: &mut Vec<u8>, before: &str, text: &str) {
    out.extend_from_slice(before.as_bytes());
    if needs_escapes(text.as_bytes()) {
        return serde_json::to_writer(out, text).expect("memory takes all");
    }
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

#[inline]
pub(crate) fn needs_escapes(text: &[u8]) -> bool {
    // Without an early exit, the compiler tests many bytes at once.
    let is_special = |byte: u8| (byte < b' ') | (byte == b'"') | (byte == b'\\');
    text.iter().fold(false, |found, byte| found | is_special(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_in_a_header_stays_text() {
        for character in ('\0'..='\u{100}').chain(['\u{2028}', '😀']) {
            let text = format!("a{character}b");
            let fields = HeaderFields::default().with(&text, &text).with("", "");
            let header = RemotingHeader::default().to_response(i32::MIN, Some(text), fields);
            let mut written = Vec::new();
            encode_header(&header, header.fields.iter(), &mut written);
            assert_eq!(decode_header(&written), Ok(header));
        }
    }
}
