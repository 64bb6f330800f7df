//! Builds a message from a part of the input and the flags.
//!
//! Flags apply to every message: `--tag`, `--group` and `-p` replace the values in JSON, and the
//! keys of `--key` follow those of the input, whose first key is the compaction key.

use std::sync::Arc;

use bytes::Bytes;
use ringmq::Message;
use ringmq_args::{InputFormat, TopicProduceArgs};
use ringmq_inspect::message_json::{MessageJsonError, read_json};
use ringmq_terminal::failure::CommandError;

const JSON_FIELDS_ADVICE: &str = "a line is an object with body or body_hex, and optionally tag, keys, \
                      properties, group, message_id and born_ms; `jq -c` makes lines of a document, \
                      and without --input json each line is sent as it is";

pub(super) struct InputMessageParser<'a> {
    args: &'a TopicProduceArgs,
    topic: Arc<str>,
}

impl InputMessageParser<'_> {
    /// Rejects flags that do not apply to the input format.
    pub(super) fn new(args: &TopicProduceArgs) -> Result<InputMessageParser<'_>, CommandError> {
        let flag = match args.input {
            InputFormat::Whole | InputFormat::Json if args.key_separator.is_some() => {
                "--key-separator"
            }
            InputFormat::Whole if args.failed.is_some() => "--failed",
            InputFormat::Whole if args.skip_empty => "--skip-empty",
            _ => return Ok(InputMessageParser { args, topic: args.topic.as_str().into() }),
        };
        let message = format!("{flag} does not apply to this form of --input");
        Err(CommandError::usage(message, format!("omit {flag}, or use --input lines")))
    }

    /// Whether a line is skipped. An empty line can be a message only if lines are plain bodies.
    pub(super) fn should_skip(&self, line: &[u8]) -> bool {
        if self.args.input == InputFormat::Json || self.args.key_separator.is_some() {
            return line.trim_ascii().is_empty();
        }
        self.args.skip_empty && matches!(line, b"" | b"\r")
    }

    pub(super) fn parse(&self, line: Bytes) -> Result<Message, CommandError> {
        let args = self.args;
        let topic = Arc::clone(&self.topic);
        let mut message = match (args.input, &args.key_separator) {
            (InputFormat::Json, _) => {
                read_json(topic, &line, &args.properties).map_err(with_advice)?.message
            }
            (_, Some(separator)) => parse_keyed_line(topic, &line, separator)?,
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

fn with_advice(error: MessageJsonError) -> CommandError {
    let advice = match error {
        MessageJsonError::UnsupportedSchemaVersion(_) => "use the release that wrote it",
        MessageJsonError::Invalid(_) => JSON_FIELDS_ADVICE,
    };
    CommandError::new(error.to_string(), advice)
}

/// Splits a line at its first separator. A line that begins with it has no key.
fn parse_keyed_line(
    topic: Arc<str>,
    line: &Bytes,
    separator: &str,
) -> Result<Message, CommandError> {
    let at = line.windows(separator.len()).position(|part| part == separator.as_bytes());
    let at = at.ok_or_else(|| {
        CommandError::new(
            format!("it has no {separator:?} between a key and the body"),
            "begin a line without a key with the separator, or choose another --key-separator",
        )
    })?;
    let key = std::str::from_utf8(&line[..at]).map_err(|_| {
        CommandError::new("its key is not UTF-8", "convert the input with `iconv -t UTF-8`")
    })?;
    let message = Message::new(topic, line.slice(at + separator.len()..));
    Ok(message.keys(Some(key).filter(|key| !key.is_empty())))
}
