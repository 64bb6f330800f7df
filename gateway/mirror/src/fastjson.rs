//! Reads what RocketMQ's library fastjson writes: JSON in which a key can also be a number, or an object
//! such as a queue. Such a key is read as a string with its JSON.
//!
//! Invariant: only an object without objects in it can be a key, so quoting takes linear time and memory.

use serde::de::DeserializeOwned;
use serde_json::Value;

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> serde_json::Result<T> {
    serde_json::from_str(&quote_keys(&String::from_utf8_lossy(body)))
}

fn quote_keys(text: &str) -> String {
    let mut json = String::with_capacity(text.len());
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut object_start = None;
    // Where the number or object began that is a key if a colon comes next.
    let mut key_start = None;
    for character in text.chars() {
        match character {
            _ if is_escaped => is_escaped = false,
            _ if is_in_string => {
                is_escaped = character == '\\';
                is_in_string = character != '"';
            }
            '0'..='9' | '-' => key_start = key_start.or(Some(json.len())),
            '{' => {
                object_start = Some(json.len());
                key_start = None;
            }
            '}' => key_start = object_start.take(),
            ':' => {
                if let Some(start) = key_start.take() {
                    let key = Value::from(json.split_off(start));
                    json.push_str(&key.to_string());
                }
            }
            _ => {
                is_in_string = character == '"';
                key_start = None;
            }
        }
        json.push(character);
    }
    json
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_numbers_that_are_keys_get_quotes() {
        let text = r#"{"a":{0:"1:2",-1:[3,4],"5":6},"b\"{7:":8}"#;
        assert_eq!(quote_keys(text), r#"{"a":{"0":"1:2","-1":[3,4],"5":6},"b\"{7:":8}"#);
    }

    #[test]
    fn keys_in_keys_are_rejected() {
        let text = format!(r#"{}"a":1{}}}"#, "{".repeat(101), "}:1".repeat(100));
        assert!(parse::<Value>(text.as_bytes()).is_err());
    }

    #[test]
    fn any_text_only_gains_quoting_and_survives_in_a_key() {
        let mut random = 88_172_645_463_325_252_u64;
        for _ in 0..20_000 {
            let mut next = || {
                random = ringmq_schema::placement::mix_bits(random);
                b"{}[]:,\"\\-07a\xc3\xa4"[random as usize % 14]
            };
            let bytes: Vec<u8> = (0..12).map(|_| next()).collect();
            let text = String::from_utf8_lossy(&bytes);
            assert_eq!(quote_keys(&text).replace(['"', '\\'], ""), text.replace(['"', '\\'], ""));
            let queue = json!({ "topic": text, "queueId": 7 });
            let table: Value = parse(format!("{{{queue}:{queue}}}").as_bytes()).unwrap();
            assert_eq!(table[queue.to_string()], queue);
        }
    }
}
