//! `config import`.

use serde_json::Value;

use super::{as_saved, run, says};
use crate::dev::{directory, json};

fn import(conf: impl AsRef<[u8]>, more: &[&str]) -> Result<(String, String), String> {
    let folder = directory();
    std::fs::write(folder.path().join("broker.conf"), conf).unwrap();
    run(folder.path(), &[&["config", "import", "broker.conf"], more].concat())
}

/// Keys and values in `settings` or `left_out`.
fn pairs(conf: impl AsRef<[u8]>, list: &str) -> Vec<(String, String)> {
    let document = json(&import(conf, &["-o", "json"]).unwrap().0);
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let rows = document["import"][list].as_array().unwrap();
    rows.iter().map(|row| (text(&row["key"]), text(&row["value"]))).collect()
}

fn owned(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

#[test]
fn no_setting_is_lost_to_an_encoding_or_a_backslash() {
    let conf = "brokerName=b\n# see C:\\\nlistenPort=10912\nstorePathRootDir=D:\\\\store\\\\\n\
                fileReservedTime=720\n";
    let expected = owned(&[("broker", "b"), ("port", "10912"), ("retention", "720h")]);
    for saved in as_saved(conf) {
        assert_eq!(pairs(&saved, "settings"), expected, "{saved:?}");
    }
    // This value is not taken over, so its encoding does not matter.
    assert_eq!(pairs(b"storePathRootDir=/\xca\xfd\nbrokerName=b", "settings"), expected[..1]);
    let error = import(b"# \xca\xfd\nbrokerClusterName=\xca\xfd\n", &[]).unwrap_err();
    says(&error, &["broker.conf: line 2 is not valid UTF-8", "iconv"]);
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
    assert_eq!(pairs(conf, "left_out"), owned(&expected));
    let error = import("a=1\nstorePathRootDir=C:\\users\n", &[]).unwrap_err();
    says(&error, &["broker.conf: line 2", "four hexadecimal digits", "\\\\"]);
}

#[test]
fn random_properties_are_read_back() {
    let mut seed = 1_u64;
    let mut below = |limit: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % limit
    };
    let alphabet = ['a', 'u', '=', ':', ' ', '#', '!', '\\', '\n', '\t', 'ä', '😀'];
    let (mut conf, mut expected) = (String::new(), Vec::new());
    for number in 0..500 {
        conf += ["", "# a\\\n", " \r\n", "\t!\\\r"][below(4)];
        let mut pair = Vec::new();
        for end in [["=", " ", " : "][below(3)], ["\n", "\r\n", "\r"][below(3)]] {
            let middle: String = (0..below(8)).map(|_| alphabet[below(12)]).collect();
            let text = format!("{number}{middle}.");
            for character in text.chars() {
                conf += ["", "", "\\\n  ", "\\\r\n"][below(4)];
                match character {
                    _ if character == '\n' || below(4) == 0 => {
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
    assert_eq!(pairs(conf, "left_out"), expected);
}

#[test]
fn a_broker_of_rocketmqs_controller_is_imported_with_what_is_left_to_do() {
    let conf =
        "brokerName = broker-a\nbrokerId = -1\nbrokerRole = SLAVE\nenableControllerMode = true";
    assert_eq!(pairs(conf, "settings"), owned(&[("broker", "broker-a"), ("role", "slave")]));
    let (toml, notes) = import(conf, &[]).unwrap();
    says(&notes, &["skipped: brokerId=-1", "Give each replica its own broker_id"]);
    says(&toml, &["Give each replica its own broker_id"]);
}

#[test]
fn what_is_less_safe_or_was_read_differently_gets_a_note() {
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
        says(&notes, &[note]);
        says(&toml, &[note]);
    }
    let error = import("\nlistenPort=10911 # the default\n", &[]).unwrap_err();
    says(&error, &["broker.conf: line 2: listenPort", "move the comment"]);
}
