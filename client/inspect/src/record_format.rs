//! Formats of messages: a text like `'%t %q %o %k %v\n'`, or JSON lines.

use ringmq::Record;

use crate::record_json::{attempts, epoch_ms};

/// A parsed format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordFormat {
    parts: Vec<Part>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Text(String),
    Topic,
    Broker,
    Queue,
    Offset,
    Keys,
    Body,
    BodyBytes,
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
                ('%', Some(name)) => Some(placeholder(name)?),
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
                    parts.push(Part::Text(std::mem::take(&mut plain)));
                }
                parts.push(part);
            }
        }
        if !plain.is_empty() {
            parts.push(Part::Text(plain));
        }
        Ok(RecordFormat { parts })
    }

    /// Returns a note if the format looks like one of rpk or kcat, where it means something else.
    pub fn doubt(&self) -> Option<&'static str> {
        let has = |part| self.parts.contains(&part);
        if matches!(&self.parts[..], [Part::Text(text)] if text.eq_ignore_ascii_case("json")) {
            Some("-f json prints the word json for each message; -o json prints JSON")
        } else if has(Part::BodyBytes) && !has(Part::Body) {
            Some("%s is the size of the body; %v is the body")
        } else if has(Part::Properties) && has(Part::Offset) && !has(Part::Queue) {
            Some("%p is the properties; %q is the queue (partition)")
        } else {
            None
        }
    }

    /// Appends a message in this format, with the exact bytes of its body.
    pub fn write(&self, record: &Record, to: &mut Vec<u8>) {
        for part in &self.parts {
            match part {
                Part::Text(text) => to.extend(text.bytes()),
                Part::Topic => to.extend(record.topic().bytes()),
                Part::Broker => to.extend(record.queue().broker.bytes()),
                Part::Queue => to.extend(record.queue().id.to_string().bytes()),
                Part::Offset => to.extend(record.offset().to_string().bytes()),
                Part::Keys => to.extend(record.keys().join(" ").bytes()),
                Part::Body => to.extend(record.body()),
                Part::BodyBytes => to.extend(record.body().len().to_string().bytes()),
                Part::Tag => to.extend(record.tag().unwrap_or_default().bytes()),
                Part::MessageId => to.extend(record.message_id().to_string().bytes()),
                Part::StoredId => to.extend(record.stored_id().to_string().bytes()),
                Part::StoredMs => to.extend(epoch_ms(record.stored_at()).to_string().bytes()),
                Part::Attempt => to.extend(attempts(record).to_string().bytes()),
                Part::Properties => {
                    let pairs = record.properties();
                    let pairs: Vec<String> =
                        pairs.iter().map(|(k, v)| format!("{k}={v}")).collect();
                    to.extend(pairs.join(" ").bytes());
                }
            }
        }
    }
}

fn placeholder(name: char) -> Result<Part, String> {
    Ok(match name {
        't' => Part::Topic,
        'b' => Part::Broker,
        'q' => Part::Queue,
        'o' => Part::Offset,
        'k' => Part::Keys,
        'v' => Part::Body,
        's' => Part::BodyBytes,
        'g' => Part::Tag,
        'i' => Part::MessageId,
        'I' => Part::StoredId,
        'T' => Part::StoredMs,
        'p' => Part::Properties,
        'a' => Part::Attempt,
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
            Part::Topic,
            Part::Text("/".into()),
            Part::Queue,
            Part::Text("\t100% ".into()),
            Part::Body,
            Part::Text("\n".into()),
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
