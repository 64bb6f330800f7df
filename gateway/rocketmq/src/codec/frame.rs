//! Frames: a length, a header in one of two encodings, and a body.
//!
//! Invariants:
//! - limits are checked before anything is kept or allocated for a frame;
//! - a response has the encoding of its request.

use super::fields::{FieldText, HeaderFields};
use super::{binary, json};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Bytes in front of the header: the length of the rest, and encoding and length of the header.
const PREFIX_BYTES: usize = 8;
/// Space for what comes before the body in the response to a send.
const HEAD_CAPACITY_BYTES: usize = 384;
const RESPONSE_FLAG: i32 = 1;
/// Marks a request that gets no response.
const ONE_WAY_FLAG: i32 = 2;
/// The version in responses: 5.3.3, as a position in RocketMQ's list of releases.
pub(crate) const VERSION: i32 = 479;

/// How a header is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum HeaderEncoding {
    /// Type 0.
    #[default]
    Json,
    /// Type 1, `ROCKETMQ`.
    Binary,
}

/// The header of a request or a response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemotingHeader {
    pub encoding: HeaderEncoding,
    /// The request code or the response code.
    pub code: i32,
    /// The correlation id of a request, which its response repeats.
    pub opaque: i32,
    pub flag: i32,
    /// Release of the sender.
    pub version: i32,
    /// Programming language of the sender, by name.
    pub(crate) language: FieldText,
    /// A human-readable message.
    pub remark: Option<String>,
    pub fields: HeaderFields,
}

impl RemotingHeader {
    pub fn is_response(&self) -> bool {
        self.flag & RESPONSE_FLAG != 0
    }

    pub(crate) fn is_one_way(&self) -> bool {
        self.flag & ONE_WAY_FLAG != 0
    }

    /// A copy without fields and remark, which is enough to build the response.
    pub(crate) fn without_fields(&self) -> RemotingHeader {
        let RemotingHeader { encoding, code, opaque, flag, version, ref language, .. } = *self;
        let language = language.clone();
        let remark = None;
        let fields = HeaderFields::default();
        RemotingHeader { encoding, code, opaque, flag, version, language, remark, fields }
    }

    /// The header of a response to this request.
    pub(crate) fn to_response(
        &self,
        code: i32,
        remark: Option<String>,
        fields: HeaderFields,
    ) -> RemotingHeader {
        RemotingHeader {
            remark,
            fields,
            ..RemotingHeader::response(self.encoding, self.opaque, code)
        }
    }

    /// The header of the response to the request with this encoding and correlation id.
    pub(crate) fn response(encoding: HeaderEncoding, opaque: i32, code: i32) -> RemotingHeader {
        RemotingHeader {
            encoding,
            flag: RESPONSE_FLAG,
            ..RemotingHeader::request(code, opaque, HeaderFields::default())
        }
    }

    /// The header of a one-way request to a client.
    pub(crate) fn one_way(code: i32, opaque: i32, fields: HeaderFields) -> RemotingHeader {
        RemotingHeader { flag: ONE_WAY_FLAG, ..RemotingHeader::request(code, opaque, fields) }
    }

    /// The header of a request to a client.
    pub fn request(code: i32, opaque: i32, fields: HeaderFields) -> RemotingHeader {
        RemotingHeader {
            code,
            opaque,
            version: VERSION,
            language: "JAVA".into(),
            fields,
            ..RemotingHeader::default()
        }
    }
}

/// A frame as it arrived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemotingFrame {
    pub header: RemotingHeader,
    pub body: Bytes,
}

/// A complete frame in the input, whose header is not parsed.
pub(crate) struct RawFrame<'a> {
    pub(crate) encoding: HeaderEncoding,
    pub(crate) header: &'a [u8],
    pub(crate) body: &'a [u8],
}

impl RawFrame<'_> {
    /// The frame's length in the input.
    pub(crate) fn wire_length(&self) -> usize {
        PREFIX_BYTES + self.header.len() + self.body.len()
    }
}

/// The largest frames that are accepted.
#[derive(Debug, Clone, Copy)]
pub struct FrameLimits {
    pub frame_bytes: usize,
    pub header_bytes: usize,
}

