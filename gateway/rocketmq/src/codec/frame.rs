//! Frames: a length, a header in one of two encodings, and a body.
//!
//! Invariants:
//! - limits are compared before anything is kept or allocated for a frame;
//! - an answer has the encoding of its request.

use super::fields::{Fields, Text};
use super::{binary, json};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Bytes in front of the header: the length of the rest, and encoding and length of the header.
const PREFIX: usize = 8;
/// Space for what comes before the body in the response to a send.
const HEAD_BYTES_USUAL: usize = 384;
/// Flag of an answer.
const ANSWER: i32 = 1;
/// Flag of a request to which nobody waits for an answer.
const ONE_WAY: i32 = 2;
/// The version that answers name: 5.3.3, as a position in RocketMQ's list of releases.
pub(crate) const VERSION: i32 = 479;

/// How a header is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Encoding {
    /// Type 0.
    #[default]
    Json,
    /// Type 1, `ROCKETMQ`.
    Binary,
}

/// The header of a request or an answer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Header {
    pub encoding: Encoding,
    /// What is asked, or how it went.
    pub code: i32,
    /// Number of the request, which its answer repeats.
    pub opaque: i32,
    pub flag: i32,
    /// Release of the sender.
    pub version: i32,
    /// Programming language of the sender, by name.
    pub(crate) language: Text,
    /// Text for people.
    pub remark: Option<String>,
    pub fields: Fields,
}

impl Header {
    pub fn is_answer(&self) -> bool {
        self.flag & ANSWER != 0
    }

    pub(crate) fn is_one_way(&self) -> bool {
        self.flag & ONE_WAY != 0
    }

    /// What an answer repeats.
    pub(crate) fn without_fields(&self) -> Header {
        let Header { encoding, code, opaque, flag, version, ref language, .. } = *self;
        let (language, remark, fields) = (language.clone(), None, Fields::default());
        Header { encoding, code, opaque, flag, version, language, remark, fields }
    }

    /// The header of an answer to this request.
    pub(crate) fn answered(&self, code: i32, remark: Option<String>, fields: Fields) -> Header {
        Header { remark, fields, ..Header::response(self.encoding, self.opaque, code) }
    }

    /// The header of the response to the request with this encoding and number.
    pub(crate) fn response(encoding: Encoding, opaque: i32, code: i32) -> Header {
        Header { encoding, flag: ANSWER, ..Header::request(code, opaque, Fields::default()) }
    }

    /// The header of a request to a client that waits for no answer.
    pub(crate) fn one_way(code: i32, opaque: i32, fields: Fields) -> Header {
        Header { flag: ONE_WAY, ..Header::request(code, opaque, fields) }
    }

    /// The header of a request to a client.
    pub fn request(code: i32, opaque: i32, fields: Fields) -> Header {
        let language = "JAVA".into();
        Header { code, opaque, version: VERSION, language, fields, ..Header::default() }
    }
}

/// A frame as it arrived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub header: Header,
    pub body: Bytes,
}

/// A whole frame in the input, whose header is not parsed.
pub(crate) struct RawFrame<'a> {
    pub(crate) encoding: Encoding,
    pub(crate) header: &'a [u8],
    pub(crate) body: &'a [u8],
}

impl RawFrame<'_> {
    /// Its length in the input.
    pub(crate) fn bytes(&self) -> usize {
        PREFIX + self.header.len() + self.body.len()
    }
}

/// The largest frames that are accepted.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub frame_bytes: usize,
    pub header_bytes: usize,
}

/// Takes the next frame from the front of `input`, if all of it is there. After an error, the rest
/// of the input cannot be understood.
pub fn take(input: &mut BytesMut, limits: Limits) -> Result<Option<Frame>, String> {
    let Some(raw) = peek(input, limits)? else { return Ok(None) };
    let header = match raw.encoding {
        Encoding::Json => json::read(raw.header),
        Encoding::Binary => binary::read(raw.header),
    };
    let head_bytes = PREFIX + raw.header.len();
    let body_bytes = raw.body.len();
    input.advance(head_bytes);
    let body = input.split_to(body_bytes).freeze();
    Ok(Some(Frame { header: header?, body }))
}

/// The frame that [`take`] would take.
#[inline]
pub(crate) fn peek(input: &[u8], limits: Limits) -> Result<Option<RawFrame<'_>>, String> {
    let Some(prefix) = input.first_chunk::<PREFIX>() else {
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
        0 => Encoding::Json,
        1 => Encoding::Binary,
        other => return Err(format!("headers of type {other} are unknown; 0 and 1 are known")),
    };
    let parts = input.get(PREFIX..4 + length).map(|parts| parts.split_at(header_bytes));
    Ok(parts.map(|(header, body)| RawFrame { encoding, header, body }))
}

/// How many bytes are still to come of the frame with which `input` begins, if that is known.
pub fn missing_bytes(input: &[u8]) -> usize {
    let Some((length, rest)) = input.split_first_chunk() else { return 0 };
    (u32::from_be_bytes(*length) as usize).saturating_sub(rest.len())
}

fn check_length(length: usize, limits: Limits) -> Result<(), String> {
    let max = limits.frame_bytes;
    if length > max {
        return Err(format!("a frame of {length} bytes; at most {max} are allowed"));
    }
    if length < 4 {
        return Err(format!("a frame of {length} bytes is too short for a header"));
    }
    Ok(())
}

/// Writes a frame.
pub fn write(header: &Header, body: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(HEAD_BYTES_USUAL + body.len());
    append_head(&mut out, header, header.fields.iter(), body.len());
    out.put_slice(body);
    out.into()
}

/// The part of a frame before its body.
pub(crate) fn head(header: &Header, body_bytes: usize) -> Bytes {
    let mut out = Vec::with_capacity(HEAD_BYTES_USUAL);
    append_head(&mut out, header, header.fields.iter(), body_bytes);
    out.into()
}

/// Appends the part of a frame before its body, with `fields` in place of the header's own.
pub(crate) fn append_head<'a>(
    out: &mut Vec<u8>,
    header: &Header,
    fields: impl Iterator<Item = (&'a str, &'a str)>,
    body_bytes: usize,
) {
    append_head_with(out, header.encoding, body_bytes, |out| match header.encoding {
        Encoding::Json => json::write(header, fields, out),
        Encoding::Binary => binary::write(header, fields, out),
    });
}

/// The same with the header that `write` appends.
#[inline]
pub(crate) fn append_head_with(
    out: &mut Vec<u8>,
    encoding: Encoding,
    body_bytes: usize,
    write: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.extend_from_slice(&[0; PREFIX]);
    write(out);
    let kind = u32::from(encoding == Encoding::Binary) << 24;
    let out = &mut out[start..];
    let header_bytes = (out.len() - PREFIX) as u32;
    let length = (out.len() - 4 + body_bytes) as u32;
    out[..4].copy_from_slice(&length.to_be_bytes());
    out[4..PREFIX].copy_from_slice(&(kind | header_bytes).to_be_bytes());
}
