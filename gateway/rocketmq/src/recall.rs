//! Delayed messages that their producer takes back.

use crate::codec::codes::answer;
use crate::codec::refusal::Refusal;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use ringmq::{ErrorKind, RecallHandle};
use ringmq_gateway_base::users::Agent;

/// Begins a handle.
const VERSION: &str = "v1";

/// Writes a handle as RocketMQ does: version, topic, broker, time and id. Clients read the broker
/// out of it. The last part has RingMQ's own handle, and the id after it.
pub(crate) fn written(handle: &RecallHandle, id: &str) -> String {
    let (queue, text) = (handle.queue(), handle.to_string());
    let due_ms = ringmq_gateway_base::time::unix_ms(handle.deliver_at());
    URL_SAFE.encode(format!("{VERSION} {} {} {due_ms} {text}|{id}", queue.topic, queue.broker))
}

fn read(text: &str) -> Option<(RecallHandle, String)> {
    let bytes = URL_SAFE.decode(text).ok()?;
    let text = std::str::from_utf8(&bytes).ok()?;
    let mut parts = text.splitn(5, ' ');
    let version = parts.next()?;
    let (handle, id) = parts.nth(3)?.split_once('|')?;
    (version == VERSION).then_some(())?;
    Some((handle.parse().ok()?, id.to_owned()))
}

/// Takes the message with this handle back. Returns its id.
pub(crate) async fn by_handle(agent: &Agent, text: &str) -> Result<String, Refusal> {
    let illegal = |text: &str| Refusal::new(answer::ILLEGAL_OPERATION, text);
    let (handle, id) = read(text).ok_or_else(|| illegal("recall handle is invalid"))?;
    match agent.admin.recall(&handle).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(illegal("the message was delivered or recalled before"))
        }
        recalled => {
            recalled?;
            Ok(id)
        }
    }
}
