//! Easily misunderstood options keep their meaning and warn. Error hints and JSON output are
//! accurate.

use ringmq_args::usage_notes;
use ringmq_test_kit::CommandOutput;
use serde_json::Value;

use crate::support::{VersionedJson as _, seeded_random, start_cluster, start_cluster_with_topic};

#[test]
fn an_ambiguous_start_or_filter_keeps_its_meaning_and_warns() {
    let cluster = start_cluster_with_topic("t --queues 1");
    cluster.cli("topic produce t --tag a -p r=eu").stdin("first\n").succeeds();
    cluster.cli("topic produce t --tag a,b -p r=us -p eu=us").stdin("comma\n").succeeds();
    for (options, printed, note) in [
        (&["--from", "-3600"][..], "first\ncomma\n", "--last 3600"),
        (&["--from", "-60M"], "first\ncomma\n", "60 minutes"),
        (&["--from", "+1"], "comma\n", "the offset 1"),
        (&["--from", "20260131"], "", "no queue goes beyond 2"),
        (&["--from", "2020-01-31 12:00"], "first\ncomma\n", "read as UTC"),
        (&["--count", "0"], "", "no limit"),
        (&["--from", "last"], "", "--last 1"),
        (&["-q", "--tags", "a,b"], "comma\n", "--tags \"a || b\""),
        (&["--tags", "a*"], "", "TAGS LIKE 'a%'"),
        (&["-q", "--sql", "r = \"eu\""], "comma\n", "'eu'"),
        (&["--sql", "r=eu"], "comma\n", "'eu'"),
        (&["--from", "-1h", "--tags", "a || c"], "first\n", ""),
        (&["--from", "2020-01-31T12:00Z", "--sql", "r = 'eu'"], "first\n", ""),
    ] {
        let CommandOutput { stdout, stderr: text, .. } =
            cluster.cli("topic consume t").args(options).exits_with(0);
        assert_eq!(stdout, printed, "{options:?}");
        assert!(text.contains(note) && text.is_empty() == note.is_empty(), "{options:?}: {text}");
    }
    let text = cluster.cli("group pop p --topic t --tags a|b --wait 0s").exits_with(0).stderr;
    assert!(text.contains("--tags \"a || b\""), "{text}");
    let text = cluster.cli("topic produce t --count 1 -p a=1,b=2").exits_with(0).stderr;
    assert!(text.contains("repeat -p"), "{text}");
    let text = cluster.cli("topic produce t -q --count 1 -p a=1 -p a=2").exits_with(0).stderr;
    assert!(text.contains("stored twice"), "{text}");
    let file = cluster.directory().join("input");
    for (input, note) in [
        ("a:1\na:\r\n", "carriage return"),
        ("a:1\rb:2", "is one line"),
        ("\u{feff}a:1\n\u{feff}b:2\n", "a later line begins with a byte-order mark"),
    ] {
        std::fs::write(&file, input).expect("the directory is there");
        let line = format!("topic produce t -q --file {}", file.display());
        let text = cluster.cli(&line).exits_with(0).stderr;
        assert!(text.contains(note), "{input:?}: {text}");
    }
}

#[test]
fn a_start_that_an_existing_group_ignores_is_reported() {
    let cluster = start_cluster_with_topic("t --queues 1");
    cluster.cli("topic produce t").stdin("one\ntwo\nthree\n").succeeds();
    for command in ["topic consume t --group g -n 1", "group pop p --topic t --ack"] {
        let run = |more: &str| {
            let output = cluster.cli(&format!("{command} -q {more}")).exits_with(0);
            (output.stderr, output.stdout)
        };
        assert_eq!(run("--from first"), (String::new(), "one\n".to_owned()), "a new group");
        let (text, printed) = run("--from first");
        assert!(text.contains("--from is ignored") && text.contains("group reset"), "{text}");
        assert_eq!(printed, "two\n");
        assert_eq!(run(""), (String::new(), "three\n".to_owned()));
    }
}

