//! Named contexts: what they save, and what overrides them.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here fails the test.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Output;

use crate::dev::{DevCluster, expect_exit, parse_json, ringmq, split_args, temp_dir};
use crate::servers::ServerProcess;
use crate::wait::eventually_ok;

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

    /// Runs a command line, which may begin with environment variables.
    fn run(&self, line: &str) -> Output {
        let words = split_args(line);
        let variables: Vec<_> = words.iter().map_while(|word| word.split_once('=')).collect();
        let mut command = ringmq();
        command.env("XDG_CONFIG_HOME", self.0).current_dir(self.0);
        command.args(&words[variables.len()..]).envs(variables).output().unwrap()
    }

    #[track_caller]
    fn run_ok(&self, line: &str) -> String {
        let output = self.run(line);
        expect_exit(&output, 0);
        String::from_utf8(output.stdout).unwrap()
    }
}

#[test]
fn flags_and_the_environment_override_a_context() {
    let dirs = [temp_dir(), temp_dir(), temp_dir()];
    let [one, two] = [0, 1].map(|at| DevCluster::start_small(dirs[at].path()));
    one.run_ok(&split_args("topic create one"));
    two.run_ok(&split_args("topic create two"));
    let home = ConfigHome::new(dirs[2].path(), &two.namesrv);
    let reached = |before: &str| home.run_ok(&format!("{before} topic ls")).replace("TOPIC\n", "");
    home.run_ok(&format!("context save a --namesrv {}", one.namesrv));
    home.run_ok(&format!("context save b --namesrv {}", two.namesrv));
    assert_eq!(reached(""), "two\n", "saving selects nothing");
    home.run_ok("context use a");
    let variable = format!("NAMESRV_ADDR={}", two.namesrv);
    for (before, topic) in [
        ("", "one\n"),
        ("--context b", "two\n"),
        ("RINGMQ_CONTEXT=b", "two\n"),
        ("RINGMQ_CONTEXT=b --context a", "one\n"),
        (&format!("--context a --namesrv {}", two.namesrv), "two\n"),
        (&variable, "two\n"),
        (&format!("{variable} --context a"), "two\n"),
    ] {
        assert_eq!(reached(before), topic, "{before}");
    }
    for command in ["--context a topic ls", "context use a"] {
        let text = expect_exit(&home.run(&format!("{variable} {command}")), 0);
        assert!(text.contains("NAMESRV_ADDR"), "{text}");
    }
    let listed = parse_json(&home.run_ok("context ls -o json"));
    assert!(listed["contexts"][0]["current"] == true && listed["contexts"][1]["current"] == false);
    for command in ["--context c topic ls", "context use c", "context rm c"] {
        assert!(expect_exit(&home.run(command), 3).contains("no context c"), "{command}");
    }
    for verb in ["truncated data", "repair data --from 127.0.0.1:1"] {
        let text = expect_exit(&home.run(&format!("--context c log {verb}")), 3);
        assert!(text.contains("no context c"), "{text}");
    }
    expect_exit(&home.run("context save c"), 2);
    expect_exit(&home.run("context save c --namesrv no-port"), 2);
    home.run_ok("context use --none");
    assert_eq!(reached(""), "two\n");
    home.run_ok("context use a");
    home.run_ok("context rm a");
    assert_eq!(reached(""), "two\n");

    let windows =
        format!("\u{feff}current = 'w'\r\n[contexts.w]\r\nnamesrv = '{}'\r\n", one.namesrv);
    fs::write(home.contexts_file(), &windows).unwrap();
    assert_eq!(reached(""), "one\n");
    fs::write(home.contexts_file(), windows + "password = 'hunter2'\r\n").unwrap();
    let text = expect_exit(&home.run("topic ls"), 1);
    assert!(text.contains("line 4") && !text.contains("hunter2"), "{text}");
    // These commands do not read the contexts file.
    assert_eq!(reached(&format!("--namesrv {}", one.namesrv)), "one\n");
    assert_eq!(reached(&variable), "two\n");
    home.run_ok("generate prometheus-rules");
}

