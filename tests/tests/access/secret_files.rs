//! Passwords and cluster keys in files with a byte order mark, CRLF or UTF-16.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::users::{Guarded, known};
use ringmq::access::UserSpec;
use ringmq_access::SERVER;
use ringmq_schema::error::Status;
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::{Process, binary};
use ringmq_tests::wait::{eventually, eventually_ok};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn a_new_password_has_no_byte_order_mark_and_an_old_one_keeps_working() {
    let cluster = Guarded::start();
    let broker = cluster.broker("a").start();
    cluster.first_user();
    let path = cluster.site.folder().join("saved");
    let file = path.to_str().unwrap();
    let logs_in = |user: &str| {
        let flags = ["--user", user, "--password-file", file, "cluster", "brokers"];
        eventually_ok("the flags", || match cluster.run("", &flags) {
            (Some(0), ..) => Ok(()),
            (_, _, error) => Err(error),
        });
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &cluster.site.namesrv(), "cluster", "brokers"]);
        let output = command.env("RINGMQ_USER", user).env("RINGMQ_PASSWORD_FILE", file).output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    };
    let create = |user| cluster.run("root", &["user", "create", user, "--new-password-file", file]);
    eventually("root is known", || cluster.run("root", &["user", "ls"]).0 == Some(0));

    let marked = "\u{feff}sécret\r\n";
    for (user, saved) in [("wide", utf16("sécret\r\n")), ("marked", marked.into())] {
        std::fs::write(&path, saved).unwrap();
        let (code, _, error) = create(user);
        assert_eq!(
            (code, error.contains("byte order mark")),
            (Some(0), user == "marked"),
            "{error}"
        );
        assert_eq!(known(broker.address(), user, "sécret").1, Status::Ok);
        logs_in(user);
    }

    // What release 0.2.0 made of the same file.
    Runtime::new().block_on(async {
        let admin = cluster.client("root").await.unwrap().admin();
        admin.create_user(UserSpec::new("old").password(marked.trim_end())).await.unwrap();
    });
    logs_in("old");

    std::fs::write(&path, "\u{feff}Ann1234567\r\nsecret-of-the-key\r\n").unwrap();
    cluster.ok(&["user", "key", "create", "old", "--from-file", file]);
    assert!(cluster.ok(&["user", "key", "ls", "old", "-o", "json"]).contains("\"Ann1234567\""));

    for (saved, why) in [(&b"s\xe9cret\n"[..], "not valid UTF-8"), (b"s\0e\0c\0\n\0", "UTF-16")] {
        std::fs::write(&path, saved).unwrap();
        let (code, _, error) = create("never");
        assert!(code == Some(1) && error.contains(why) && error.contains(file), "{error}");
    }
}

#[test]
fn a_cluster_key_is_the_one_that_earlier_releases_read() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("key");
    let key = "0123456789abcdef0123456789abcdef";
    let (marked, two_lines) = (format!("\u{feff}{key}"), format!("{key}\r\n{key}"));
    for (saved, expected) in [
        (format!("{marked}\r\n").into_bytes(), marked.as_str()),
        (format!("{two_lines}\r\n").into_bytes(), &two_lines),
        (utf16(&format!("{key}\r\n")), key),
    ] {
        std::fs::write(&path, saved).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        let key_file = format!("--cluster-key-file={}", path.display());
        let args = ["--listen=127.0.0.1:0", "--access=on", &key_file].map(str::to_owned);
        let names = Process::start("names", "ringmq-namesrv", &args);
        assert_eq!(known(names.address(), SERVER, expected).1, Status::Ok, "{expected:?}");
        if expected == marked {
            eventually("it warns", || names.log().contains("begins with a byte order mark"));
        }
    }
}

#[test]
fn a_password_on_stdin_is_never_sent_as_a_message() {
    let cluster = Guarded::start();
    let _broker = cluster.broker("a").start();
    cluster.first_user();
    let both = cluster.site.folder().join("both");
    std::fs::write(&both, "the secret\nhello\n").unwrap();
    let create = ["user", "create", "ann", "--administrator=yes", "--new-password-file"];
    let create = [&create[..], &[both.to_str().unwrap()]].concat();
    eventually("root is known", || cluster.run("root", &["user", "ls"]).0 == Some(0));
    assert_eq!(cluster.run("root", &create).0, Some(0));
    let as_ann = |line: &str| {
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &cluster.site.namesrv()]).args(line.split(' '));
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
