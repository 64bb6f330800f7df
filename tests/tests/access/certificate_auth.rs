//! Users and servers that authenticate with their certificates, without passwords and without a
//! cluster key.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::{Client, ErrorKind, Message, Tls};
use ringmq_tests::certificates::TestCertificates;
use ringmq_tests::runtime::TestRuntime;
use ringmq_tests::server::{BrokerOptions, ServerProcess, binary};
use ringmq_tests::wait::{eventually_ok, until_ok};
use std::path::Path;
use std::process::Command;

/// Generates a client certificate for this name, signed by a new CA.
fn generate_certificates(directory: &Path, name: &str) -> TestCertificates {
    let output = Command::new(binary("ringmq"))
        .args(["generate", "certificates", "--client", name])
        .arg(directory.join(name))
        .output();
    assert!(output.unwrap().status.success());
    TestCertificates::from_directory(&directory.join(name))
}

/// Runs a command with this certificate. Returns its exit code and its output.
fn run_with_certificate(
    name_server: &ServerProcess,
    servers: &TestCertificates,
    own: &TestCertificates,
    arguments: &[&str],
) -> (Option<i32>, String) {
    let mut command = Command::new(binary("ringmq"));
    command.env_remove("RINGMQ_USER").args([
        "--namesrv",
        &name_server.address().to_string(),
        "--yes",
    ]);
    command.arg("--tls-ca").arg(servers.path("ca.pem"));
    command.arg("--tls-cert").arg(own.path("client.pem"));
    command.arg("--tls-key").arg(own.path("client.key")).args(arguments);
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(text).unwrap())
}

#[test]
fn certificates_authenticate_users_and_the_servers_of_the_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let root = generate_certificates(directory.path(), "root");
    let shop = generate_certificates(directory.path(), "shop");
    // Both CAs are trusted for client certificates. The first has signed the servers' certificates.
    let both = directory.path().join("both.pem");
    let text = |certificates: &TestCertificates| {
        std::fs::read_to_string(certificates.path("ca.pem")).unwrap()
    };
    std::fs::write(&both, text(&root) + &text(&shop)).unwrap();
    let mut flags = root.server_flags(false);
    flags.push(format!("--tls-client-ca={}", both.display()));
    let more = ["--access=on", "--certificate-users=on", "--certificate-servers=localhost"];
    flags.extend(more.map(str::to_owned));
    let listen = ["--listen=127.0.0.1:0".to_owned(), "--http-listen=off".to_owned()];
    let name_server =
        ServerProcess::start("names", "ringmq-namesrv", &[&listen[..], &flags].concat());
    let brokers = ["a", "b"].map(|name| {
        let mut options = BrokerOptions::new(name, &directory.path().join(format!("data-{name}")));
        options.namesrv = vec![name_server.address()];
        options.flags.extend(flags.clone());
        options.start()
    });
    let ok = |arguments: &[&str]| {
        eventually_ok("the command", || {
            match run_with_certificate(&name_server, &root, &root, arguments) {
                (Some(0), _) => Ok(()),
                (_, text) => Err(text),
            }
        });
    };
    ok(&["user", "create", "root", "--administrator", "yes", "--no-password"]);
    // Both brokers learn of the first user, though only one got the request.
    ok(&["topic", "create", "orders", "--queues", "1"]);
    let (code, text) = run_with_certificate(&name_server, &root, &shop, &["topic", "ls"]);
    assert!(code == Some(4) && text.contains("certificate is for shop"), "{text}");
    ok(&["user", "create", "shop", "--no-password"]);
    ok(&["acl", "create", "shop", "--allow", "publish", "--topic", "orders"]);
    TestRuntime::new().block_on(async {
        let tls = Tls::ca_file(root.path("ca.pem"));
        let tls = tls.client_certificate(shop.path("client.pem"), shop.path("client.key"));
        let connect = async || {
            Client::builder(name_server.address().to_string()).tls(tls.clone()).connect().await
        };
        let client = until_ok("the user is known", connect).await;
        let producer = client.producer("shop").build().await.unwrap();
        for number in 0..4 {
            let _ = producer.send(Message::new("orders", number.to_string())).await.unwrap();
        }
        let error = client.admin().delete_topic("orders").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
        assert!(error.to_string().contains("user shop may not delete"), "{error}");
    });
    drop(brokers);
}
