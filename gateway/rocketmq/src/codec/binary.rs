//! Headers in RocketMQ's own binary encoding.

use super::fields::HeaderFields;
use super::frame::{HeaderEncoding, RemotingHeader};
use bytes::{Buf, BufMut};

/// Names of languages by their number.
pub(crate) const LANGUAGES: [&str; 14] = [
    "JAVA", "CPP", "DOTNET", "PYTHON", "DELPHI", "ERLANG", "RUBY", "OTHER", "HTTP", "GO", "PHP",
    "OMS", "RUST", "NODE_JS",
];

const TRUNCATED: &str = "the header ends too early";

pub(super) fn decode_header(mut bytes: &[u8]) -> Result<RemotingHeader, String> {
    let from = &mut bytes;
    let code = from.try_get_i16().map_err(|_| TRUNCATED)?;
    let language = from.try_get_u8().map_err(|_| TRUNCATED)?;
    let version = from.try_get_i16().map_err(|_| TRUNCATED)?;
    let opaque = from.try_get_i32().map_err(|_| TRUNCATED)?;
    let flag = from.try_get_i32().map_err(|_| TRUNCATED)?;
    let remark_bytes = from.try_get_u32().map_err(|_| TRUNCATED)?;
    let remark = read_str(from, remark_bytes as usize)?;
    let fields_bytes = from.try_get_u32().map_err(|_| TRUNCATED)? as usize;
    let mut fields = from.get(..fields_bytes).ok_or(TRUNCATED)?;
    let mut read = HeaderFields::default();
    while !fields.is_empty() {
        let key_bytes = fields.try_get_u16().map_err(|_| TRUNCATED)?;
        let key = read_str(&mut fields, key_bytes.into())?;
        let value_bytes = fields.try_get_u32().map_err(|_| TRUNCATED)?;
        read.push(key, read_str(&mut fields, value_bytes as usize)?);
    }
    Ok(RemotingHeader {
        encoding: HeaderEncoding::Binary,
        code: code.into(),
        opaque,
        flag,
        version: version.into(),
        language: LANGUAGES.get(usize::from(language)).copied().unwrap_or("OTHER").into(),
        remark: (!remark.is_empty()).then(|| remark.into()),
        fields: read,
    })
}

fn read_str<'a>(from: &mut &'a [u8], bytes: usize) -> Result<&'a str, &'static str> {
    let text = from.split_off(..bytes).ok_or(TRUNCATED)?;
    std::str::from_utf8(text).map_err(|_| "a string in the header is not valid UTF-8")
}

pub(super) fn encode_header<'a>(
    header: &RemotingHeader,
    fields: impl Iterator<Item = (&'a str, &'a str)>,
    out: &mut Vec<u8>,
) {
    let language = LANGUAGES.iter().position(|name| header.language == **name).unwrap_or(7);
    // Codes above 32767 do not fit: the upper bits are lost, as in RocketMQ.
    out.put_i16(header.code as i16);
    out.put_u8(language as u8);
    out.put_i16(header.version as i16);
    out.put_i32(header.opaque);
    out.put_i32(header.flag);
    let remark = header.remark.as_deref().unwrap_or_default();
    out.put_u32(remark.len() as u32);
    out.put_slice(remark.as_bytes());
    let at = out.len();
    out.put_u32(0);
    for (key, value) in fields {
        out.put_u16(key.len() as u16);
        out.put_slice(key.as_bytes());
        out.put_u32(value.len() as u32);
        out.put_slice(value.as_bytes());
    }
    let bytes = (out.len() - at - 4) as u32;
    out[at..at + 4].copy_from_slice(&bytes.to_be_bytes());
}
