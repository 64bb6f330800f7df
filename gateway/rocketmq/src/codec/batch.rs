//! The body of a batch, as producers send it and as a `BatchCQ` topic stores it.

use bytes::{Buf, Bytes};

/// A message of a batch.
pub(crate) struct BatchEntry<'a> {
    pub(crate) body: &'a [u8],
    pub(crate) flag: i32,
    pub(crate) properties: &'a [u8],
}

pub(crate) fn next_entry<'a>(rest: &mut &'a [u8]) -> Option<BatchEntry<'a>> {
    let size = rest.try_get_u32().ok()?.checked_sub(4)?;
    let mut message = rest.split_off(..size as usize)?;
    let _magic_and_checksum = message.try_get_u64().ok()?;
    let flag = message.try_get_i32().ok()?;
    let body_bytes = message.try_get_u32().ok()?;
    let body = message.split_off(..body_bytes as usize)?;
    let properties_bytes = message.try_get_u16().ok()?;
    Some(BatchEntry { body, flag, properties: message.get(..usize::from(properties_bytes))? })
}

/// Body, flag and properties of the next message.
pub fn split_next_entry(rest: &mut Bytes) -> Option<(Bytes, i32, Bytes)> {
    let mut after = &rest[..];
    let BatchEntry { body, flag, properties } = next_entry(&mut after)?;
    let entry = (rest.slice_ref(body), flag, rest.slice_ref(properties));
    let entry_bytes = rest.len() - after.len();
    rest.advance(entry_bytes);
    Some(entry)
}
