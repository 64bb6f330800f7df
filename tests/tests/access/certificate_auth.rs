//! Users and servers that authenticate with their certificates, without passwords and without a
//! cluster key, and those that have both.

use super::tls::{with_client_certificate, with_tls};
use ringmq::{Client, ErrorKind, Message, Tls};
use ringmq_test_kit::certificates::TestCertificates;
use ringmq_test_kit::messages::send_each;
use ringmq_test_kit::{CliCommand, TestRuntime, TestServer, assert_error, until_ok};
use std::path::Path;

/// Generates a client certificate for this name, signed by a new CA.
fn generate_certificates(directory: &Path, name: &str) -> TestCertificates {
    CliCommand::new("generate certificates --client")
        .arg(name)
        .arg(directory.join(name))
        .succeeds();
    TestCertificates::from_directory(&directory.join(name))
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
    let flags = ["--access=on", "--certificate-users=on", "--certificate-servers=localhost"];
    let start = |server: TestServer| {
        let server = with_tls(server, &root, false).with_flags(&flags);
        server.set_flag("--tls-client-ca", both.display());
        server.started()
    };
    let name_server = start(TestServer::name_server("names"));
    let namesrv = name_server.address().to_string();
    let _brokers = ["a", "b"].map(|name| {
        let broker = TestServer::broker(name, &directory.path().join(name));
        start(broker.with_flags(&["--namesrv", &namesrv]))
    });
    let cli = |own: &TestCertificates, line: &str| {
        let command = CliCommand::new(line).namesrv(&namesrv);
        with_client_certificate(command.global_flag("--tls-ca", root.path("ca.pem")), own)
    };
    cli(&root, "user create root --administrator yes --no-password").eventually_succeeds();
    // Both brokers learn of the first user, though only one got the request.
    cli(&root, "topic create orders --queues 1").eventually_succeeds();
    cli(&shop, "topic ls").fails_with(4, "certificate is for shop");
    cli(&root, "user create shop --no-password").eventually_succeeds();
    cli(&root, "acl create shop --allow publish --topic orders").eventually_succeeds();
    TestRuntime::new().block_on(async {
        let tls = Tls::ca_file(root.path("ca.pem"));
        let tls = tls.client_certificate(shop.path("client.pem"), shop.path("client.key"));
        let connect = async || Client::builder(&*namesrv).tls(tls.clone()).connect().await;
        let client = until_ok("the user is known", connect).await;
        let producer = client.producer("shop").build().await.unwrap();
        send_each(&producer, (0..4).map(|number| Message::new("orders", number.to_string()))).await;
        let result = client.admin().delete_topic("orders").await;
        assert_error(result, ErrorKind::Denied, "user shop may not delete");
    });
}

#[test]
fn a_login_decides_the_user_of_a_connection_that_also_has_a_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let root = generate_certificates(directory.path(), "root");
    let (key, password) = (directory.path().join("key"), directory.path().join("password"));
    CliCommand::new("generate cluster-key").arg(&key).succeeds();
    std::fs::write(&password, "the password of shop").unwrap();
    let flags = ["--access=on", "--certificate-users=on", "--certificate-servers=localhost"];
    let start = |server: TestServer| {
        let server = with_tls(server, &root, false).with_flags(&flags);
        server.set_flag("--tls-client-ca", root.path("ca.pem").display());
        server.set_flag("--cluster-key-file", key.display());
        server.started()
    };
    let name_server = start(TestServer::name_server("names"));
    let namesrv = name_server.address().to_string();
    let broker = TestServer::broker("a", &directory.path().join("a"));
    let _broker = start(broker.with_flags(&["--namesrv", &namesrv]));
    let cli = |line: &str| {
        let command = CliCommand::new(line).namesrv(&namesrv);
        with_client_certificate(command.global_flag("--tls-ca", root.path("ca.pem")), &root)
    };
    cli("user create root --administrator yes --no-password").eventually_succeeds();
    cli("user create shop --new-password-file").arg(&password).eventually_succeeds();
    let as_shop =
        |line| cli(line).global_flag("--user", "shop").global_flag("--password-file", &password);
    as_shop("topic ls").eventually_succeeds();
    as_shop("topic create orders").fails_with(4, "user shop may not");
}
