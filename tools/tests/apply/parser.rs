//! The file of `ringmq apply`, without a cluster.

use std::path::Path;

use clap::CommandFactory as _;
use ringmq_commands::apply::ClusterFile;
use ringmq_test_support::extent::scaled;
use ringmq_test_support::random::SeededRng;

const SAMPLE: &str = r#"# Orders, Aufträge, 订单
[topics.orders]
queues = 0x10
type = "fifo"
retention = "7d"
broker = ["a", "b"]
fixed = true

[groups]
billing = { max_attempts = 5, retry_pauses = ["1s", "1m"], orderly = true }
mail.retry_first = "1s"
mail.retry_longest = "1h"

[users.shop]
password_file = "shop.txt"
max_bytes_in = "10MiB"
acls = [{ allow = ["publish", "get"], topic = "orders*", from = "10.0.0.0/8" }]

[[users.cars.acls]]
deny = "all"
mqtt_topic = "cars/#"
"#;

/// The parsed file as text, or the error with its advice.
fn parse(content: impl AsRef<[u8]>) -> Result<String, String> {
    match ClusterFile::parse(Path::new("f"), content.as_ref()) {
        Ok(file) => Ok(format!("{file:?}")),
        Err(failure) => Err(format!("{}\n{}", failure.message, failure.advice)),
    }
}

