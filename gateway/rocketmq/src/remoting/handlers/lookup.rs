//! Messages by key or id.

use super::{Answer, Answered, Call, Refusal};
use crate::codec::codes::answer;
use crate::codec::fields::Fields;
use ringmq::{ErrorKind, KeyQuery, MessageId, Record};
use ringmq_gateway_base::time::unix_ms;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Most messages of an answer.
const MESSAGES_MAX: usize = 64;
/// Values of `indexType`.
const BY_KEY: &str = "K";
const BY_ID: &str = "U";

/// The messages of the asked broker that have a key, or the one that has an id.
pub(super) async fn by_key(call: &Call) -> Answered {
    let (fields, admin) = (&call.header.fields, &call.agent().admin);
    let (topic, key) = (fields.text("topic")?, fields.text("key")?);
    let given = |name| fields.get(name).filter(|value| !value.is_empty());
    let index = given("indexType").unwrap_or(BY_KEY);
    if ![BY_KEY, BY_ID].contains(&index) || given("lastKey").is_some() {
        let text = "only queries with indexType K or U and without lastKey are supported";
        return Err(Refusal::invalid(text));
    }
    let mut records = if index == BY_ID || fields.is("_UNIQUE_KEY_QUERY") {
        match admin.message(Some(topic), MessageId::of(key)).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            found => vec![found?],
        }
    } else {
        let most: usize = fields.number_or("maxNum", MESSAGES_MAX)?;
        let query = KeyQuery::new(key).most(most.min(MESSAGES_MAX));
        let query = query.from(time(call, "beginTimestamp")?);
        admin.find_messages(topic, query.until(time(call, "endTimestamp")?)).await?.records
    };
    // Clients ask each broker, and put the answers together.
    let broker = call.broker().await?;
    records.retain(|record| record.queue().broker == broker);
    let Some(newest) = records.first() else {
        let text = format!("no message of {topic} has the key {key}");
        return Err(Refusal::new(answer::QUERY_NOT_FOUND, text));
    };
    let place = call.place(newest.broker()).await?;
    let fields = Fields::default()
        .with("indexLastUpdateTimestamp", unix_ms(newest.stored_at()))
        .with("indexLastUpdatePhyoffset", newest.stored_id().number(place.shards));
    Ok(Answer { fields, ..messages(call, &records).await? })
}

/// A time in ms. Tools ask with the largest number for "until now".
fn time(call: &Call, name: &str) -> Result<SystemTime, Refusal> {
    let ms: i64 = call.header.fields.number(name)?;
    let at = UNIX_EPOCH.checked_add(Duration::from_millis(ms.max(0) as u64));
    Ok(at.unwrap_or_else(SystemTime::now))
}

/// The message whose number is in its offset id.
pub(super) async fn by_number(call: &Call) -> Answered {
    let number = call.header.fields.number("offset")?;
    let id = call.stored_id(number).await?;
    match call.agent().admin.message(None, id).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let text = format!("can not find message by the offset, {number}");
            Err(Refusal::new(answer::SYSTEM_ERROR, text))
        }
        found => messages(call, &[found?]).await,
    }
}

async fn messages(call: &Call, records: &[Record]) -> Answered {
    let (mut body, all) = (Vec::new(), records.iter().map(|record| (record, "")));
    call.append_records(&mut body, &all.collect::<Vec<_>>()).await?;
    Ok(Answer { body: body.into(), ..Answer::default() })
}