#[test]
fn a_context_has_the_user_and_the_ca_but_no_password() {
    let dir = temp_dir();
    let path = dir.path().to_str().unwrap();
    for line in [["certificates", "tls"], ["cluster-key", "key"]] {
        expect_exit(&ringmq().arg("generate").args(line).current_dir(path).output().unwrap(), 0);
    }
    let secured = format!(
        "--http-listen=off --access=on --cluster-key-file={path}/key \
         --tls-cert={path}/tls/server.pem --tls-key={path}/tls/server.key"
    );
    let namesrv =
        ServerProcess::start(&split_args(&format!("namesrv --listen=127.0.0.1:0 {secured}")));
    let _broker = ServerProcess::start(&split_args(&format!(
        "broker --namesrv={} --port=0 --shards=1 --cores=1 --segment-bytes=2MiB \
         --zero-ahead-bytes=0 --disk-free-bytes=64MiB --data-dir={path}/data {secured}",
        namesrv.1
    )));
    let home = ConfigHome::new(dir.path(), &namesrv.1);
    let password = dir.path().join("password");
    let chmod = |mode| fs::set_permissions(&password, Permissions::from_mode(mode)).unwrap();
    fs::write(&password, "correct-horse\n").unwrap();
    home.run_ok(&format!("context save prod --namesrv {} --tls-ca tls/ca.pem --use", namesrv.1));
    eventually_ok("the first user is created", || {
        let output = home.run("user create root --administrator yes --new-password-file password");
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });

    let save = "context save prod --user root --password-file password";
    chmod(0o644);
    assert!(expect_exit(&home.run(save), 1).contains("chmod 600"));
    chmod(0o600);
    home.run_ok(save);
    let saved = fs::read_to_string(home.contexts_file()).unwrap();
    assert!(saved.contains(&format!("{path}/tls/ca.pem")) && !saved.contains("horse"), "{saved}");
    assert_eq!(fs::metadata(home.contexts_file()).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(home.run_ok("user ls").contains("root"));

    expect_exit(&home.run("RINGMQ_PASSWORD=wrong user ls"), 4);
    expect_exit(&home.run("RINGMQ_USER=other RINGMQ_PASSWORD=correct-horse user ls"), 4);
    let text = expect_exit(&home.run("--user other user ls"), 2);
    assert!(text.contains("ask for a password"), "root's is not sent: {text}");
    for before in ["RINGMQ_TLS_CA=missing.pem", "--tls-ca missing.pem"] {
        assert!(expect_exit(&home.run(&format!("{before} user ls")), 1).contains("missing.pem"));
    }
    // With its own address, a command gets nothing from the current context.
    expect_exit(&home.run(&format!("--namesrv {} --tls-ca tls/ca.pem user ls", namesrv.1)), 4);
    chmod(0o604);
    assert!(expect_exit(&home.run("user ls"), 1).contains("chmod 600"));
}

#[test]
fn contexts_survive_editors_and_concurrent_changes() {
    let dir = temp_dir();
    let home = ConfigHome::new(dir.path(), "127.0.0.1:1");
    let save = |number| home.run_ok(&format!("context save c{number} --namesrv 127.0.0.1:1"));
    std::thread::scope(|scope| (0..8).for_each(|number| drop(scope.spawn(move || save(number)))));
    let listed = home.run_ok("context ls");
    let text = fs::read_to_string(home.contexts_file()).unwrap();
    assert_eq!(listed.lines().count(), 1 + 8, "{listed}");
    let utf_16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [utf_16, [b"# caf\xe9\r\n", text.as_bytes()].concat()] {
        fs::write(home.contexts_file(), bytes).unwrap();
        assert_eq!(home.run_ok("context ls"), listed);
    }
}