#[test]
fn every_encoding_and_line_end_gives_the_same_result() {
    let expected = parse(SAMPLE).unwrap();
    let windows = format!("\u{feff}{}", SAMPLE.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let latin1_comment =
        [b"# Auftr\xe4ge\n", SAMPLE.split_once('\n').unwrap().1.as_bytes()].concat();
    for content in [windows.into_bytes(), utf16, latin1_comment] {
        assert_eq!(parse(content).unwrap(), expected);
    }
    let error = parse(b"[users.u]\npassword_file = 'caf\xe9'").unwrap_err();
    assert!(error.contains("line 2") && error.contains("not valid UTF-8"), "{error}");
}

#[test]
fn an_error_names_its_line_and_shows_no_password() {
    let pauses = format!("[groups.g]\nretry_pauses = '{}1s'", "1s,".repeat(64));
    let rules = (0..201).map(|number| format!("{{ allow = 'get', topic = 't{number}' }},\n"));
    let rules = format!("[users.u]\nacls = [\n{}]", rules.collect::<String>());
    for (content, expected) in [
        ("# Nothing", "line 1: the file has no topic, group or user"),
        ("[topics]\n[groups]", "line 1: the file has no topic, group or user"),
        ("secret", "line 1: "),
        ("secret = 1", "line 1: this is not a table of topics"),
        ("[topic.t]", "line 1: this is not a table of topics"),
        ("topics = ['t']", "line 1: a table is expected"),
        ("[topics]\nt = 1", "line 2: a table is expected"),
        ("[topics.t]\n[topics.t]", "line 2: duplicate key"),
        ("[topics.t]\nqueues = 1\nqueues = 2", "line 3: duplicate key"),
        (
            "[topics.t]\nread_queues = 1\nread-queues = 2",
            "line 3: read_queues is also set in line 2",
        ),
        ("\n[topics.'a b']", "line 2: the topic name \"a b\" has the character"),
        ("[topics.'%DLQ%g']", "line 1: the topic name \"%DLQ%g\" is reserved"),
        ("[groups.RMQ_SYS_PAIR_1]", "line 1: the group name RMQ_SYS_PAIR_1 belongs to the system"),
        ("[topics.t]\nhelp = true", "line 2: there is no key \"help\"\nthe keys are queues, "),
        ("[topics.t]\ntype = 'fifo'\nqueues = 0", "line 3: queues = \"0\": 0 is not in 1..=65536"),
        (
            "[topics.t]\nqueues = [1]",
            "line 2: queues: expected a string or an integer, found array",
        ),
        ("[topics.t]\nqueues = true", "line 2: queues: true is not one of its values"),
        ("[topics.t]\n\nflush = 'now'", "line 3: flush = \"now\": the values are sync, async"),
        ("[topics.t]\nretention = 72", "line 2: retention: the unit is unclear"),
        ("[topics.t]\nretention = '3M'", "line 2: retention: the unit is unclear"),
        ("[topics.t]\nfixed = false", "line 2: fixed: write true, or remove the key"),
        ("[topics.t]\nbroker = []", "line 2: broker: the list is empty"),
        ("[groups.g]\nretry_pauses = '1s,5'", "line 2: retry_pauses: the unit is unclear"),
        ("[groups.g]\nretry_first = '1s'", "line 1: a key is missing, such as retry_longest"),
        ("[groups.g]\nshortest_invisible = '13h'", "line 2: shortest_invisible: 1s to 12h are"),
        (
            "[groups.g]\nretry_factor = 2\nretry_first = '1s'\nretry_longest = '1m'",
            "line 2: retry_f",
        ),
        (&pauses, "line 2: retry_pauses: at most 64"),
        ("[users.u]\npassword = 'secret'", "line 2: there is no key \"password\""),
        ("[users.u]\nnew_password = 'secret'", "line 2: there is no key \"new_password\""),
        ("[users.u]\nno_password = 'secret'", "line 2: no_password: write true"),
        ("[users.u]\npassword = secret", "line 2: "),
        (
            "[users.u]\nno_password = true\npassword_file = 'x'",
            "line 2: no_password cannot be comb",
        ),
        ("[users.u]\nacls = 'all'", "line 2: acls is not a list"),
        ("[users.u]\nacls = [\n{ allow = 'get' }]", "line 3: a key is missing, such as cluster"),
        ("[[users.u.acls]]\nallow = 'get'\ncluster = true\nfrom = 'x'", "line 4: "),
        (
            "[users.u]\n[[users.u.acls]]\nallow = 'get'\nmqtt_topic = 'a'",
            "line 2: cannot define user",
        ),
        (
            "[users.u]\nacls = [{deny='get',group='g'},\n{deny='get',group='g'}]",
            "line 3: u has this",
        ),
        (&rules, "line 203: cannot define user"),
    ] {
        let error = parse(content).unwrap_err();
        assert!(error.starts_with(&format!("f, {expected}")), "{content:?}: {error}");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[test]
fn every_flag_of_the_create_commands_is_a_key() {
    let root = ringmq_args::CliArgs::command();
    for (noun, table) in [
        ("topic", "[topics.t]"),
        ("group", "[groups.g]"),
        ("user", "[users.u]"),
        ("acl", "[[users.u.acls]]"),
    ] {
        let create = root.find_subcommand(noun).unwrap().find_subcommand("create").unwrap();
        let flags = Vec::from_iter(create.get_arguments().filter_map(|flag| flag.get_long()));
        assert!(flags.len() > 5, "{flags:?}");
        for flag in flags.into_iter().filter(|flag| *flag != "new-password") {
            let error = parse(format!("{table}\n{flag} = {{}}")).unwrap_err();
            assert!(!error.contains("there is no key"), "{error}");
        }
    }
}

#[test]
fn no_file_causes_a_panic_and_every_error_names_a_line() {
    const PIECES: [&str; 24] = [
        "[",
        "]",
        "{",
        "}",
        "\"",
        "'''",
        "=",
        ".",
        ",",
        "\n",
        "\r",
        "#",
        "\\u0000",
        "\u{feff}",
        "é",
        "-",
        "--",
        "true",
        "1e999",
        "-0",
        "1979-05-27",
        "340282366920938463463374607431768211456",
        "\"\"",
        "99999999999999999999d",
    ];
    let mut accepted = 0;
    let seeds = scaled(2_000).min(20_000);
    for seed in 0..seeds {
        let mut random = SeededRng::new(seed);
        let mut bytes = SAMPLE.as_bytes().to_vec();
        for _ in 0..random.between(1, 3) {
            let start = random.index(bytes.len() + 1);
            let line_end = bytes[start..].iter().position(|byte| *byte == b'\n').unwrap_or(0);
            let value =
                bytes[start..].iter().position(|byte| *byte == b'=').map(|at| start + at + 1);
            let piece = random.pick(&PIECES).as_bytes();
            let (range, new) = match (random.below(6), value) {
                (0, _) => (start..start + line_end, Vec::new()),
                (1, _) => (start..start, vec![random.below(256) as u8]),
                (2, _) => (start..start, piece.repeat(random.index(300))),
                (3, _) => (start..start, piece.to_vec()),
                (4, Some(at)) => (at..at, [piece, b" #"].concat()),
                (_, Some(at)) => (at..at, [b"'", piece, b"' #"].concat()),
                (_, None) => (start..bytes.len(), Vec::new()),
            };
            bytes.splice(range, new);
        }
        let content = String::from_utf8_lossy(&bytes);
        match std::panic::catch_unwind(|| parse(&bytes)) {
            Ok(Ok(_)) => accepted += 1,
            Ok(Err(error)) => assert!(error.contains("line "), "seed {seed}: {error}\n{content}"),
            Err(_) => panic!("seed {seed}:\n{content}"),
        }
    }
    assert!((seeds / 100..seeds / 2).contains(&accepted), "{accepted} files were accepted");
}
