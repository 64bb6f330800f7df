//! The fast path for sends: parses the usual request and writes the usual response without building
//! a list of fields.
//!
//! Invariant: [`scan`] finds what the JSON parser and `properties::read` find, or nothing.

use super::frame::{HeaderEncoding, RawFrame};
use super::java_header::JsonHeaderScanner;
use super::json::put_number;
use smallvec::SmallVec;

/// A message's properties. Most messages have so few that they need no allocation.
pub(crate) type PropertyList<'a> = SmallVec<(&'a str, &'a str), 8>;

/// A send that expects a response, as slices of its frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FastPathSendRequest<'a> {
    pub(crate) encoding: HeaderEncoding,
    pub(crate) opaque: i32,
    pub(crate) topic: &'a str,
    pub(crate) broker: Option<&'a str>,
    pub(crate) queue_id: i32,
    pub(crate) born_ms: i64,
    pub(crate) user_flag: i32,
    pub(crate) properties: PropertyList<'a>,
    pub(crate) is_batch: bool,
    pub(crate) body: &'a [u8],
}

/// Reads an unsigned send of one message without flags, laid out as the Java client writes it.
#[inline(never)] // In the connection's future, the scanner would not stay in registers.
pub(crate) fn scan<'a>(frame: &RawFrame<'a>) -> Option<FastPathSendRequest<'a>> {
    let RawFrame { encoding: HeaderEncoding::Json, header, body } = *frame else { return None };
    let rest = header.strip_prefix(br#"{"code":310,"extFields":{"a":""#)?;
    let scanner = &mut JsonHeaderScanner::new(std::str::from_utf8(rest).ok()?);
    scanner.scan_unescaped()?;
    let topic = scanner.text_after(br#"","b":""#)?;
    scanner.skip(br#"","c":"TBW102","d":""#)?;
    scanner.scan_unescaped()?;
    let queue = scanner.number_after(br#"","e":""#)?;
    let born_ms = scanner.number_after::<i64, _>(br#"","f":"0","g":""#)?.max(0);
    let user_flag = scanner.number_after(br#"","h":""#)?;
    let mut properties = PropertyList::new();
    let mut next_key = scanner.text_after(br#"","i":""#);
    while let Some(key) = next_key.filter(|key| !key.is_empty()) {
        let value = scanner.text_after(br"\u0001").filter(|value| !value.is_empty())?;
        properties.push((key, value));
        next_key = scanner.text_after(br"\u0002");
    }
    scanner.skip(br#"","j":"0","k":"false","m":"false"#)?;
    let broker = scanner.text_after(br#"","n":""#).filter(|name| !name.is_empty());
    let opaque = scanner.number_after(br#""},"flag":0,"language":"JAVA","opaque":"#)?;
    scanner.scan_version()?;
    Some(FastPathSendRequest {
        encoding: HeaderEncoding::Json,
        opaque,
        topic,
        broker,
        queue_id: queue,
        born_ms,
        user_flag,
        properties,
        is_batch: false,
        body,
    })
}

/// Appends the JSON header for one message that is stored. Its unique key must need no escapes.
#[inline]
pub(crate) fn write_response(
    out: &mut Vec<u8>,
    opaque: i32,
    queue: u32,
    offset: u64,
    unique_key: &[u8],
    put_offset_id: impl FnOnce(&mut Vec<u8>),
) {
    const { assert!(super::frame::VERSION == 479) };
    out.extend_from_slice(br#"{"code":0,"extFields":{"msgId":""#);
    put_offset_id(out);
    put_number(out, r#"","queueId":""#, queue);
    put_number(out, r#"","queueOffset":""#, offset);
    out.extend_from_slice(br#"","MSG_REGION":"DefaultRegion","TRACE_ON":"true","transactionId":""#);
    out.extend_from_slice(unique_key);
    put_number(out, r#""},"flag":1,"language":"JAVA","opaque":"#, opaque);
    out.extend_from_slice(br#","serializeTypeCurrentRPC":"JSON","version":479}"#);
}
