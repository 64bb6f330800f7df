//! Makes a message from a part of the input and the flags.
//!
//! Flags apply to every message: `--tag`, `--group` and `-p` replace what JSON says, and the keys of
//! `--key` follow those of the input, whose first one decides in a compacted topic.

use std::sync::Arc;

use bytes::Bytes;
use ringmq::Message;
use ringmq_args::{Input, Produce};
use ringmq_inspect::message_json::{LineError, read_json};
use ringmq_terminal::failure::Failure;

const FIELDS: &str = "a line is an object with body or body_hex, and optionally tag, keys, \
                      properties, group, message_id and born_ms; `jq -c` makes lines of a document, \
                      and without --input json each line is sent as it is";

pub(super) struct Messages<'a> {
    args: &'a Produce,
    topic: Arc<str>,
}

impl Messages<'_> {
    /// Refuses flags for lines where the input has none.
    pub(super) fn new(args: &Produce) -> Result<Messages<'_>, Failure> {
        let flag = match args.input {
            Input::Whole | Input::Json if args.key_separator.is_some() => "--key-separator",
            Input::Whole if args.failed.is_some() => "--failed",
            Input::Whole if args.skip_empty => "--skip-empty",
            _ => return Ok(Messages { args, topic: args.topic.as_str().into() }),
        };
        let message = format!("{flag} does not apply to this form of --input");
        Err(Failure::usage(message, format!("omit {flag}, or use --input lines")))
    }

    /// Whether a line is no message. An empty one can only be a body if lines have nothing else.
    pub(super) fn skips(&self, line: &[u8]) -> bool {
        if self.args.input == Input::Json || self.args.key_separator.is_some() {
            return line.trim_ascii().is_empty();
        }
        self.args.skip_empty && matches!(line, b"" | b"\r")
    }

    pub(super) fn read(&self, line: Bytes) -> Result<Message, Failure> {
        let (args, topic) = (self.args, Arc::clone(&self.topic));
        let mut message = match (args.input, &args.key_separator) {
            (Input::Json, _) => {
                read_json(topic, &line, &args.properties).map_err(with_advice)?.message
            }
            (_, Some(separator)) => keyed(topic, &line, separator)?,
            (_, None) => Message::new(topic, line),
        };
        message = message.keys(args.keys.iter().cloned());
        for (key, value) in &args.properties {
            message = message.property(key, value);
        }
        if let Some(tag) = &args.tag {
            message = message.tag(tag);
        }
        if let Some(group) = &args.group {
            message = message.group(group);
        }
        if let Some(priority) = args.priority {
            message = message.priority(priority);
        }
        if let Some(delay) = args.delay {
            message = message.deliver_after(delay);
        }
        Ok(message)
    }
}

fn with_advice(error: LineError) -> Failure {
    let advice = match error {
        LineError::Schema(_) => "use the release that wrote it",
        LineError::Invalid(_) => FIELDS,
    };
    Failure::new(error.to_string(), advice)
}

/// Splits a line at its first separator. A line that begins with it has no key.
fn keyed(topic: Arc<str>, line: &Bytes, separator: &str) -> Result<Message, Failure> {
    let at = line.windows(separator.len()).position(|part| part == separator.as_bytes());
    let at = at.ok_or_else(|| {
        Failure::new(
            format!("it has no {separator:?} between a key and the body"),
            "begin a line without a key with the separator, or choose another --key-separator",
        )
    })?;
    let key = std::str::from_utf8(&line[..at]).map_err(|_| {
        Failure::new("its key is not UTF-8", "convert the input with `iconv -t UTF-8`")
    })?;
    let message = Message::new(topic, line.slice(at + separator.len()..));
    Ok(message.keys(Some(key).filter(|key| !key.is_empty())))
}
