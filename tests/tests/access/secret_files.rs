//! Passwords and cluster keys in files with a byte order mark, CRLF or UTF-16.

use super::secured_cluster;
use super::users::log_in_when_ready;
use ringmq::access::UserSpec;
use ringmq_access::SERVER_USER;
use ringmq_schema::error::Status;
use ringmq_test_kit::{CommandOutput, TestServer, assert_contains, eventually};
use std::os::unix::fs::PermissionsExt as _;

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn a_byte_order_mark_is_no_part_of_a_password() {
    let cluster = secured_cluster(&["a"]);
    let broker = cluster.broker("a");
    let path = cluster.directory().join("saved");
    let file = path.to_str().unwrap();
    let logs_in = |user: &str| {
        let brokers = cluster.anonymous_cli("cluster brokers");
        brokers.clone().args(["--user", user, "--password-file", file]).eventually_succeeds();
        brokers.env("RINGMQ_USER", user).env("RINGMQ_PASSWORD_FILE", file).succeeds();
    };
    let create = |user| cluster.cli("user create").args([user, "--new-password-file", file]);
    cluster.cli("user ls").eventually_succeeds();

    let with_bom = "\u{feff}sécret\r\n";
    for (user, saved) in [("wide", utf16("sécret\r\n")), ("marked", with_bom.into())] {
        std::fs::write(&path, saved).unwrap();
        create(user).succeeds();
        assert_eq!(log_in_when_ready(broker.address(), user, "sécret").1, Status::Ok);
        logs_in(user);
    }

    // An application that reads the same file itself.
    cluster.block_on(async {
        let admin = cluster.connect_as("root").await.unwrap().admin();
        admin.create_user(UserSpec::new("ann").password(with_bom.trim_end())).await.unwrap();
    });
    logs_in("ann");

    std::fs::write(&path, "\u{feff}Ann1234567\r\nsecret-of-the-key\r\n").unwrap();
    cluster.cli("user key create ann --from-file").arg(file).succeeds();
    assert!(cluster.cli("user key ls ann -o json").succeeds().contains("\"Ann1234567\""));

    for saved in [&b"s\xe9cret\n"[..], b"s\0e\0c\0\n\0", "s\u{fffd}cret\n".as_bytes()] {
        std::fs::write(&path, saved).unwrap();
        assert_contains(create("never").exits_with(1).stderr, &["not valid UTF-8", file]);
    }
}

#[test]
fn a_cluster_key_keeps_its_utf_8_byte_order_mark() {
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
        let name_server =
            TestServer::name_server("names").with_flags(&["--access=on", &key_file]).started();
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
    let cluster = secured_cluster(&["a"]);
    let both = cluster.directory().join("both");
    std::fs::write(&both, "the secret\nhello\n").unwrap();
    cluster.cli("user ls").eventually_succeeds();
    cluster.cli("user create ann --administrator=yes --new-password-file").arg(&both).succeeds();
    let as_ann = |line: &str| {
        let command = cluster.anonymous_cli(&format!("--password-file {line}"));
        let mut command = command.env("RINGMQ_USER", "ann").command();
        CommandOutput::capture(command.stdin(std::fs::File::open(&both).unwrap()))
    };
    eventually("ann is known", || as_ann("- topic create t --queues 1").code == Some(0));
    for line in ["/dev/stdin topic produce t", "- topic produce t --file /dev/stdin"] {
        let output = as_ann(line);
        assert_eq!(output.code, Some(0), "{output:?}");
    }
    assert_eq!(as_ann("- topic consume t").stdout, "hello\nhello\n");
}
