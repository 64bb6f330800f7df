//! The named fields of a request or an answer. All values are text on the wire.

use super::refusal::Refusal;
use compact_str::{CompactString, ToCompactString};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, Serializer};
use std::fmt;
use std::str::FromStr;

/// Most names and values are short, and such a text needs no memory of its own.
pub(crate) type Text = CompactString;

/// Space for the fields of a send or a pull, so that their list does not grow.
pub(super) const FIELDS_USUAL: usize = 16;

/// See the module. Requests have a dozen fields, so a list is as fast as a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fields(pub(crate) Vec<(Text, Text)>);

impl Fields {
    /// Adds a field.
    pub fn with(mut self, name: &str, value: impl ToCompactString) -> Fields {
        if self.0.is_empty() {
            self.0.reserve(FIELDS_USUAL);
        }
        self.0.push((name.into(), value.to_compact_string()));
        self
    }

    /// The value of a field.
    pub fn get(&self, name: &str) -> Option<&str> {
        // The names in a send all have one letter, so their lengths do not tell them apart.
        let is_it = |known: &str| known.bytes().next() == name.bytes().next() && known == name;
        self.0.iter().find(|(known, _)| is_it(known)).map(|(_, value)| value.as_str())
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

impl Serialize for Fields {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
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
                let mut fields = Vec::with_capacity(FIELDS_USUAL);
                while let Some(name) = map.next_key::<Text>()? {
                    if let Value(Some(value)) = map.next_value()? {
                        fields.push((name, value));
                    }
                }
                Ok(Fields(fields))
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
