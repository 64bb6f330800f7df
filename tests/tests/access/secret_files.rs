//! Passwords and cluster keys in files with a byte order mark, CRLF or UTF-16.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use super::users::{SecuredCluster, log_in_when_ready};
use ringmq::access::UserSpec;
use ringmq_access::SERVER_USER;
use ringmq_schema::error::Status;
use ringmq_tests::runtime::TestRuntime;
use ringmq_tests::server::{ServerProcess, binary};
use ringmq_tests::wait::{eventually, eventually_ok};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn a_new_password_has_no_byte_order_mark_and_an_old_one_keeps_working() {
    let cluster = SecuredCluster::start();
    let broker = cluster.broker_options("a").start();
    cluster.create_first_user();
    let path = cluster.servers.directory().join("saved");
    let file = path.to_str().unwrap();
    let logs_in = |user: &str| {
        let flags = ["--user", user, "--password-file", file, "cluster", "brokers"];
        eventually_ok("the flags", || match cluster.run_as("", &flags) {
            (Some(0), ..) => Ok(()),
            (_, _, error) => Err(error),
        });
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &cluster.servers.namesrv(), "cluster", "brokers"]);
        let output = command.env("RINGMQ_USER", user).env("RINGMQ_PASSWORD_FILE", file).output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    };
    let create =
        |user| cluster.run_as("root", &["user", "create", user, "--new-password-file", file]);
    eventually("root is known", || cluster.run_as("root", &["user", "ls"]).0 == Some(0));

    let with_bom = "\u{feff}sécret\r\n";
    for (user, saved) in [("wide", utf16("sécret\r\n")), ("marked", with_bom.into())] {
        std::fs::write(&path, saved).unwrap();
        let (code, _, error) = create(user);
        assert_eq!(
            (code, error.contains("byte order mark")),
            (Some(0), user == "marked"),
            "{error}"
        );
        assert_eq!(log_in_when_ready(broker.address(), user, "sécret").1, Status::Ok);
        logs_in(user);
    }

    // Release 0.2.0 kept the byte order mark of the same file in the password.
    TestRuntime::new().block_on(async {
        let admin = cluster.client("root").await.unwrap().admin();
        admin.create_user(UserSpec::new("old").password(with_bom.trim_end())).await.unwrap();
    });
    logs_in("old");

    std::fs::write(&path, "\u{feff}Ann1234567\r\nsecret-of-the-key\r\n").unwrap();
    cluster.run_ok(&["user", "key", "create", "old", "--from-file", file]);
    assert!(cluster.run_ok(&["user", "key", "ls", "old", "-o", "json"]).contains("\"Ann1234567\""));

    for (saved, reason) in [(&b"s\xe9cret\n"[..], "not valid UTF-8"), (b"s\0e\0c\0\n\0", "UTF-16")]
    {
        std::fs::write(&path, saved).unwrap();
        let (code, _, error) = create("never");
        assert!(code == Some(1) && error.contains(reason) && error.contains(file), "{error}");
    }
}

#[test]
fn a_cluster_key_is_the_one_that_earlier_releases_read() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("key");
    let key = "0123456789abcdef0123456789abcdef";
    let with_bom = format!("\u{feff}{key}");
    let two_lines = format!("{key}\r\n{key}");
    for (saved, expected) in [
        (format!("{with_bom}\r\n").into_bytes(), with_bom.as_str()),
        (format!("{two_lines}\r\n").into_bytes(), &two_lines),
        (utf16(&format!("{key}\r\n")), key),
    ] {
        std::fs::write(&path, saved).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        let key_file = format!("--cluster-key-file={}", path.display());
        let args = ["--listen=127.0.0.1:0", "--access=on", &key_file].map(str::to_owned);
        let name_server = ServerProcess::start("names", "ringmq-namesrv", &args);
        assert_eq!(
            log_in_when_ready(name_server.address(), SERVER_USER, expected).1,
            Status::Ok,
            "{expected:?}"
        );
        if expected == with_bom {
            eventually("it warns", || name_server.log().contains("begins with a byte order mark"));
        }
    }
}

#[test]
fn a_password_on_stdin_is_never_sent_as_a_message() {
    let cluster = SecuredCluster::start();
    let _broker = cluster.broker_options("a").start();
    cluster.create_first_user();
    let both = cluster.servers.directory().join("both");
    std::fs::write(&both, "the secret\nhello\n").unwrap();
    let create = ["user", "create", "ann", "--administrator=yes", "--new-password-file"];
    let create = [&create[..], &[both.to_str().unwrap()]].concat();
    eventually("root is known", || cluster.run_as("root", &["user", "ls"]).0 == Some(0));
    assert_eq!(cluster.run_as("root", &create).0, Some(0));
    let as_ann = |line: &str| {
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &cluster.servers.namesrv()]).args(line.split(' '));
        let command = command.env("RINGMQ_USER", "ann").stdin(std::fs::File::open(&both).unwrap());
        command.output().unwrap()
    };
    let create = "--password-file - topic create t --queues 1";
    eventually("ann is known", || as_ann(create).status.success());
    for line in ["/dev/stdin topic produce t", "- topic produce t --file /dev/stdin"] {
        let output = as_ann(&format!("--password-file {line}"));
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(as_ann("--password-file - topic consume t").stdout, b"hello\nhello\n");
}
