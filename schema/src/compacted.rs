//! Wire encoding of compacted topics.
//!
//! Releases that do not know such topics would delete their messages by age. So the permission of
//! these topics has a bit that those releases reject.

use crate::admin::Topic;
use crate::layout::PERMISSION_FIXED;

/// Bit of a topic's permission that is set together with `latest_per_key`.
const PERMISSION_COMPACTED: u8 = 1;

/// Returns the permission to encode for a topic: with the marker bit if it is compacted.
pub fn encode_permission(permission: u8, latest_per_key: bool) -> u8 {
    if latest_per_key { permission | PERMISSION_COMPACTED } else { permission }
}

/// The permission of a topic, without the marker bits that make older releases reject it.
pub fn decode_permission(topic: &Topic<'_>) -> u8 {
    let compacted = if topic.latest_per_key() { PERMISSION_COMPACTED } else { 0 };
    let fixed = if topic.layout().is_some() { PERMISSION_FIXED } else { 0 };
    topic.permission() & !(compacted | fixed)
}
