//! Recall of delayed messages by their producer.

use crate::codec::codes::response;
use crate::codec::error::RemotingError;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use ringmq::{ErrorKind, RecallHandle};
use ringmq_gateway_base::users::UserClient;

/// The first word of a recall handle.
const VERSION: &str = "v1";

/// Writes a handle as RocketMQ does: version, topic, broker, time and id. Clients read the broker
/// out of it. The last part has RingMQ's own handle, and the id after it.
pub(crate) fn encode_handle(handle: &RecallHandle, id: &str) -> String {
    let queue = handle.queue();
    let text = handle.to_string();
    let due_ms = ringmq_gateway_base::time::unix_ms(handle.deliver_at());
    URL_SAFE.encode(format!("{VERSION} {} {} {due_ms} {text}|{id}", queue.topic, queue.broker))
}

fn decode_handle(text: &str) -> Option<(RecallHandle, String)> {
    let bytes = URL_SAFE.decode(text).ok()?;
    let text = std::str::from_utf8(&bytes).ok()?;
    let mut parts = text.splitn(5, ' ');
    let version = parts.next()?;
    let (handle, id) = parts.nth(3)?.split_once('|')?;
    (version == VERSION).then_some(())?;
    Some((handle.parse().ok()?, id.to_owned()))
}

/// Recalls the message with this handle. Returns its id.
pub(crate) async fn recall_message(
    user_client: &UserClient,
    text: &str,
) -> Result<String, RemotingError> {
    let illegal = |text: &str| RemotingError::new(response::ILLEGAL_OPERATION, text);
    let (handle, id) = decode_handle(text).ok_or_else(|| illegal("recall handle is invalid"))?;
    match user_client.admin.recall(&handle).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(illegal("the message was delivered or recalled before"))
        }
        recalled => {
            recalled?;
            Ok(id)
        }
    }
}
