//! The named fields of a request or a response. All values are text on the wire.

use super::error::RemotingError;
use compact_str::{CompactString, ToCompactString};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, Serializer};
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

/// Most names and values are short enough to be stored inline, without an allocation.
pub(crate) type FieldText = CompactString;

/// Space for the fields of a send or a pull, so that their list does not grow.
pub(super) const FIELDS_CAPACITY: usize = 20;
/// Initial capacity for the names and values of a header.
const TEXT_CAPACITY_BYTES: usize = 256;

/// The `extFields` of a header, in one buffer. Requests have a dozen fields, so a list is as fast
/// as a map.
#[derive(Clone, Default)]
pub struct HeaderFields {
    pub(super) text: String,
    pub(super) spans: Vec<FieldSpan>,
}

/// Where a field is in the text. The length of a header has 24 bits.
#[derive(Clone)]
pub(super) struct FieldSpan {
    /// The first byte of the name. The names in a send all have one letter, so their lengths do not
    /// tell them apart.
    name_first_byte: u8,
    name: Range<u32>,
    value: Range<u32>,
}

impl FieldSpan {
    #[inline]
    pub(super) fn new(text: &str, name: Range<usize>, value: Range<usize>) -> FieldSpan {
        let narrow = |range: Range<usize>| range.start as u32..range.end as u32;
        let initial = first_byte(&text.as_bytes()[name.clone()]);
        FieldSpan { name_first_byte: initial, name: narrow(name), value: narrow(value) }
    }
}

fn first_byte(name: &[u8]) -> u8 {
    name.first().copied().unwrap_or(0)
}

impl HeaderFields {
    /// Adds a field.
    pub fn with(mut self, name: &str, value: impl ToCompactString) -> HeaderFields {
        self.push(name, &value.to_compact_string());
        self
    }

    pub(crate) fn push(&mut self, name: &str, value: &str) {
        if self.spans.is_empty() {
            self.spans.reserve(FIELDS_CAPACITY);
            self.text.reserve(TEXT_CAPACITY_BYTES);
        }
        let start = self.text.len();
        let middle = start + name.len();
        self.text.push_str(name);
        self.text.push_str(value);
        self.spans.push(FieldSpan::new(&self.text, start..middle, middle..self.text.len()));
    }

    fn slice(&self, range: &Range<u32>) -> &str {
        &self.text[range.start as usize..range.end as usize]
    }

    /// Names and values, in their order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.spans.iter().map(|span| (self.slice(&span.name), self.slice(&span.value)))
    }

    /// The value of a field.
    pub fn get(&self, name: &str) -> Option<&str> {
        let initial = first_byte(name.as_bytes());
        let matches = |span: &&FieldSpan| {
            span.name_first_byte == initial
                && span.name.len() == name.len()
                && (name.len() == 1 || self.slice(&span.name) == name)
        };
        self.spans.iter().find(matches).map(|span| self.slice(&span.value))
    }

    /// The value of a field that a request must have.
    pub(crate) fn required(&self, name: &str) -> Result<&str, RemotingError> {
        self.get(name).ok_or_else(|| RemotingError::invalid(format!("the field {name} is missing")))
    }

    /// A number that a request must have.
    pub fn number<T: FromStr>(&self, name: &str) -> Result<T, RemotingError> {
        parse_number(name, self.required(name)?)
    }

    /// A number that a request may have.
    pub(crate) fn number_or<T: FromStr>(&self, name: &str, default: T) -> Result<T, RemotingError> {
        self.get(name).map_or(Ok(default), |text| parse_number(name, text))
    }

    /// Whether a field says `true`, or `1` as the client for C++ does.
    pub fn is_true(&self, name: &str) -> bool {
        self.get(name).is_some_and(|text| text == "1" || text.eq_ignore_ascii_case("true"))
    }
}

fn parse_number<T: FromStr>(name: &str, text: &str) -> Result<T, RemotingError> {
    text.parse().map_err(|_| {
        let shown: String = text.chars().take(40).collect();
        RemotingError::invalid(format!(
            "the field {name} has the value {shown:?}, which is not a number"
        ))
    })
}

impl<T: AsRef<str>> FromIterator<(T, T)> for HeaderFields {
    fn from_iter<I: IntoIterator<Item = (T, T)>>(pairs: I) -> HeaderFields {
        let mut fields = HeaderFields::default();
        pairs.into_iter().for_each(|(name, value)| fields.push(name.as_ref(), value.as_ref()));
        fields
    }
}

impl PartialEq for HeaderFields {
    fn eq(&self, other: &HeaderFields) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for HeaderFields {}

impl fmt::Debug for HeaderFields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl Serialize for HeaderFields {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

/// A JSON value as text. Clients in other languages send numbers and booleans unquoted.
struct FieldValue(Option<FieldText>);

impl<'de> Deserialize<'de> for FieldValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<FieldValue, D::Error> {
        struct FieldValueVisitor;
        impl<'de> Visitor<'de> for FieldValueVisitor {
            type Value = FieldValue;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value")
            }

            fn visit_str<E>(self, text: &str) -> Result<FieldValue, E> {
                Ok(FieldValue(Some(text.into())))
            }

            fn visit_unit<E>(self) -> Result<FieldValue, E> {
                Ok(FieldValue(None))
            }

            fn visit_bool<E>(self, value: bool) -> Result<FieldValue, E> {
                Ok(FieldValue(Some(value.to_compact_string())))
            }

            fn visit_i64<E>(self, value: i64) -> Result<FieldValue, E> {
                Ok(FieldValue(Some(value.to_compact_string())))
            }

            fn visit_u64<E>(self, value: u64) -> Result<FieldValue, E> {
                Ok(FieldValue(Some(value.to_compact_string())))
            }

            fn visit_f64<E>(self, value: f64) -> Result<FieldValue, E> {
                // Formatted as in JSON.
                Ok(FieldValue(Some(serde_json::Value::from(value).to_compact_string())))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<FieldValue, A::Error> {
                let read = serde_json::Value::deserialize(MapAccessDeserializer::new(map))?;
                Ok(FieldValue(Some(read.to_compact_string())))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<FieldValue, A::Error> {
                let read = serde_json::Value::deserialize(SeqAccessDeserializer::new(items))?;
                Ok(FieldValue(Some(read.to_compact_string())))
            }
        }
        deserializer.deserialize_any(FieldValueVisitor)
    }
}

impl<'de> Deserialize<'de> for HeaderFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<HeaderFields, D::Error> {
        struct HeaderFieldsVisitor;
        impl<'de> Visitor<'de> for HeaderFieldsVisitor {
            type Value = HeaderFields;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object with named fields")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<HeaderFields, A::Error> {
                let mut fields = HeaderFields::default();
                while let Some(name) = map.next_key::<FieldText>()? {
                    if let FieldValue(Some(value)) = map.next_value()? {
                        fields.push(&name, &value);
                    }
                }
                Ok(fields)
            }

            fn visit_unit<E>(self) -> Result<HeaderFields, E> {
                Ok(HeaderFields::default())
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<HeaderFields, A::Error> {
                while items.next_element::<IgnoredAny>()?.is_some() {}
                Err(serde::de::Error::invalid_type(serde::de::Unexpected::Seq, &self))
            }
        }
        deserializer.deserialize_any(HeaderFieldsVisitor)
    }
}
