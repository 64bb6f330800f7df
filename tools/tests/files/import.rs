//! Tests of `config import`.

use serde_json::Value;

use super::{assert_contains_all, encoding_variants, run_in};
use crate::support::{parse_json, seeded_random, temp_dir};

fn import(conf: impl AsRef<[u8]>, extra_args: &[&str]) -> Result<(String, String), String> {
    let dir = temp_dir();
    std::fs::write(dir.path().join("broker.conf"), conf).unwrap();
    run_in(dir.path(), &[&["config", "import", "broker.conf"], extra_args].concat())
}

/// Imports a file, and returns the keys and values in the JSON list `settings` or `left_out`.
fn imported_pairs(conf: impl AsRef<[u8]>, list: &str) -> Vec<(String, String)> {
    let document = parse_json(&import(conf, &["-o", "json"]).unwrap().0);
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let rows = document["import"][list].as_array().unwrap();
    rows.iter().map(|row| (text(&row["key"]), text(&row["value"]))).collect()
}

fn to_owned_pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

#[test]
fn no_setting_is_lost_to_an_encoding_or_a_backslash() {
    let conf = "brokerName=b\n# see C:\\\nlistenPort=10912\nstorePathRootDir=D:\\\\store\\\\\n\
                fileReservedTime=720\n";
    let expected = to_owned_pairs(&[("broker", "b"), ("port", "10912"), ("retention", "720h")]);
    for saved in encoding_variants(conf) {
        assert_eq!(imported_pairs(&saved, "settings"), expected, "{saved:?}");
    }
    // This value is not imported, so its encoding does not matter.
    assert_eq!(
        imported_pairs(b"storePathRootDir=/\xca\xfd\nbrokerName=b", "settings"),
        expected[..1]
    );
    let error = import(b"# \xca\xfd\nbrokerClusterName=\xca\xfd\n", &[]).unwrap_err();
    assert_contains_all(&error, &["broker.conf: line 2: brokerClusterName", "not valid UTF-8"]);
}

/// The expected pairs are those of `java.util.Properties` in Java 17.
#[test]
fn lines_are_read_as_java_reads_them() {
    let conf = "a==1\nb : = 2\n\x0c c\t3\nd\\ \\:e=\\u0034\\ud83d\\ude00\\q\nf=5,\\\n   6\\\\\n\
                ! g=7\\\nh=8\\\n  #9\ni\nj=1\\\n\nk=C:\\temp\rl\\\n m=2\\";
    let expected = [
        ("a", "=1"),
        ("b", "= 2"),
        ("c", "3"),
        ("d :e", "4😀q"),
        ("f", "5,6\\"),
        ("h", "8#9"),
        ("i", ""),
        ("j", "1"),
        ("k", "C:\temp"),
        ("lm", "2"),
    ];
    assert_eq!(imported_pairs(conf, "left_out"), to_owned_pairs(&expected));
    let error = import("a=1\nstorePathRootDir=C:\\users\n", &[]).unwrap_err();
    assert_contains_all(&error, &["broker.conf: line 2", "four hexadecimal digits", "\\\\"]);
}

#[test]
fn random_properties_are_read_back() {
    let mut random_below = seeded_random(1);
    let alphabet = ['a', 'u', '=', ':', ' ', '#', '!', '\\', '\n', '\t', 'ä', '😀'];
    let mut conf = String::new();
    let mut expected = Vec::new();
    for number in 0..500 {
        conf += ["", "# a\\\n", " \r\n", "\t!\\\r"][random_below(4)];
        let mut pair = Vec::new();
        for end in [["=", " ", " : "][random_below(3)], ["\n", "\r\n", "\r"][random_below(3)]] {
            let middle: String = (0..random_below(8)).map(|_| alphabet[random_below(12)]).collect();
            let text = format!("{number}{middle}.");
            for character in text.chars() {
                conf += ["", "", "\\\n  ", "\\\r\n"][random_below(4)];
                match character {
                    _ if character == '\n' || random_below(4) == 0 => {
                        let units = character.to_string();
                        conf.extend(units.encode_utf16().map(|unit| format!("\\u{unit:04x}")));
                    }
                    '=' | ':' | ' ' | '\\' | '\t' => conf.extend(['\\', character]),
                    _ => conf.push(character),
                }
            }
            conf += end;
            pair.push(text);
        }
        expected.push((pair[0].clone(), pair[1].clone()));
    }
    assert_eq!(imported_pairs(conf, "left_out"), expected);
}

#[test]
fn a_controller_mode_broker_is_imported_with_a_note_on_id_and_role() {
    let conf =
        "brokerName = broker-a\nbrokerId = -1\nbrokerRole = SLAVE\nenableControllerMode = true";
    assert_eq!(
        imported_pairs(conf, "settings"),
        to_owned_pairs(&[("broker", "broker-a"), ("role", "slave")])
    );
    let (toml, notes) = import(conf, &[]).unwrap();
    assert_contains_all(&notes, &["skipped: brokerId=-1", "Give each replica its own broker_id"]);
    assert_contains_all(&toml, &["Give each replica its own broker_id"]);
}

#[test]
fn less_safe_or_differently_parsed_values_get_a_note() {
    let plain = "flushDiskType=SYNC_FLUSH\nautoCreateTopicEnable=false\n";
    assert!(!import(plain, &[]).unwrap().1.contains("note:"));
    for (line, note) in [
        ("flushDiskType=ASYNC_FLUSH", "a power loss can lose acknowledged messages"),
        ("fileReservedTime=48 ", "line 3: fileReservedTime=\"48 \": RocketMQ does not understand"),
        ("slaveReadEnable=true ", "RocketMQ does not understand"),
        ("fileReservedTime=0", "0 keeps messages for ever"),
        ("storePathRootDir=D:\\store\\\nfileReservedTime=1", "line 3 ends with a backslash"),
        ("flushDiskType=", "RocketMQ's default is ASYNC_FLUSH"),
    ] {
        let (toml, notes) = import(format!("{plain}{line}\n"), &[]).unwrap();
        assert_contains_all(&notes, &[note]);
        assert_contains_all(&toml, &[note]);
    }
    let error = import("\nlistenPort=10911 # the default\n", &[]).unwrap_err();
    assert_contains_all(&error, &["broker.conf: line 2: listenPort", "move the comment"]);
}
