//! Users and servers that are known by their certificates, without passwords and without a cluster key.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ErrorKind, Message, Tls};
use ringmq_tests::certificates::Certificates;
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::{BrokerOptions, Process, binary};
use ringmq_tests::wait::{eventually_ok, until_ok};
use std::path::Path;
use std::process::Command;

/// A client certificate for this name, of an authority of its own.
fn certificate(folder: &Path, name: &str) -> Certificates {
    let made = Command::new(binary("ringmq"))
        .args(["generate", "certificates", "--client", name])
        .arg(folder.join(name))
        .output();
    assert!(made.unwrap().status.success());
    Certificates::at(&folder.join(name))
}

/// Runs a command with this certificate. Returns its exit code and what it said.
fn run(
    names: &Process,
    (servers, own): (&Certificates, &Certificates),
    arguments: &[&str],
) -> (Option<i32>, String) {
    let mut command = Command::new(binary("ringmq"));
    command.env_remove("RINGMQ_USER").args(["--namesrv", &names.address().to_string(), "--yes"]);
    command.arg("--tls-ca").arg(servers.path("ca.pem"));
    command.arg("--tls-cert").arg(own.path("client.pem"));
    command.arg("--tls-key").arg(own.path("client.key")).args(arguments);
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(text).unwrap())
}

#[test]
fn a_certificate_names_its_user_and_the_servers_of_the_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let (root, shop) = (certificate(folder.path(), "root"), certificate(folder.path(), "shop"));
    // Both authorities may vouch for clients. The servers' certificates are of the first.
    let both = folder.path().join("both.pem");
    let text = |made: &Certificates| std::fs::read_to_string(made.path("ca.pem")).unwrap();
    std::fs::write(&both, text(&root) + &text(&shop)).unwrap();
    let mut flags = root.flags(false);
    flags.push(format!("--tls-client-ca={}", both.display()));
    let more = ["--access=on", "--certificate-users=on", "--certificate-servers=localhost"];
    flags.extend(more.map(str::to_owned));
    let listen = ["--listen=127.0.0.1:0".to_owned(), "--http-listen=off".to_owned()];
    let names = Process::start("names", "ringmq-namesrv", &[&listen[..], &flags].concat());
    let brokers = ["a", "b"].map(|name| {
        let mut options = BrokerOptions::new(name, &folder.path().join(format!("data-{name}")));
        options.namesrv = vec![names.address()];
        options.more.extend(flags.clone());
        options.start()
    });
    let (as_root, as_shop) = ((&root, &root), (&root, &shop));
    let ok = |arguments: &[&str]| {
        eventually_ok("the command", || match run(&names, as_root, arguments) {
            (Some(0), _) => Ok(()),
            (_, text) => Err(text),
        });
    };
    ok(&["user", "create", "root", "--administrator", "yes", "--no-password"]);
    // Both brokers learn of the first user, though only one was asked.
    ok(&["topic", "create", "orders", "--queues", "1"]);
    let (code, text) = run(&names, as_shop, &["topic", "ls"]);
    assert!(code == Some(4) && text.contains("certificate is for shop"), "{text}");
    ok(&["user", "create", "shop", "--no-password"]);
    ok(&["acl", "create", "shop", "--allow", "publish", "--topic", "orders"]);
    Runtime::new().block_on(async {
        let tls = Tls::ca_file(root.path("ca.pem"));
        let tls = tls.client_certificate(shop.path("client.pem"), shop.path("client.key"));
        let connect =
            async || Client::builder(names.address().to_string()).tls(tls.clone()).connect().await;
        let client = until_ok("the user is known", connect).await;
        let producer = client.producer("shop").build().await.unwrap();
        for number in 0..4 {
            let _ = producer.send(Message::new("orders", number.to_string())).await.unwrap();
        }
        let refused = client.admin().delete_topic("orders").await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
        assert!(refused.to_string().contains("user shop may not delete"), "{refused}");
    });
    drop(brokers);
}
