//! Headers as JSON.

use super::fields::{Fields, Text};
use super::frame::{Encoding, Header};
use bytes::{BufMut, BytesMut};
use serde::{Deserialize, Serialize};

#[derive(Deserialize)]
struct Read {
    code: i32,
    #[serde(default)]
    flag: i32,
    #[serde(default)]
    opaque: i32,
    #[serde(default)]
    version: i32,
    #[serde(default)]
    language: Option<Text>,
    #[serde(default)]
    remark: Option<String>,
    #[serde(default, rename = "extFields")]
    fields: Fields,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Written<'a> {
    code: i32,
    ext_fields: &'a Fields,
    flag: i32,
    language: &'a str,
    opaque: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    remark: &'a Option<String>,
    #[serde(rename = "serializeTypeCurrentRPC")]
    encoding: &'static str,
    version: i32,
}

pub(super) fn read(bytes: &[u8]) -> Result<Header, String> {
    let read: Read = serde_json::from_slice(bytes)
        .map_err(|error| format!("the header is not valid JSON: {error}"))?;
    Ok(Header {
        encoding: Encoding::Json,
        code: read.code,
        opaque: read.opaque,
        flag: read.flag,
        version: read.version,
        language: read.language.unwrap_or_default(),
        remark: read.remark,
        fields: read.fields,
    })
}

pub(super) fn write(header: &Header, out: &mut BytesMut) {
    let Header { code, opaque, flag, version, language, remark, fields, .. } = header;
    let (code, opaque, flag, version) = (*code, *opaque, *flag, *version);
    let encoding = "JSON";
    let written =
        Written { code, ext_fields: fields, flag, language, opaque, remark, encoding, version };
    serde_json::to_writer(out.writer(), &written).expect("memory takes all, and every key is text");
}
