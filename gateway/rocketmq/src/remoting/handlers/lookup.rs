//! Message lookup by key or id.

use super::{HandlerResult, RemotingCall, RemotingError, RemotingResponse};
use crate::codec::codes::response;
use crate::codec::fields::HeaderFields;
use ringmq::{ErrorKind, KeyQuery, MessageId, Record};
use ringmq_gateway_base::time::unix_ms;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Maximum number of messages in a response.
const MESSAGES_MAX: usize = 64;
/// Values of `indexType`.
const BY_KEY: &str = "K";
const BY_ID: &str = "U";

/// The messages of the target broker that have a key, or the one that has an id.
pub(super) async fn by_key(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let admin = &call.user_client().admin;
    let topic = fields.required("topic")?;
    let key = fields.required("key")?;
    let given = |name| fields.get(name).filter(|value| !value.is_empty());
    let index = given("indexType").unwrap_or(BY_KEY);
    if ![BY_KEY, BY_ID].contains(&index) || given("lastKey").is_some() {
        let text = "only queries with indexType K or U and without lastKey are supported";
        return Err(RemotingError::invalid(text));
    }
    let mut records = if index == BY_ID || fields.is_true("_UNIQUE_KEY_QUERY") {
        match admin.message(Some(topic), MessageId::of(key)).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            found => vec![found?],
        }
    } else {
        let max: usize = fields.number_or("maxNum", MESSAGES_MAX)?;
        let query = KeyQuery::new(key).most(max.min(MESSAGES_MAX));
        let query = query.from(time_field(call, "beginTimestamp")?);
        admin.find_messages(topic, query.until(time_field(call, "endTimestamp")?)).await?.records
    };
    // Clients ask each broker, and merge the responses.
    let broker = call.target_broker().await?;
    records.retain(|record| record.queue().broker == broker);
    let Some(newest) = records.first() else {
        let text = format!("no message of {topic} has the key {key}");
        return Err(RemotingError::new(response::QUERY_NOT_FOUND, text));
    };
    let storing = call.storing_broker(newest.broker()).await?;
    let fields = HeaderFields::default()
        .with("indexLastUpdateTimestamp", unix_ms(newest.stored_at()))
        .with("indexLastUpdatePhyoffset", newest.stored_id().number(storing.shard_count));
    Ok(RemotingResponse { fields, ..messages_response(call, &records).await? })
}

/// Reads a field with a time in ms. Tools ask with the largest number for "until now".
fn time_field(call: &RemotingCall, name: &str) -> Result<SystemTime, RemotingError> {
    let ms: i64 = call.header.fields.number(name)?;
    let at = UNIX_EPOCH.checked_add(Duration::from_millis(ms.max(0) as u64));
    Ok(at.unwrap_or_else(SystemTime::now))
}

/// The message at the commit log offset from an offset message id.
pub(super) async fn by_commit_log_offset(call: &RemotingCall) -> HandlerResult {
    let number = call.header.fields.number("offset")?;
    let id = call.resolve_commit_log_offset(number).await?;
    match call.user_client().admin.message(None, id).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let text = format!("can not find message by the offset, {number}");
            Err(RemotingError::new(response::SYSTEM_ERROR, text))
        }
        found => messages_response(call, &[found?]).await,
    }
}

async fn messages_response(call: &RemotingCall, records: &[Record]) -> HandlerResult {
    let mut body = Vec::new();
    let all = records.iter().map(|record| (record, ""));
    call.append_records_until_full(&mut body, &all.collect::<Vec<_>>()).await?;
    Ok(RemotingResponse { body: body.into(), ..RemotingResponse::default() })
}
