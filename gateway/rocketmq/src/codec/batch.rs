//! The body of a batch, as producers send it and as a `BatchCQ` topic stores it.

use bytes::{Buf, Bytes};

/// Body, flag and properties of the next message.
pub fn next_of_batch(rest: &mut Bytes) -> Option<(Bytes, i32, Bytes)> {
    let size = usize::try_from(rest.try_get_u32().ok()?.checked_sub(4)?).ok()?;
    if size > rest.len() {
        return None;
    }
    let mut message = rest.split_to(size);
    let (_magic, _crc) = (message.try_get_i32().ok()?, message.try_get_i32().ok()?);
    let flag = message.try_get_i32().ok()?;
    let mut part = |bytes: usize| (bytes <= message.len()).then(|| message.split_to(bytes));
    let body_bytes = part(4)?.get_u32();
    let body = part(body_bytes as usize)?;
    let properties_bytes = part(2)?.get_u16();
    Some((body, flag, part(properties_bytes.into())?))
}
