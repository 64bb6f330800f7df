//! Describes a canary for `group describe` and the dashboard.

use crate::text::format_names;
use ringmq::{Canary, CanarySelector};

/// What a canary does, in one sentence without its full stop.
pub fn describe(canary: &Canary) -> String {
    let Canary { group, canary_group, topics, state, .. } = canary;
    let topics = format_names(topics);
    let messages = match &canary.selector {
        CanarySelector::Condition(text) => format!("the messages of {topics} with {text}"),
        share => format!("{share} of the messages of {topics}"),
    };
    format!("{canary_group} is a {state} canary of {group}, for {messages}")
}
