//! Messages on which a function is tried: from a file, or the newest ones of a topic.

use std::collections::BTreeMap;
use std::path::Path;

use ringmq::{Admin, Record};
use ringmq_function::{Body, Function, Input, Message, Outcome};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::epoch_ms;
use serde::Deserialize;
use serde_json::Value;

use crate::away::Away;

/// A message with the arguments of its call.
#[derive(Debug, Default)]
pub(super) struct Sample {
    /// Where it is from, for the user.
    pub(super) place: String,
    pub(super) expect: Option<bool>,
    arguments: Vec<String>,
    born_ms: i64,
    store_ms: i64,
    attempts: u32,
    tag: Option<String>,
    keys: Vec<String>,
    group: Option<String>,
    properties: Vec<(String, String)>,
    /// Empty if `body_bytes` is above the limit.
    body: Vec<u8>,
    body_bytes: usize,
}

/// A sample in a file.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Written {
    args: Option<Vec<Value>>,
    tag: Option<String>,
    keys: Vec<String>,
    group: Option<String>,
    properties: BTreeMap<String, Value>,
    body: Option<Value>,
    born_ms: i64,
    stored_ms: i64,
    expect: Option<bool>,
}

impl Sample {
    fn with_body(self, body: &[u8], max: usize) -> Sample {
        let kept = if body.len() > max { Vec::new() } else { body.to_vec() };
        Sample { body: kept, body_bytes: body.len(), ..self }
    }

    pub(super) fn is_too_long(&self) -> bool {
        self.body_bytes > self.body.len()
    }

    pub(super) fn call(&self, function: &mut Function) -> Outcome {
        let body = match self.body_bytes {
            _ if !function.reads_body() => Body::Unread,
            bytes if self.is_too_long() => Body::TooLong(bytes as u64),
            _ => Body::Whole(&self.body),
        };
        let message = Message {
            born_ms: self.born_ms,
            store_ms: self.store_ms,
            attempts: self.attempts,
            tag: self.tag.as_deref(),
            keys: self.keys.iter().map(String::as_str),
            group: self.group.as_deref(),
            properties: self.properties.iter().map(|(name, value)| (&**name, &**value)),
            body,
        };
        let mut input = Input::default();
        match input.write(&self.arguments, message) {
            Ok(()) => function.call(&input),
            Err(fault) => Outcome { result: Err(fault), fuel: 0, new_memory_bytes: 0 },
        }
    }
}

/// Reads JSON objects. `arguments` are for those that have none.
pub(super) fn of_file(
    path: &Path,
    arguments: &[String],
    body_max: usize,
) -> Result<Vec<Sample>, Failure> {
    let unreadable = |why: String| {
        let advice =
            r#"use --topic, or write lines like {"args": [1], "body": "a", "expect": true}"#;
        Failure::new(format!("cannot read the samples in {}: {why}", path.display()), advice)
    };
    let text = ringmq_text::Text::read(path).map_err(|error| unreadable(error.to_string()))?;
    let text = text.strict().map_err(|error| unreadable(error.to_string()))?;
    let plain = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut samples = Vec::new();
    for written in serde_json::Deserializer::from_str(&text).into_iter::<Written>() {
        let written = written.map_err(|error| unreadable(error.to_string()))?;
        let own = written.args.map(|args| args.into_iter().map(plain).collect());
        let sample = Sample {
            place: format!("sample {}", samples.len() + 1),
            expect: written.expect,
            arguments: own.unwrap_or_else(|| arguments.to_vec()),
            born_ms: written.born_ms,
            store_ms: written.stored_ms,
            tag: written.tag,
            keys: written.keys,
            group: written.group,
            properties: written
                .properties
                .into_iter()
                .map(|(name, it)| (name, plain(it)))
                .collect(),
            ..Sample::default()
        };
        samples.push(
            sample.with_body(written.body.map(plain).unwrap_or_default().as_bytes(), body_max),
        );
    }
    Ok(samples)
}

/// Reads at most `last` messages from the ends of a topic's queues, about as many from each.
pub(super) async fn of_topic(
    admin: &Admin,
    (topic, last): (&str, u32),
    arguments: &[String],
    body_max: usize,
) -> Result<Vec<Sample>, Failure> {
    let mut queues = admin.topic_stats(topic).await?;
    // Short queues leave the rest of their part to the longer ones.
    queues.sort_by_key(|it| it.max_offset.saturating_sub(it.min_offset));
    let mut samples = Vec::new();
    for (index, stats) in queues.iter().enumerate() {
        let part = (last as usize).saturating_sub(samples.len()) / (queues.len() - index);
        let mut offset = stats.max_offset.saturating_sub(part as u64).max(stats.min_offset);
        while offset < stats.max_offset {
            let pulled =
                admin.pull(&stats.queue, offset, (stats.max_offset - offset) as usize).await?;
            samples
                .extend(pulled.records.iter().map(|record| of_record(record, arguments, body_max)));
            offset =
                if pulled.next_offset > offset { pulled.next_offset } else { stats.max_offset };
        }
    }
    Away::with(topic, admin).await?.warn("messages there are not tried");
    Ok(samples)
}

fn of_record(record: &Record, arguments: &[String], body_max: usize) -> Sample {
    let queue = record.queue();
    let properties = record.properties().into_iter();
    let sample = Sample {
        place: format!("{} {}/{}@{}", queue.topic, queue.broker, queue.id, record.offset()),
        arguments: arguments.to_vec(),
        born_ms: epoch_ms(record.born_at()) as i64,
        store_ms: epoch_ms(record.stored_at()) as i64,
        attempts: record.delivery_attempt().saturating_sub(1),
        tag: record.tag().map(str::to_owned),
        keys: record.keys().into_iter().map(str::to_owned).collect(),
        group: record.group().map(str::to_owned),
        properties: properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        ..Sample::default()
    };
    sample.with_body(record.body(), body_max)
}
