//! Command lines in the style of rpk, nats and kcat either work, or fail with a hint at RingMQ's
//! syntax.

use clap::{Command, CommandFactory as _};
use ringmq_args::CliArgs;
use ringmq_test_kit::CliCommand;

use crate::support::{seeded_random, start_cluster_with_topic};
use ExpectedCliResult::{Hint, Works};

enum ExpectedCliResult {
    /// Exit code 0, and this text on stdout or stderr.
    Works(&'static str),
    /// Exit code 2, and this text in a hint.
    Hint(&'static str),
}

/// Command lines that users of other tools would try. They run in this order, against a topic `t`
/// with the messages one, two and three. `ADDRESS` is the cluster.
const FOREIGN_COMMANDS: &[(&str, ExpectedCliResult)] = &[
    // rpk
    ("help", Works("Usage: ringmq [OPTIONS] <COMMAND>")),
    ("help topic consume", Works("Usage: ringmq topic consume")),
    ("topic help", Works("Usage: ringmq topic [OPTIONS]")),
    ("version", Works(env!("CARGO_PKG_VERSION"))),
    ("topic list", Works("TOPIC\nt\n")),
    ("topic list -i", Works("TOPIC\n")),
    ("topic list -d", Hint("-o wide")),
    ("topic list --format json", Hint("-o json")),
    ("topic list -X brokers=ADDRESS", Hint("--namesrv")),
    ("topic list --brokers ADDRESS", Hint("--namesrv")),
    ("topic list --user u --password secret", Hint("--password-file")),
    ("topic create u -p 3", Hint("--queues N")),
    ("topic create u --partitions 3", Hint("--queues N")),
    ("topic create u -r 3", Hint("replicas of its brokers")),
    ("topic create u -c cleanup.policy=compact", Hint("--latest-per-key")),
    ("topic create u --if-not-exists", Hint("again with the same settings")),
    ("topic create u --retention -1", Hint("--retention 365d")),
    ("topic create u v", Hint("name one topic")),
    ("topic add-partitions t --num 2", Hint("topic alter TOPIC --queues N")),
    ("topic alter-config t --set retention.ms=1000", Hint("--retention 7d")),
    ("topic describe t", Works("3 messages")),
    ("topic describe t -p", Hint("shows settings and queues")),
    ("topic consume t -n 1", Works("one\n")),
    ("topic consume t --num 2", Works("one\ntwo\n")),
    ("topic consume t -g readers", Works("three\n")),
    ("topic consume t -o start", Hint("--from takes first")),
    ("topic consume t -o :end", Hint("--until")),
    ("topic consume t --offset -2", Hint("--last N")),
    ("topic consume t -o @-1h", Hint("-10m")),
    ("topic consume t -p 0", Hint("--queue N")),
    ("topic consume t --partitions 0,1", Hint("--queue N")),
    ("topic consume t --from earliest", Works("one\n")),
    ("topic consume t --from latest", Works("--last 1")),
    ("topic consume t --format json", Works("-o json prints JSON")),
    ("topic consume t --meta-only", Hint("-f '%q %o")),
    ("topic consume t u", Hint("name one topic")),
    ("topic produce t -k key", Works("sent 0 messages")),
    ("topic produce t -Z", Works("sent 0 messages")),
    ("topic produce t -H region:eu", Hint("-p KEY=VALUE")),
    ("topic produce t -p 0", Hint("--group NAME")),
    ("topic produce t -f %k:%v", Hint("--key-separator")),
    ("topic produce t --acks -1", Hint("--flush sync")),
    ("group list", Works("readers")),
    ("group seek readers --to start -y", Works("AGAIN")),
    ("group seek readers --to end --topics t", Hint("--topic TOPIC")),
    ("group offset-delete readers -t t -y", Works("deleted the offsets")),
    ("group delete readers -y", Works("deleted readers")),
    ("cluster info", Works("broker-a")),
    ("cluster health", Works("broker-a")),
    ("cluster config get retention", Hint("config show BROKER")),
    ("cluster maintenance enable 1", Hint("cluster drain")),
    ("security user list", Hint("user --help")),
    ("debug bundle", Hint(" bundle`")),
    ("container start", Hint(" dev`")),
    ("profile create local --namesrv ADDRESS", Works("saved local")),
    ("profile use local", Works("using local")),
    ("--profile local topic list", Works("TOPIC\nt\n")),
    // nats
    ("pub t hello", Hint("topic produce TOPIC")),
    ("sub t", Hint("topic consume TOPIC")),
    ("request t hello", Hint("topic request TOPIC BODY")),
    ("reply t hello", Hint("--reply TEXT")),
    ("stream ls", Hint("topic --help")),
    ("consumer next t c", Hint("group --help")),
    ("kv add prices", Hint("--latest-per-key")),
    ("server list", Hint("cluster status")),
    ("-s ADDRESS topic ls", Hint("--namesrv")),
    ("topic ls --server ADDRESS", Hint("--namesrv")),
    ("topic ls --tlsca ca.pem", Hint("--tls-ca")),
    ("topic ls --json", Hint("-o json")),
    ("topic add u", Works("created u")),
    ("topic add v --subjects v.*", Hint("--tags")),
    ("topic add v --max-age 1h", Hint("--retention 7d")),
    ("topic edit u --retention 4d", Works("changed u")),
    ("topic info t", Works("3 messages")),
    ("topic view t", Hint("topic consume TOPIC")),
    ("topic report", Hint("topic describe TOPIC")),
    ("topic pub t hello", Hint("echo BODY |")),
    ("topic consume t --last", Hint("--last 1")),
    ("topic consume t --since 1h", Hint("-10m")),
    ("topic consume t --new", Hint("--follow")),
    ("topic consume t --all", Hint("--from first")),
    ("topic consume t --queue workers", Hint("--group GROUP")),
    ("topic consume t --headers-only", Hint("%p")),
    ("topic request t hello -H a:b", Hint("-p KEY=VALUE")),
    ("topic rm u -f", Hint("--yes")),
    ("topic delete u -y", Works("deleted u")),
    ("group next readers", Hint("group pop")),
    ("context add other --server ADDRESS", Hint("--namesrv")),
    ("context add other --namesrv ADDRESS --select", Works("saved other, and using it")),
    ("context select local", Works("using local")),
    ("context info local", Hint("context ls")),
    // kcat
    ("-L -b ADDRESS", Hint("topic ls")),
    ("-b ADDRESS -L -J", Hint("-o json")),
    ("-P -b ADDRESS -t t", Hint("topic produce TOPIC")),
    ("-b ADDRESS -t t", Hint("topic consume TOPIC")),
    ("-C -b ADDRESS -t t -o -2000 -e", Hint("--last N")),
    ("-b ADDRESS -G readers t", Hint("--group GROUP")),
    ("-Q -b ADDRESS -t t:0:1", Hint("--from TIME")),
    ("topic consume -t t", Hint("follows the verb")),
    ("topic consume t -c 1", Works("one\n")),
    ("topic consume t -e", Hint("exits at the end")),
    ("topic consume t -o beginning", Hint("--from takes first")),
    ("topic consume t -o -2", Hint("--last N")),
    ("topic consume t -J", Hint("-o json")),
    ("topic consume t -K:", Hint("%k")),
    ("topic consume t -f %s", Works("%v is the body")),
    ("topic consume t -f %p@%o", Works("%q is the queue")),
    ("topic produce t -K:", Works("sent 0 messages")),
    ("topic produce t -l lines.txt", Hint("--file PATH")),
    ("topic produce t picture.png", Hint("--input whole")),
    ("topic produce t -z snappy", Hint("does not compress")),
    ("topic ls -F kcat.conf", Hint("--context NAME")),
];

#[test]
fn syntax_of_another_tool_works_or_gets_a_hint() {
    let cluster = start_cluster_with_topic("t --queues 1");
    cluster.cli("topic produce t").stdin("one\ntwo\nthree\n").succeeds();
    let mut mismatches = String::new();
    for (guess, outcome) in FOREIGN_COMMANDS {
        let command = CliCommand::new(&guess.replace("ADDRESS", cluster.namesrv()));
        let command = command.env("NAMESRV_ADDR", cluster.namesrv());
        let output = command.env("XDG_CONFIG_HOME", cluster.directory()).output();
        let text = output.text();
        let is_hint = |line: &str, hint| line.starts_with("try: ") && line.contains(hint);
        let is_right = match (outcome, output.code) {
            (Works(shown), Some(0)) => text.contains(shown),
            (Hint(hint), Some(2)) => text.lines().any(|line| is_hint(line, *hint)),
            _ => false,
        };
        if !is_right {
            mismatches += &format!("\n$ ringmq {guess}\n{text}exit code {:?}\n", output.code);
        }
    }
    assert!(mismatches.is_empty(), "{mismatches}");
}

#[test]
fn no_alias_hides_a_command_or_a_flag() {
    CliArgs::command().debug_assert();
}

#[test]
fn a_mistake_without_a_hint_keeps_the_tip_of_the_parser() {
    let text = CliCommand::new("topic crate t").exits_with(2).stderr;
    assert!(text.contains("'create'") && !text.contains("try: "), "{text}");
}

#[test]
fn hints_do_not_panic_on_random_invalid_command_lines() {
    let known = "topic consume produce t -o -5 - -- --é=é -é -K: --to= help group -f é";
    let known: Vec<&str> = known.split(' ').collect();
    let mut next = seeded_random(1);
    let mut hinted = 0;
    let mut parser: Command = CliArgs::command();
    for _ in 0..100 {
        let picked: Vec<&str> = (0..next(6)).map(|_| known[next(known.len())]).collect();
        let start = &["ringmq", "topic", "consume"][..1 + next(3)];
        let line: Vec<_> = start.iter().chain(&picked).map(Into::into).collect();
        if let Err(error) = parser.try_get_matches_from_mut(&line) {
            hinted += ringmq_args::other_tools::hints_for_other_tools_words(&line, &error).len();
        }
    }
    assert!(hinted > 0);
}
