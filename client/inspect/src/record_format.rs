//! Formats of messages: a text like `'%t %q %o %k %v\n'`, or JSON lines.

use ringmq::Record;
use ringmq_units::epoch_ms;

use crate::record_json::delivery_attempts;

/// A parsed format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordFormat {
    parts: Vec<FormatToken>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum FormatToken {
    Text(String),
    Topic,
    Broker,
    Queue,
    Offset,
    Keys,
    Body,
    BodySize,
    Tag,
    MessageId,
    StoredId,
    StoredMs,
    Properties,
    Attempt,
}

/// All placeholders, for the help of `-f`.
pub const PLACEHOLDERS: &str = "%t topic, %b broker, %q queue, %o offset, %k keys, %v body, \
    %s body bytes, %g tag, %i message id, %I stored id, %T time stored (ms since 1970), %p properties, \
    %a delivery attempt, %% a percent sign; \\n, \\t and \\\\ as usual";

impl RecordFormat {
    /// Parses a format. The error names an unknown placeholder.
    pub fn parse(text: &str) -> Result<RecordFormat, String> {
        let mut parts = Vec::new();
        let mut plain = String::new();
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            let part = match (character, characters.as_str().chars().next()) {
                ('\\', Some(escaped)) => {
                    plain.push(match escaped {
                        'n' => '\n',
                        't' => '\t',
                        'r' => '\r',
                        '0' => '\0',
                        '\\' => '\\',
                        other => {
                            return Err(format!("\\{other} is unknown; expected {PLACEHOLDERS}"));
                        }
                    });
                    None
                }
                ('%', Some('%')) => {
                    plain.push('%');
                    None
                }
                ('%', Some(name)) => Some(parse_placeholder(name)?),
                ('%' | '\\', None) => {
                    return Err(format!(
                        "{character} at the end has no meaning; write {character}{character}"
                    ));
                }
                _ => {
                    plain.push(character);
                    continue;
                }
            };
            characters.next();
            if let Some(part) = part {
                if !plain.is_empty() {
                    parts.push(FormatToken::Text(std::mem::take(&mut plain)));
                }
                parts.push(part);
            }
        }
        if !plain.is_empty() {
            parts.push(FormatToken::Text(plain));
        }
        Ok(RecordFormat { parts })
    }

    /// Returns a note if the format looks like one of rpk or kcat, where it means something else.
    pub fn likely_mistake(&self) -> Option<&'static str> {
        let has = |part| self.parts.contains(&part);
        if matches!(&self.parts[..], [FormatToken::Text(text)] if text.eq_ignore_ascii_case("json"))
        {
            Some("-f json prints the word json for each message; -o json prints JSON")
        } else if has(FormatToken::BodySize) && !has(FormatToken::Body) {
            Some("%s is the size of the body; %v is the body")
        } else if has(FormatToken::Properties)
            && has(FormatToken::Offset)
            && !has(FormatToken::Queue)
        {
            Some("%p is the properties; %q is the queue (partition)")
        } else {
            None
        }
    }

    /// Appends a message in this format, with the exact bytes of its body.
    pub fn write(&self, record: &Record, out: &mut Vec<u8>) {
        for part in &self.parts {
            match part {
                FormatToken::Text(text) => out.extend(text.bytes()),
                FormatToken::Topic => out.extend(record.topic().bytes()),
                FormatToken::Broker => out.extend(record.queue().broker.bytes()),
                FormatToken::Queue => out.extend(record.queue().id.to_string().bytes()),
                FormatToken::Offset => out.extend(record.offset().to_string().bytes()),
                FormatToken::Keys => out.extend(record.keys().join(" ").bytes()),
                FormatToken::Body => out.extend(record.body()),
                FormatToken::BodySize => out.extend(record.body().len().to_string().bytes()),
                FormatToken::Tag => out.extend(record.tag().unwrap_or_default().bytes()),
                FormatToken::MessageId => out.extend(record.message_id().to_string().bytes()),
                FormatToken::StoredId => out.extend(record.stored_id().to_string().bytes()),
                FormatToken::StoredMs => {
                    out.extend(epoch_ms(record.stored_at()).to_string().bytes())
                }
                FormatToken::Attempt => out.extend(delivery_attempts(record).to_string().bytes()),
                FormatToken::Properties => {
                    let pairs = record.properties();
                    let pairs: Vec<String> =
                        pairs.iter().map(|(k, v)| format!("{k}={v}")).collect();
                    out.extend(pairs.join(" ").bytes());
                }
            }
        }
    }
}

fn parse_placeholder(name: char) -> Result<FormatToken, String> {
    Ok(match name {
        't' => FormatToken::Topic,
        'b' => FormatToken::Broker,
        'q' => FormatToken::Queue,
        'o' => FormatToken::Offset,
        'k' => FormatToken::Keys,
        'v' => FormatToken::Body,
        's' => FormatToken::BodySize,
        'g' => FormatToken::Tag,
        'i' => FormatToken::MessageId,
        'I' => FormatToken::StoredId,
        'T' => FormatToken::StoredMs,
        'p' => FormatToken::Properties,
        'a' => FormatToken::Attempt,
        other => return Err(format!("%{other} is unknown; expected {PLACEHOLDERS}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_are_parsed() {
        let format = RecordFormat::parse("%t/%q\\t100%% %v\\n").unwrap();
        let expected = [
            FormatToken::Topic,
            FormatToken::Text("/".into()),
            FormatToken::Queue,
            FormatToken::Text("\t100% ".into()),
            FormatToken::Body,
            FormatToken::Text("\n".into()),
        ];
        assert_eq!(format.parts, expected);
    }

    #[test]
    fn unknown_placeholders_are_named() {
        assert!(RecordFormat::parse("%x").unwrap_err().contains("%x is unknown"));
        assert!(RecordFormat::parse("\\q").is_err());
        assert!(RecordFormat::parse("50%").unwrap_err().contains("at the end"));
    }
}
