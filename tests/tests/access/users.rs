//! Users, passwords and ACL rules, on real processes with access control.

use super::{audit_log, audited_cluster, secured_cluster};
use ringmq::{Client, ConsumeFrom, ErrorKind, Message};
use ringmq_access::SERVER_USER;
use ringmq_access::handshake::Credentials;
use ringmq_schema::connection::{Ping, PingArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::ANY_SHARD;
use ringmq_schema::opcode::Opcode;
use ringmq_test_kit::users::{PASSWORD_MARKER, password};
use ringmq_test_kit::wait::WaitDeadline;
use ringmq_test_kit::{
    CliCommand, Cluster, CommandOutput, TestServer, WAIT_TIMEOUT, assert_error_kind, eventually,
    eventually_ok, until_ok,
};
use ringmq_tests::wire::WireClient;
use std::net::SocketAddr;

/// Connects and authenticates, and retries until the server has loaded its users.
pub(crate) fn log_in_when_ready(
    address: SocketAddr,
    user: &str,
    password: &str,
) -> (WireClient, Status) {
    eventually_ok("the server knows its users", || {
        let mut connection = WireClient::connect(address, 0).unwrap();
        match connection.authenticate(user, password).unwrap() {
            (Status::NotReady, reason) => Err(reason),
            (status, _) => Ok((connection, status)),
        }
    })
}

/// Whether a server accepts these credentials, once it has loaded its users.
pub(crate) fn accepts_login(server: &TestServer, user: &str, password: &str) -> bool {
    log_in_when_ready(server.address(), user, password).1 == Status::Ok
}

#[test]
fn each_user_does_what_its_acl_rules_allow_on_all_brokers() {
    let cluster = secured_cluster(&["a", "b"]);
    // Once the first user exists, anonymous requests are rejected.
    cluster.anonymous_cli("topic ls").fails_with(4, "--password-file");
    let create = cluster.anonymous_cli("user create eve --administrator yes --new-password-file");
    create.arg(cluster.password_file("eve")).exits_with(4);
    // Both brokers must know the administrator.
    cluster.cli("cluster status -o json").eventually(|output| {
        output.code == Some(0) && output.json()["brokers"].as_array().map(Vec::len) == Some(2)
    });
    for topic in ["orders-eu", "invoices"] {
        cluster.cli(&format!("topic create {topic} --queues 2")).succeeds();
    }
    for user in ["shop", "billing"] {
        cluster.create_user(user, &[]);
    }
    cluster.cli("acl create shop --allow publish --topic orders-*").succeeds();
    cluster.cli("acl create billing --allow subscribe --topic orders-*").succeeds();
    cluster.cli("acl create billing --allow subscribe --group billing").succeeds();
    let rules = cluster.cli("acl ls shop").json();
    assert_eq!(rules["rules"][0]["name"], "orders-*", "{rules}");
    // A user who may not see the brokers' status is told which ACL rule is missing.
    cluster.cli_as("shop", "cluster status").eventually(|output| {
        let has_advice = output.stderr.contains("ringmq acl create shop --allow get --cluster");
        output.code == Some(4) && has_advice && !output.text().contains("not respond")
    });
    // The last administrator cannot be removed.
    cluster.cli("user rm root --yes").fails_with(1, "only administrator");

    cluster.block_on(async {
        let shop = wait_for_user(&cluster, "shop").await;
        let producer = shop.producer("shop").timeout(WAIT_TIMEOUT).build().await.unwrap();
        for number in 0..4 {
            let order = Message::new("orders-eu", number.to_string());
            let _ = producer.send(order).await.unwrap();
        }
        let rejected = producer.send(Message::new("invoices", "1")).await.unwrap_err();
        assert_eq!(rejected.kind(), ErrorKind::Denied, "{rejected}");
        let advice = "`ringmq acl create shop --allow publish --topic invoices`";
        assert!(rejected.to_string().contains(advice), "{rejected}");
        assert_eq!(shop.admin().topics("").await.unwrap(), ["orders-eu"]);
        assert_error_kind(shop.admin().delete_topic("orders-eu").await, ErrorKind::Denied);

        cluster.cli("acl create shop --deny publish --topic orders-eu").succeeds();
        let rejected = until_ok("the ACL applies", async || {
            let sent = producer.send(Message::new("orders-eu", "more")).await;
            sent.err().map(|rejected| rejected.to_string()).ok_or("it is still allowed")
        })
        .await;
        assert!(
            rejected.contains("`ringmq acl rm shop 2`"),
            "another rule does not help: {rejected}"
        );

        let billing = cluster.connect_as("billing").await.unwrap();
        let subscribed = billing
            .pull_consumer("billing")
            .subscribe("orders-eu", ringmq::Filter::all())
            .from(ConsumeFrom::First);
        let mut consumer = subscribed.build().await.unwrap();
        let mut received = 0;
        while received < 4 {
            received += consumer.poll(WAIT_TIMEOUT).await.unwrap().len();
        }
        consumer.commit().await.unwrap();
        let other = billing.simple_consumer("other").subscribe("orders-eu", ringmq::Filter::all());
        let rejected = match other.build().await {
            Ok(consumer) => consumer.receive(1, WAIT_TIMEOUT).await.unwrap_err(),
            Err(error) => error,
        };
        assert_eq!(rejected.kind(), ErrorKind::Denied, "{rejected}");
    });

    // A broker that was offline learns of a deleted user before it authenticates anybody.
    let b = cluster.broker("b");
    b.kill();
    cluster.cli("user rm shop --yes").succeeds();
    b.start();
    assert_eq!(
        log_in_when_ready(b.address(), "shop", &password("shop")).1,
        Status::Unauthenticated
    );
    assert_eq!(log_in_when_ready(b.address(), "billing", &password("billing")).1, Status::Ok);
    assert_eq!(log_in_when_ready(b.address(), "billing", "wrong").1, Status::Unauthenticated);
}

/// Waits until a new user can connect: name servers learn of it with a short delay.
pub(crate) async fn wait_for_user(cluster: &Cluster, user: &str) -> Client {
    until_ok("the user is known", async || cluster.connect_as(user).await).await
}

#[test]
fn no_request_is_served_without_its_permission() {
    let cluster = secured_cluster(&["a"]);
    cluster.create_user("weak", &[]);
    // Any user may identify itself and find the brokers. Lists have only what the user may see,
    // here nothing.
    let open = [
        Opcode::Hello,
        Opcode::Ping,
        Opcode::Authenticate,
        Opcode::RegisterClients,
        Opcode::QueryCluster,
        Opcode::ListTopics,
        Opcode::ListGroups,
        Opcode::ListStored,
        Opcode::ListTrash,
        Opcode::ListProgress,
        Opcode::QueryTopics,
        Opcode::QueryRoute,
        Opcode::ListFunctions,
        Opcode::ListClients,
        Opcode::ListTimers,
        Opcode::ListTransactions,
    ];
    for server in cluster.servers() {
        eventually("the server knows both", || {
            ["root", "weak"].iter().all(|user| accepts_login(server, user, &password(user)))
        });
        let credentials = ["", "weak", "root"].map(|user| Credentials::new(user, password(user)));
        let server_credentials = Credentials::for_server(cluster.cluster_key());
        for opcode in Opcode::ALL {
            for credentials in &credentials {
                let user = credentials.user();
                let mut connection = WireClient::connect(server.address(), 0).unwrap();
                if !user.is_empty() {
                    assert_eq!(connection.authenticate_with(credentials).unwrap().0, Status::Ok);
                }
                let is_allowed = match user {
                    "" => matches!(opcode, Opcode::Hello | Opcode::Ping | Opcode::Authenticate),
                    "weak" => open.contains(opcode),
                    _ => opcode.permission() != ringmq_schema::opcode::Permission::Peer,
                };
                if is_allowed {
                    continue;
                }
                // An empty table is valid for every request that has no required field.
                let response = connection
                    .call(*opcode, ANY_SHARD, &[], |fbb| Ping::create(fbb, &PingArgs::default()));
                let response = response.unwrap();
                let is_rejected = match response.status {
                    Status::Unauthenticated => user.is_empty(),
                    Status::Denied => !user.is_empty(),
                    // Another kind of server handles this opcode, or a required name is missing
                    // from the table.
                    Status::Unsupported => true,
                    Status::BadRequest => !user.is_empty(),
                    _ => false,
                };
                let name = opcode.name();
                let status = response.status;
                assert!(is_rejected, "{name} of {user:?}: {status} {}", response.error_message());
            }
            // Servers of the cluster may send everything. A table that cannot be read changes nothing.
            let mut connection = WireClient::connect(server.address(), 0).unwrap();
            assert_eq!(connection.authenticate_with(&server_credentials).unwrap().0, Status::Ok);
            let response = connection.call_raw(*opcode, &[0xff; 16]).unwrap();
            let is_rejected = matches!(response.status, Status::Unauthenticated | Status::Denied);
            assert!(!is_rejected, "{} of a server: {}", opcode.name(), response.error_message());
        }
        let mut connection = WireClient::connect(server.address(), 0).unwrap();
        let (status, _) = connection.authenticate(SERVER_USER, &password("root")).unwrap();
        assert_eq!(status, Status::Unauthenticated, "only the cluster key makes a server");
    }
}

#[test]
fn no_output_has_a_password() {
    let cluster = Cluster::builder().broker("a").administrator().build();
    let broker = cluster.broker("a");
    broker.set_flag("--audit-file", cluster.directory().join("audit").display());
    broker.set_env("RINGMQ_LOG", "trace");
    broker.set_quiet();
    cluster.start_all();
    let _ = log_in_when_ready(broker.address(), "root", &password("root"));
    assert_eq!(log_in_when_ready(broker.address(), "root", "wrong").1, Status::Unauthenticated);
    let status = cluster.cli("-vv cluster status").output().text();
    let audit = audit_log(&cluster);
    assert!(audit.contains(r#""resource":"user root","result":"Ok""#), "{audit}");
    assert!(audit.contains(r#""result":"wrong name or password"#), "{audit}");
    let rejected = audit.lines().find(|line| line.contains("wrong name")).unwrap();
    assert!(rejected.contains(r#""user":"root""#), "{rejected}");
    let users = cluster.cli("user ls -o json").succeeds();
    let metrics = broker.http_get("/metrics").1;
    let printed = CommandOutput::capture(broker.command().arg("--print-config")).stdout;
    assert!(printed.contains("cluster_key_file"), "{printed}");
    let log = broker.kill_and_read_log();
    assert!(log.contains("authentication failed"), "{log}");
    for text in [status, users, metrics, printed, log, audit] {
        assert!(!text.contains(PASSWORD_MARKER) && !text.contains(cluster.cluster_key()), "{text}");
    }
}

#[test]
fn a_cluster_moves_to_access_control_while_clients_run() {
    let cluster = Cluster::builder().broker("a").build();
    let key = cluster.directory().join("key");
    CliCommand::new("generate cluster-key").arg(&key).succeeds();
    // The name server has no key yet.
    let broker = cluster.broker("a");
    broker.set_flag("--cluster-key-file", key.display());
    cluster.start_all();
    cluster.block_on(async {
        // Without access control every client is served: with correct, wrong or no credentials.
        let plain = cluster.connect().await;
        let spec = ringmq::access::UserSpec::new("ann").password("1234").administrator(true);
        plain.admin().create_user(spec).await.unwrap();
        plain.admin().create_topic(ringmq::TopicSpec::new("t")).await.unwrap();
        for (user, password) in [("ann", "1234"), ("ann", "4321"), ("bob", "1")] {
            let client = cluster.client_builder().credentials(user, password);
            let client = client.connect_timeout(WAIT_TIMEOUT).connect().await.unwrap();
            let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
            let _ = producer.send(Message::new("t", "x")).await.unwrap();
        }
    });
    // Before access control is turned on, `doctor` shows which clients would be rejected.
    let keep = cluster.block_on(async {
        let client = cluster.client_builder().name("old-shop").connect().await;
        let producer = client.unwrap().producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
        let _ = producer.send(Message::new("t", "x")).await.unwrap();
        producer
    });
    cluster
        .cli("doctor")
        .eventually(|it| it.stdout.contains("would reject") && it.stdout.contains("old-shop"));
    drop(keep);
    let address = broker.address();
    assert_eq!(log_in_when_ready(address, "ann", "1234").1, Status::Ok);
    assert_eq!(log_in_when_ready(address, "ann", "4321").1, Status::Unauthenticated);
    // Users survive restarts, and their log opens with access control.
    broker.stop();
    broker.set_flags(&["--namesrv=", "--access=on"]);
    broker.start();
    assert_eq!(log_in_when_ready(broker.address(), "ann", "1234").1, Status::Ok);
    let rejected = WireClient::connect(broker.address(), 0).unwrap().call(
        Opcode::ListTopics,
        ANY_SHARD,
        &[],
        |fbb| Ping::create(fbb, &PingArgs::default()),
    );
    assert_eq!(rejected.unwrap().status, Status::Unauthenticated);
}

#[test]
fn a_user_who_changes_its_own_password_gets_a_success_response() {
    let cluster = secured_cluster(&["a", "b"]);
    let mut before = password("root");
    for number in 0..3 {
        // Wait until every server has the last change.
        eventually("all servers know the password", || {
            cluster.servers().all(|server| accepts_login(server, "root", &before))
        });
        let client = cluster
            .client_builder_as("root")
            .credentials("root", &*before)
            .request_timeout(WAIT_TIMEOUT);
        before = format!("{PASSWORD_MARKER}-{number}");
        let spec = ringmq::access::UserSpec::new("root").administrator(true).password(&*before);
        cluster.block_on(async {
            client.connect().await.unwrap().admin().alter_user(spec).await.unwrap();
        });
    }
}

#[test]
fn a_server_acts_for_users_with_their_rights_only() {
    let cluster = audited_cluster();
    cluster.cli("topic create orders").eventually_succeeds();
    cluster.cli("topic create secrets").succeeds();
    for user in ["shop", "billing"] {
        cluster.create_user(user, &[]);
    }
    cluster.cli("acl create shop --allow publish --topic orders --from 10.0.0.0/8").succeeds();
    cluster.cli("acl create billing --allow all --topic secrets").succeeds();

    cluster.block_on(async {
        // This client has the cluster key.
        let gateway = cluster.client_builder().connect().await.unwrap();
        let in_subnet = gateway.acting_for("shop", "10.1.2.3".parse().unwrap());
        let outside_subnet = gateway.acting_for("shop", "192.0.2.1".parse().unwrap());
        let billing = gateway.acting_for("billing", "192.0.2.1".parse().unwrap());
        let send = async |client: &Client, topic: &str| {
            let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await?;
            producer.send(Message::new(topic, "x")).await.map(drop)
        };
        // Name servers and brokers learn of a new ACL rule with a short delay.
        let deadline = WaitDeadline::after(WAIT_TIMEOUT, "users and ACLs are known");
        while let Err(error) = send(&in_subnet, "orders").await {
            deadline.back_off(&error).await;
        }
        send(&billing, "secrets").await.unwrap();
        for (client, topic) in
            [(&in_subnet, "secrets"), (&outside_subnet, "orders"), (&billing, "orders")]
        {
            assert_error_kind(send(client, topic).await, ErrorKind::Denied);
        }
        // Lists, changes and requests to name servers have the user's permissions, too.
        while billing.admin().topics("").await.unwrap_or_default() != ["secrets"] {
            deadline.back_off(&"at the name servers").await;
        }
        assert_eq!(gateway.admin().topics("").await.unwrap(), ["orders", "secrets"]);
        let list_users_as = async |user| {
            let client = gateway.acting_for(user, "10.1.2.3".parse().unwrap());
            client.admin().users("").await.map(drop)
        };
        for rejected in [
            in_subnet.admin().delete_topic("secrets").await,
            in_subnet.admin().forget_broker("a").await,
            in_subnet.admin().users("").await.map(drop),
            list_users_as("nobody").await,
            list_users_as("$server").await,
        ] {
            assert_eq!(rejected.unwrap_err().kind(), ErrorKind::Denied);
        }
        // The deletion of a user takes effect at once.
        gateway.admin().delete_user("billing").await.unwrap();
        assert_eq!(send(&billing, "secrets").await.unwrap_err().kind(), ErrorKind::Denied);
        // Only servers act for others.
        let root = cluster.connect_as("root").await.unwrap();
        let rejected = send(&root.acting_for("shop", "10.1.2.3".parse().unwrap()), "orders").await;
        assert_eq!(rejected.unwrap_err().kind(), ErrorKind::Denied);
        gateway.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.cli("cluster drain a").succeeds();
    let audit = audit_log(&cluster);
    for change in ["new rule: --allow publish --topic orders --from 10.0.0.0/8", "drain broker a"] {
        assert!(audit.contains(&format!(r#""change":"{change}""#)), "{change}: {audit}");
    }
    let rejected = r#""action":"Produce","address":"10.1.2.3""#;
    assert!(
        audit.lines().any(|l| l.contains(rejected) && l.contains(r#""user":"shop""#)),
        "{audit}"
    );
}
