//! The named fields of a request or an answer. All values are text on the wire.

use super::refusal::Refusal;
use compact_str::{CompactString, ToCompactString};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, Serializer};
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

/// Most names and values are short, and such a text needs no memory of its own.
pub(crate) type Text = CompactString;

/// Space for the fields of a send or a pull, so that their list does not grow.
pub(super) const FIELDS_USUAL: usize = 20;
/// The same for their names and values.
const TEXT_BYTES_USUAL: usize = 256;

/// Names and values in one buffer. Requests have a dozen fields, so a list is as fast as a table.
#[derive(Clone, Default)]
pub struct Fields {
    pub(super) text: String,
    pub(super) spans: Vec<Span>,
}

/// Where a field is in the text. The length of a header has 24 bits.
#[derive(Clone)]
pub(super) struct Span {
    /// The names in a send all have one letter, so their lengths do not tell them apart.
    initial: u8,
    name: Range<u32>,
    value: Range<u32>,
}

impl Span {
    #[inline]
    pub(super) fn new(text: &str, name: Range<usize>, value: Range<usize>) -> Span {
        let narrow = |range: Range<usize>| range.start as u32..range.end as u32;
        let initial = initial(&text.as_bytes()[name.clone()]);
        Span { initial, name: narrow(name), value: narrow(value) }
    }
}

fn initial(name: &[u8]) -> u8 {
    name.first().copied().unwrap_or(0)
}

impl Fields {
    /// Adds a field.
    pub fn with(mut self, name: &str, value: impl ToCompactString) -> Fields {
        self.push(name, &value.to_compact_string());
        self
    }

    pub(crate) fn push(&mut self, name: &str, value: &str) {
        if self.spans.is_empty() {
            self.spans.reserve(FIELDS_USUAL);
            self.text.reserve(TEXT_BYTES_USUAL);
        }
        let start = self.text.len();
        let middle = start + name.len();
        self.text.push_str(name);
        self.text.push_str(value);
        self.spans.push(Span::new(&self.text, start..middle, middle..self.text.len()));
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
        let initial = initial(name.as_bytes());
        let is_it = |span: &&Span| {
            span.initial == initial
                && span.name.len() == name.len()
                && (name.len() == 1 || self.slice(&span.name) == name)
        };
        self.spans.iter().find(is_it).map(|span| self.slice(&span.value))
    }

    /// The value of a field that a request must have.
    pub(crate) fn text(&self, name: &str) -> Result<&str, Refusal> {
        self.get(name).ok_or_else(|| Refusal::invalid(format!("the field {name} is missing")))
    }

    /// A number that a request must have.
    pub fn number<T: FromStr>(&self, name: &str) -> Result<T, Refusal> {
        read(name, self.text(name)?)
    }

    /// A number that a request may have.
    pub(crate) fn number_or<T: FromStr>(&self, name: &str, default: T) -> Result<T, Refusal> {
        self.get(name).map_or(Ok(default), |text| read(name, text))
    }

    /// Whether a field says `true`, or `1` as the client for C++ does.
    pub fn is(&self, name: &str) -> bool {
        self.get(name).is_some_and(|text| text == "1" || text.eq_ignore_ascii_case("true"))
    }
}

fn read<T: FromStr>(name: &str, text: &str) -> Result<T, Refusal> {
    text.parse().map_err(|_| {
        let shown: String = text.chars().take(40).collect();
        Refusal::invalid(format!("the field {name} has the value {shown:?}, which is not a number"))
    })
}

impl<T: AsRef<str>> FromIterator<(T, T)> for Fields {
    fn from_iter<I: IntoIterator<Item = (T, T)>>(pairs: I) -> Fields {
        let mut fields = Fields::default();
        pairs.into_iter().for_each(|(name, value)| fields.push(name.as_ref(), value.as_ref()));
        fields
    }
}

impl PartialEq for Fields {
    fn eq(&self, other: &Fields) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for Fields {}

impl fmt::Debug for Fields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl Serialize for Fields {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

/// A value of any simple kind, as text. Clients of other languages send numbers and truth values
/// as they are.
struct Value(Option<Text>);

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        struct Reader;
        impl<'de> Visitor<'de> for Reader {
            type Value = Value;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value")
            }

            fn visit_str<E>(self, text: &str) -> Result<Value, E> {
                Ok(Value(Some(text.into())))
            }

            fn visit_unit<E>(self) -> Result<Value, E> {
                Ok(Value(None))
            }

            fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
                Ok(Value(Some(value.to_compact_string())))
            }

            fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
                Ok(Value(Some(value.to_compact_string())))
            }

            fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
                Ok(Value(Some(value.to_compact_string())))
            }

            fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
                // As JSON writes it.
                Ok(Value(Some(serde_json::Value::from(value).to_compact_string())))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Value, A::Error> {
                let read = serde_json::Value::deserialize(MapAccessDeserializer::new(map))?;
                Ok(Value(Some(read.to_compact_string())))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Value, A::Error> {
                let read = serde_json::Value::deserialize(SeqAccessDeserializer::new(items))?;
                Ok(Value(Some(read.to_compact_string())))
            }
        }
        deserializer.deserialize_any(Reader)
    }
}

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Fields, D::Error> {
        struct Reader;
        impl<'de> Visitor<'de> for Reader {
            type Value = Fields;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object with named fields")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields, A::Error> {
                let mut fields = Fields::default();
                while let Some(name) = map.next_key::<Text>()? {
                    if let Value(Some(value)) = map.next_value()? {
                        fields.push(&name, &value);
                    }
                }
                Ok(fields)
            }

            fn visit_unit<E>(self) -> Result<Fields, E> {
                Ok(Fields::default())
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Fields, A::Error> {
                while items.next_element::<IgnoredAny>()?.is_some() {}
                Err(serde::de::Error::invalid_type(serde::de::Unexpected::Seq, &self))
            }
        }
        deserializer.deserialize_any(Reader)
    }
}
