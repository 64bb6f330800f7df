//! Replies to requests. They are not stored: the producer that waits for one gets it on its own
//! connection.

use super::send::Header;
use super::{Answered, Call, Refusal};
use crate::rocketmq::codec::codes::answer;
use crate::rocketmq::codec::codes::request::PUSH_REPLY_MESSAGE;
use crate::rocketmq::codec::fields::Fields;
use crate::rocketmq::codec::properties as names;
use crate::rocketmq::codec::stored::unix_ms;
use std::time::SystemTime;

/// Fields of a send, by their short and long names. The waiting producer reads the long ones.
const FIELDS: [(&str, &str); 11] = [
    ("a", "producerGroup"),
    ("b", "topic"),
    ("c", "defaultTopic"),
    ("d", "defaultTopicQueueNums"),
    ("e", "queueId"),
    ("f", "sysFlag"),
    ("g", "bornTimestamp"),
    ("h", "flag"),
    ("i", "properties"),
    ("j", "reconsumeTimes"),
    ("k", "unitMode"),
];

/// Passes a reply on to the producer that waits for it.
pub(super) fn pass_on(call: &Call) -> Answered {
    let header = Header::of(call);
    let waiting = names::get(header.properties(), names::REPLY_TO);
    let waiting =
        waiting.ok_or_else(|| Refusal::invalid("the reply does not name a waiting client"))?;
    let Some(link) = call.rocketmq.clients.link(waiting) else {
        let text = format!("the client {waiting} that waits for the reply is not connected");
        return Err(Refusal::new(answer::SYSTEM_ERROR, text));
    };
    let host = std::net::SocketAddr::new(call.link.host, 0);
    let mut fields = Fields::default()
        .with("bornHost", call.link.peer)
        .with("storeHost", host)
        .with("storeTimestamp", unix_ms(SystemTime::now()));
    for (short, long) in FIELDS {
        if let Some(value) = call.header.fields.get(header.name(short, long)) {
            fields = fields.with(long, value);
        }
    }
    link.notify(PUSH_REPLY_MESSAGE, fields, &call.body);
    let sent = Fields::default().with("msgId", "0".repeat(32));
    Ok(sent.with("queueId", 0).with("queueOffset", 0).into())
}
