//! Topics that keep the newest message of each key, on the wire.
//!
//! Releases that do not know such topics would delete their messages by age. So the permission of these
//! topics has a bit that those releases refuse.

use crate::admin::Topic;
use crate::layout::PERMISSION_FIXED;

/// Bit of a topic's permission that is set together with `latest_per_key`.
const LATEST_PER_KEY: u8 = 1;

/// The permission that a table of the topic has.
pub fn write_permission(permission: u8, latest_per_key: bool) -> u8 {
    if latest_per_key { permission | LATEST_PER_KEY } else { permission }
}

/// The permission of a topic, without the bits that only turn older releases away.
pub fn read_permission(topic: &Topic<'_>) -> u8 {
    let latest = if topic.latest_per_key() { LATEST_PER_KEY } else { 0 };
    let fixed = if topic.layout().is_some() { PERMISSION_FIXED } else { 0 };
    topic.permission() & !(latest | fixed)
}