#[test]
fn only_filters_that_look_like_mistakes_cause_a_warning() {
    for tags in ["a,b", "a b", "a|b", "a OR b", "a && b", "x || a;b", "a*"] {
        assert!(usage_notes::tag_looks_like_list_note(tags).is_some(), "{tags}");
    }
    for tags in ["*", "", "a", " a || b ", "a.b-c", "or"] {
        assert_eq!(usage_notes::tag_looks_like_list_note(tags), None, "{tags}");
    }
    for sql in ["r = \"eu\"", "r<>eu", "r IN (\"eu\", \"us\")", "n > 1 AND (\"a-b\" = \"it's\")"] {
        assert!(usage_notes::unquoted_sql_string_note(sql).is_some(), "{sql}");
    }
    let plain = ["r = 'a = b'", "'eu' = r", "\"a-b\" = 'x'", "a = TRUE", "a > b", "+a = +b"];
    let more = ["a = b + 1", "a + b = c", "a = 1e3", "r IN ('x', 'it''s')", "r = \"eu"];
    for sql in plain.into_iter().chain(more) {
        assert_eq!(usage_notes::unquoted_sql_string_note(sql), None, "{sql}");
    }
}

#[test]
fn a_string_in_single_quotes_never_causes_a_warning() {
    let parts = ["a", " = ", "\"", "''", ",", "é", " IN (", ")", "\u{a0}", "b"];
    let mut next = seeded_random(2);
    for _ in 0..2_000 {
        let text: String = (0..next(8)).map(|_| parts[next(parts.len())]).collect();
        assert_eq!(usage_notes::unquoted_sql_string_note(&format!("r = '{text}'")), None, "{text}");
        assert!(
            usage_notes::unquoted_sql_string_note(&format!("r = '{text}' OR s = eu")).is_some(),
            "{text}"
        );
    }
}

#[test]
fn a_hint_is_about_what_went_wrong() {
    let cluster = start_cluster_with_topic("t --queues 1");
    cluster.cli("topic create ordered --type fifo --queues 1").succeeds();
    cluster.cli("topic create prices --latest-per-key --queues 1").succeeds();
    for (command, code, expected, unexpected) in [
        ("group describe nobody", 3, "group ls", "topic create"),
        ("group members nobody", 3, "group ls", "topic create"),
        ("group rm nobody -y", 3, "group ls", "topic create"),
        ("group reset nobody --topic t --to first -y", 3, "group ls", "topic create"),
        ("topic describe nothing", 3, "topic ls", "group ls"),
        ("topic create u --broker nowhere", 3, "cluster status", "topic create`"),
        ("topic create t --queues 2", 1, "topic alter", "group"),
        ("topic produce prices --count 1", 1, "with --key", "correct what"),
        ("topic create a/b", 1, "name", "correct what"),
        ("topic produce ordered --count 1", 1, "needs --group", "correct what"),
    ] {
        let text = cluster.cli(command).exits_with(code).stderr;
        assert!(text.contains(expected) && !text.contains(unexpected), "{command}: {text}");
    }
}

#[test]
fn json_has_no_display_text() {
    fn collect_strings<'a>(value: &'a Value, to: &mut Vec<&'a str>) {
        match value {
            Value::String(text) => to.push(text),
            Value::Array(items) => items.iter().for_each(|item| collect_strings(item, to)),
            Value::Object(fields) => fields.values().for_each(|field| collect_strings(field, to)),
            _ => {}
        }
    }
    let cluster = start_cluster();
    let created = cluster.cli("topic create t --queues 1").document();
    assert_eq!(created["topic"][0]["flush"], "default");
    cluster.cli("topic produce t --key k").stdin("one\n").succeeds();
    for command in [
        "topic describe t",
        "topic ls",
        "topic route t",
        "topic stats t",
        "message find --topic t --key k",
        "cluster clients",
        "top --once --every 1ms",
    ] {
        let document = cluster.cli(command).document();
        let mut all = Vec::new();
        collect_strings(&document, &mut all);
        let is_display_text =
            |text: &&str| ["-", "broker's", "unknown"].contains(text) || text.ends_with(" B");
        assert_eq!(all.into_iter().find(is_display_text), None, "{command}");
    }
    let changed = cluster.cli("topic alter t --permission read").document();
    let topic = &changed["topic"][0];
    assert!(topic["permission"] == "R" && topic["readable"] == true && topic["writable"] == false);
}
