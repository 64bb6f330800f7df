//! Messages on which a function is tested: from a file, or the newest ones of a topic.

use std::collections::BTreeMap;
use std::path::Path;

use ringmq::{Admin, Record};
use ringmq_function::{CallOutcome, FunctionInput, InputBody, InputMessage, WasmFunction};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::epoch_ms;
use serde::Deserialize;
use serde_json::Value;

use crate::offline::OfflineBrokers;

/// A message with the arguments of its call.
#[derive(Debug, Default)]
pub(super) struct SampleMessage {
    /// Where the sample is from, as shown to the user.
    pub(super) origin: String,
    pub(super) expected_match: Option<bool>,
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
struct SampleJson {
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

impl SampleMessage {
    fn with_body(self, body: &[u8], max: usize) -> SampleMessage {
        let kept = if body.len() > max { Vec::new() } else { body.to_vec() };
        SampleMessage { body: kept, body_bytes: body.len(), ..self }
    }

    pub(super) fn is_body_over_limit(&self) -> bool {
        self.body_bytes > self.body.len()
    }

    pub(super) fn run_function(&self, function: &mut WasmFunction) -> CallOutcome {
        let body = match self.body_bytes {
            _ if !function.reads_body() => InputBody::NotRequested,
            bytes if self.is_body_over_limit() => InputBody::TooLong(bytes as u64),
            _ => InputBody::Complete(&self.body),
        };
        let message = InputMessage {
            born_ms: self.born_ms,
            store_ms: self.store_ms,
            attempts: self.attempts,
            tag: self.tag.as_deref(),
            keys: self.keys.iter().map(String::as_str),
            message_group: self.group.as_deref(),
            properties: self.properties.iter().map(|(name, value)| (&**name, &**value)),
            body,
        };
        let mut input = FunctionInput::default();
        match input.encode(&self.arguments, message) {
            Ok(()) => function.call(&input),
            Err(fault) => {
                CallOutcome { result: Err(fault), fuel_used: 0, new_instance_memory_bytes: 0 }
            }
        }
    }
}

/// Reads samples as JSON objects. `arguments` are the default for those without `args`.
pub(super) fn read_file(
    path: &Path,
    arguments: &[String],
    body_max: usize,
) -> Result<Vec<SampleMessage>, CommandError> {
    let unreadable = |reason: String| {
        let advice =
            r#"use --topic, or write lines like {"args": [1], "body": "a", "expect": true}"#;
        CommandError::new(
            format!("cannot read the samples in {}: {reason}", path.display()),
            advice,
        )
    };
    let text = std::fs::read(path).and_then(|bytes| ringmq_text::decode_strict(&bytes));
    let text = text.map_err(|error| unreadable(error.to_string()))?;
    let plain = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut samples = Vec::new();
    for parsed in serde_json::Deserializer::from_str(&text).into_iter::<SampleJson>() {
        let parsed = parsed.map_err(|error| unreadable(error.to_string()))?;
        let own_arguments = parsed.args.map(|args| args.into_iter().map(plain).collect());
        let sample = SampleMessage {
            origin: format!("sample {}", samples.len() + 1),
            expected_match: parsed.expect,
            arguments: own_arguments.unwrap_or_else(|| arguments.to_vec()),
            born_ms: parsed.born_ms,
            store_ms: parsed.stored_ms,
            tag: parsed.tag,
            keys: parsed.keys,
            group: parsed.group,
            properties: parsed.properties.into_iter().map(|(name, it)| (name, plain(it))).collect(),
            ..SampleMessage::default()
        };
        samples.push(
            sample.with_body(parsed.body.map(plain).unwrap_or_default().as_bytes(), body_max),
        );
    }
    Ok(samples)
}

/// Reads at most `max_messages` messages from the ends of a topic's queues, about as many from each.
pub(super) async fn read_newest_from_topic(
    admin: &Admin,
    topic: &str,
    max_messages: u32,
    arguments: &[String],
    body_max: usize,
) -> Result<Vec<SampleMessage>, CommandError> {
    let mut queues = admin.topic_stats(topic).await?;
    // Short queues leave the rest of their share to the longer ones.
    queues.sort_by_key(|it| it.messages());
    let mut samples = Vec::new();
    for (index, stats) in queues.iter().enumerate() {
        let share = (max_messages as usize).saturating_sub(samples.len()) / (queues.len() - index);
        let mut offset =
            stats.jumps.start_of_last(share as u64, stats.min_offset..stats.max_offset);
        while let left @ 1.. = stats.jumps.count(offset..stats.max_offset) {
            let pulled = admin.pull(&stats.queue, offset, left as usize).await?;
            samples.extend(
                pulled.records.iter().map(|record| sample_from_record(record, arguments, body_max)),
            );
            offset =
                if pulled.next_offset > offset { pulled.next_offset } else { stats.max_offset };
        }
    }
    OfflineBrokers::with_topic(topic, admin).await?.warn("messages there are not tried");
    Ok(samples)
}

fn sample_from_record(record: &Record, arguments: &[String], body_max: usize) -> SampleMessage {
    let queue = record.queue();
    let properties = record.properties().into_iter();
    let sample = SampleMessage {
        origin: format!("{} {}/{}@{}", queue.topic, queue.broker, queue.id, record.offset()),
        arguments: arguments.to_vec(),
        born_ms: epoch_ms(record.born_at()) as i64,
        store_ms: epoch_ms(record.stored_at()) as i64,
        attempts: record.delivery_attempt().saturating_sub(1),
        tag: record.tag().map(str::to_owned),
        keys: record.keys().into_iter().map(str::to_owned).collect(),
        group: record.group().map(str::to_owned),
        properties: properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        ..SampleMessage::default()
    };
    sample.with_body(record.body(), body_max)
}
