//! Named contexts: what they save, and what overrides them.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use ringmq_test_kit::{CliCommand, Cluster};

use crate::support::{VersionedJson as _, temp_dir};

/// A user's configuration in a temporary directory, in which commands also run.
struct ConfigHome<'a>(&'a Path);

impl ConfigHome<'_> {
    /// Commands without a context reach `fallback`, and so never the default address.
    fn new<'a>(dir: &'a Path, fallback: &str) -> ConfigHome<'a> {
        fs::create_dir(dir.join("ringmq")).unwrap();
        fs::write(dir.join("ringmq/client.toml"), format!("namesrv = {fallback:?}")).unwrap();
        ConfigHome(dir)
    }

    fn contexts_file(&self) -> PathBuf {
        self.0.join("ringmq/contexts.toml")
    }

    /// A command line, which may begin with environment variables.
    fn cli(&self, line: &str) -> CliCommand {
        let variables = Vec::from_iter(line.split_whitespace().map_while(|it| it.split_once('=')));
        let command = CliCommand::default().args(line.split_whitespace().skip(variables.len()));
        let command = command.env("XDG_CONFIG_HOME", self.0).current_dir(self.0);
        variables.iter().fold(command, |command, (name, value)| command.env(name, value))
    }
}

#[test]
fn flags_and_the_environment_override_a_context() {
    let [one, two] = ["one", "two"].map(|topic| Cluster::single().topic(topic, 1).start());
    let home = ConfigHome::new(one.directory(), two.namesrv());
    let reached =
        |before: &str| home.cli(&format!("{before} topic ls")).succeeds().replace("TOPIC\n", "");
    home.cli(&format!("context save a --namesrv {}", one.namesrv())).succeeds();
    home.cli(&format!("context save b --namesrv {}", two.namesrv())).succeeds();
    assert_eq!(reached(""), "two\n", "saving selects nothing");
    home.cli("context use a").succeeds();
    let variable = format!("NAMESRV_ADDR={}", two.namesrv());
    for (before, topic) in [
        ("", "one\n"),
        ("--context b", "two\n"),
        ("RINGMQ_CONTEXT=b", "two\n"),
        ("RINGMQ_CONTEXT=b --context a", "one\n"),
        (&format!("--context a --namesrv {}", two.namesrv()), "two\n"),
        (&variable, "two\n"),
        (&format!("{variable} --context a"), "two\n"),
    ] {
        assert_eq!(reached(before), topic, "{before}");
    }
    for command in ["--context a topic ls", "context use a"] {
        let text = home.cli(&format!("{variable} {command}")).exits_with(0).stderr;
        assert!(text.contains("NAMESRV_ADDR"), "{text}");
    }
    let listed = home.cli("context ls").document();
    assert!(listed["contexts"][0]["current"] == true && listed["contexts"][1]["current"] == false);
    for command in ["--context c topic ls", "context use c", "context rm c"] {
        home.cli(command).fails_with(3, "no context c");
    }
    for verb in ["truncated data", "repair data --from 127.0.0.1:1"] {
        home.cli(&format!("--context c log {verb}")).fails_with(3, "no context c");
    }
    home.cli("context save c").exits_with(2);
    home.cli("context save c --namesrv no-port").exits_with(2);
    home.cli("context use --none").succeeds();
    assert_eq!(reached(""), "two\n");
    home.cli("context use a").succeeds();
    home.cli("context rm a").succeeds();
    assert_eq!(reached(""), "two\n");

    let windows =
        format!("\u{feff}current = 'w'\r\n[contexts.w]\r\nnamesrv = '{}'\r\n", one.namesrv());
    fs::write(home.contexts_file(), &windows).unwrap();
    assert_eq!(reached(""), "one\n");
    fs::write(home.contexts_file(), windows + "password = 'hunter2'\r\n").unwrap();
    let text = home.cli("topic ls").exits_with(1).stderr;
    assert!(text.contains("line 4") && !text.contains("hunter2"), "{text}");
    // These commands do not read the contexts file.
    assert_eq!(reached(&format!("--namesrv {}", one.namesrv())), "one\n");
    assert_eq!(reached(&variable), "two\n");
    home.cli("generate prometheus-rules").succeeds();
}

#[test]
fn a_context_has_the_user_and_the_ca_but_no_password() {
    let cluster = Cluster::single().tls().access_control().start();
    let (dir, namesrv) = (cluster.directory(), cluster.namesrv());
    let home = ConfigHome::new(dir, namesrv);
    let password = dir.join("password");
    let chmod = |mode| fs::set_permissions(&password, Permissions::from_mode(mode)).unwrap();
    fs::write(&password, "correct-horse\n").unwrap();
    home.cli(&format!("context save prod --namesrv {namesrv} --tls-ca certificates/ca.pem --use"))
        .succeeds();
    home.cli("user create root --administrator yes --new-password-file password")
        .eventually_succeeds();

    let save = "context save prod --user root --password-file password";
    chmod(0o644);
    home.cli(save).fails_with(1, "chmod 600");
    chmod(0o600);
    home.cli(save).succeeds();
    let saved = fs::read_to_string(home.contexts_file()).unwrap();
    let ca = dir.join("certificates/ca.pem");
    assert!(saved.contains(ca.to_str().unwrap()) && !saved.contains("horse"), "{saved}");
    assert_eq!(fs::metadata(home.contexts_file()).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(home.cli("user ls").succeeds().contains("root"));

    home.cli("RINGMQ_PASSWORD=wrong user ls").exits_with(4);
    home.cli("RINGMQ_USER=other RINGMQ_PASSWORD=correct-horse user ls").exits_with(4);
    let text = home.cli("--user other user ls").exits_with(2).stderr;
    assert!(text.contains("ask for a password"), "root's is not sent: {text}");
    for before in ["RINGMQ_TLS_CA=missing.pem", "--tls-ca missing.pem"] {
        home.cli(&format!("{before} user ls")).fails_with(1, "missing.pem");
    }
    // With its own address, a command gets nothing from the current context.
    home.cli(&format!("--namesrv {namesrv} --tls-ca certificates/ca.pem user ls")).exits_with(4);
    chmod(0o604);
    home.cli("user ls").fails_with(1, "chmod 600");
}

#[test]
fn contexts_survive_editors_and_concurrent_changes() {
    let dir = temp_dir();
    let home = ConfigHome::new(dir.path(), "127.0.0.1:1");
    let save =
        |number| home.cli(&format!("context save c{number} --namesrv 127.0.0.1:1")).succeeds();
    std::thread::scope(|scope| (0..8).for_each(|number| drop(scope.spawn(move || save(number)))));
    let listed = home.cli("context ls").succeeds();
    let text = fs::read_to_string(home.contexts_file()).unwrap();
    assert_eq!(listed.lines().count(), 1 + 8, "{listed}");
    let utf_16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [utf_16, [b"# caf\xe9\r\n", text.as_bytes()].concat()] {
        fs::write(home.contexts_file(), bytes).unwrap();
        assert_eq!(home.cli("context ls").succeeds(), listed);
    }
    fs::write(home.contexts_file(), [text.as_bytes(), b"user = 'caf\xe9'"].concat()).unwrap();
    home.cli("context ls").fails_with(1, "not valid UTF-8");
}