/// Takes the next frame from the front of `input`, if all of it is there. After an error, the rest
/// of the input cannot be understood.
pub fn decode(input: &mut BytesMut, limits: FrameLimits) -> Result<Option<RemotingFrame>, String> {
    let Some(raw) = peek(input, limits)? else { return Ok(None) };
    let header = match raw.encoding {
        HeaderEncoding::Json => json::decode_header(raw.header),
        HeaderEncoding::Binary => binary::decode_header(raw.header),
    };
    let head_bytes = PREFIX_BYTES + raw.header.len();
    let body_bytes = raw.body.len();
    input.advance(head_bytes);
    let body = input.split_to(body_bytes).freeze();
    Ok(Some(RemotingFrame { header: header?, body }))
}

/// The frame that [`decode`] would return, without consuming or parsing it.
#[inline]
pub(crate) fn peek(input: &[u8], limits: FrameLimits) -> Result<Option<RawFrame<'_>>, String> {
    let Some(prefix) = input.first_chunk::<PREFIX_BYTES>() else {
        return match input.first_chunk::<4>() {
            Some(length) => {
                check_length(u32::from_be_bytes(*length) as usize, limits).map(|()| None)
            }
            None => Ok(None),
        };
    };
    let (length, kind) = prefix.split_at(4);
    let length = u32::from_be_bytes(length.try_into().unwrap_or_default()) as usize;
    let header_bytes = u32::from_be_bytes([0, kind[1], kind[2], kind[3]]) as usize;
    check_length(length, limits)?;
    if header_bytes > limits.header_bytes {
        let max = limits.header_bytes;
        return Err(format!("a header of {header_bytes} bytes; at most {max} are allowed"));
    }
    if header_bytes > length - 4 {
        return Err(format!("a header of {header_bytes} bytes in a frame of {length}"));
    }
    let encoding = match kind[0] {
        0 => HeaderEncoding::Json,
        1 => HeaderEncoding::Binary,
        other => return Err(format!("headers of type {other} are unknown; 0 and 1 are known")),
    };
    let parts = input.get(PREFIX_BYTES..4 + length).map(|parts| parts.split_at(header_bytes));
    Ok(parts.map(|(header, body)| RawFrame { encoding, header, body }))
}

/// How many bytes are still to come of the frame with which `input` begins, if that is known.
pub fn missing_bytes(input: &[u8]) -> usize {
    let Some((length, rest)) = input.split_first_chunk() else { return 0 };
    (u32::from_be_bytes(*length) as usize).saturating_sub(rest.len())
}

fn check_length(length: usize, limits: FrameLimits) -> Result<(), String> {
    let max = limits.frame_bytes;
    if length > max {
        return Err(format!("a frame of {length} bytes; at most {max} are allowed"));
    }
    if length < 4 {
        return Err(format!("a frame of {length} bytes is too short for a header"));
    }
    Ok(())
}

/// Encodes a complete frame.
pub fn encode(header: &RemotingHeader, body: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(HEAD_CAPACITY_BYTES + body.len());
    append_head(&mut out, header, header.fields.iter(), body.len());
    out.put_slice(body);
    out.into()
}

/// The part of a frame before its body.
pub(crate) fn encode_head(header: &RemotingHeader, body_bytes: usize) -> Bytes {
    let mut out = Vec::with_capacity(HEAD_CAPACITY_BYTES);
    append_head(&mut out, header, header.fields.iter(), body_bytes);
    out.into()
}

/// Appends the part of a frame before its body, with `fields` in place of the header's own.
pub(crate) fn append_head<'a>(
    out: &mut Vec<u8>,
    header: &RemotingHeader,
    fields: impl Iterator<Item = (&'a str, &'a str)>,
    body_bytes: usize,
) {
    append_head_with(out, header.encoding, body_bytes, |out| match header.encoding {
        HeaderEncoding::Json => json::encode_header(header, fields, out),
        HeaderEncoding::Binary => binary::encode_header(header, fields, out),
    });
}

/// Like [`append_head`], but `write` appends the header.
#[inline]
pub(crate) fn append_head_with(
    out: &mut Vec<u8>,
    encoding: HeaderEncoding,
    body_bytes: usize,
    write: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.extend_from_slice(&[0; PREFIX_BYTES]);
    write(out);
    let kind = u32::from(encoding == HeaderEncoding::Binary) << 24;
    let out = &mut out[start..];
    let header_bytes = (out.len() - PREFIX_BYTES) as u32;
    let length = (out.len() - 4 + body_bytes) as u32;
    out[..4].copy_from_slice(&length.to_be_bytes());
    out[4..PREFIX_BYTES].copy_from_slice(&(kind | header_bytes).to_be_bytes());
}
