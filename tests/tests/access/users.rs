//! Users, passwords and ACL rules, on real processes with access control.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::{Client, ClientBuilder, ConsumeFrom, ErrorKind, Message};
use ringmq_access::SERVER_USER;
use ringmq_access::handshake::Credentials;
use ringmq_schema::connection::{Ping, PingArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::ANY_SHARD;
use ringmq_schema::opcode::Opcode;
use ringmq_tests::runtime::TestRuntime;
use ringmq_tests::server::{BrokerOptions, ServerProcess, binary};
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::{WaitDeadline, eventually, eventually_ok, until_ok};
use ringmq_tests::wire::WireClient;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Every password here has these words, so that outputs can be searched for them.
const PASSWORD_MARKER: &str = "xyzzy-marker";
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(20);

/// A cluster with access control, and what its administrator needs.
pub(crate) struct SecuredCluster {
    pub(crate) servers: TestCluster,
}

pub(crate) fn password(user: &str) -> String {
    format!("{PASSWORD_MARKER}-{user}")
}

impl SecuredCluster {
    pub(crate) fn start() -> SecuredCluster {
        let directory = tempfile::tempdir().unwrap();
        let key = directory.path().join("key");
        let generated =
            Command::new(binary("ringmq")).args(["generate", "cluster-key"]).arg(&key).status();
        assert!(generated.unwrap().success());
        SecuredCluster::start_in(directory)
    }

    /// Another cluster, with the same cluster key.
    pub(crate) fn with_key_of(other: &SecuredCluster) -> SecuredCluster {
        let directory = tempfile::tempdir().unwrap();
        std::fs::copy(other.servers.directory().join("key"), directory.path().join("key")).unwrap();
        SecuredCluster::start_in(directory)
    }

    fn start_in(directory: tempfile::TempDir) -> SecuredCluster {
        let key = directory.path().join("key");
        let listen = ["--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0", "--access", "on"];
        let mut args = listen.map(str::to_owned).to_vec();
        args.push(format!("--cluster-key-file={}", key.display()));
        let name_server = ServerProcess::start("names", "ringmq-namesrv", &args);
        SecuredCluster {
            servers: TestCluster::from_name_servers(directory.path(), vec![name_server])
                .with_temp_dir(directory),
        }
    }

    pub(crate) fn broker_options(&self, name: &str) -> BrokerOptions {
        let key = format!("--cluster-key-file={}", self.servers.directory().join("key").display());
        self.servers.broker_options(name, &["--access=on", &key])
    }

    fn cluster_key(&self) -> String {
        let key = std::fs::read_to_string(self.servers.directory().join("key")).unwrap();
        key.trim().to_owned()
    }

    /// Writes a user's password to a file, and returns its path.
    pub(crate) fn password_file(&self, user: &str) -> PathBuf {
        let path = self.servers.directory().join(format!("password-{user}"));
        std::fs::write(&path, format!("{}\n", password(user))).unwrap();
        path
    }

    /// Runs `ringmq` as this user, or anonymously if the name is empty. Returns exit code, standard
    /// output and standard error.
    pub(crate) fn run_as(&self, user: &str, arguments: &[&str]) -> (Option<i32>, String, String) {
        let mut command = Command::new(binary("ringmq"));
        command.env_remove("RINGMQ_USER").args(["--namesrv", &self.servers.namesrv()]);
        command.args(["--yes", "--timeout", "5s"]).args(arguments);
        if !user.is_empty() {
            command.args(["--user", user, "--password-file"]).arg(self.password_file(user));
        }
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    }

    /// Runs a command as the administrator, expects success, and returns its output.
    pub(crate) fn run_ok(&self, arguments: &[&str]) -> String {
        let (code, out, error) = self.run_as("root", arguments);
        assert_eq!(code, Some(0), "{arguments:?}: {error}");
        out
    }

    pub(crate) fn create_user(
        &self,
        creator: &str,
        name: &str,
        flags: &[&str],
    ) -> (Option<i32>, String) {
        let file = self.password_file(name);
        let new = ["user", "create", name, "--new-password-file", file.to_str().unwrap()];
        let (code, _, error) = self.run_as(creator, &[&new, flags].concat());
        (code, error)
    }

    /// Creates the first administrator, once a broker can be reached.
    pub(crate) fn create_first_user(&self) {
        eventually_ok("the first user", || {
            match self.create_user("", "root", &["--administrator", "yes"]) {
                (Some(0), _) => Ok(()),
                (_, error) => Err(error),
            }
        });
    }

    pub(crate) fn client_builder(&self, user: &str) -> ClientBuilder {
        let servers = self.servers.namesrv();
        Client::builder(servers).credentials(user, password(user)).connect_timeout(CLIENT_TIMEOUT)
    }

    pub(crate) async fn client(&self, user: &str) -> ringmq::Result<Client> {
        self.client_builder(user).request_timeout(CLIENT_TIMEOUT).connect().await
    }
}

/// Connects and authenticates, and retries until the server has loaded its users.
pub(crate) fn log_in_when_ready(
    address: SocketAddr,
    user: &str,
    password: &str,
) -> (WireClient, Status) {
    let mut found = None;
    eventually("the server knows its users", || {
        let mut connection = WireClient::connect(address, 0).unwrap();
        let (status, _) = connection.authenticate(user, password).unwrap();
        found = Some((connection, status));
        status != Status::NotReady
    });
    found.unwrap()
}

#[test]
fn each_user_does_what_its_acl_rules_allow_on_all_brokers() {
    let cluster = SecuredCluster::start();
    let a = cluster.broker_options("a");
    let b = cluster.broker_options("b");
    let _a = a.start();
    let running_b = b.start();
    cluster.create_first_user();
    // Once the first user exists, anonymous requests are rejected.
    let (code, _, error) = cluster.run_as("", &["topic", "ls"]);
    assert_eq!(code, Some(4), "{error}");
    assert!(error.contains("--password-file"), "{error}");
    assert_eq!(cluster.create_user("", "eve", &["--administrator", "yes"]).0, Some(4));
    eventually_ok("both brokers know the administrator", || {
        let (code, out, error) = cluster.run_as("root", &["cluster", "status", "-o", "json"]);
        let status: Value = serde_json::from_str(&out).unwrap_or_default();
        let brokers = status["brokers"].as_array().map_or(0, Vec::len);
        if code == Some(0) && brokers == 2 { Ok(()) } else { Err(format!("{out}{error}")) }
    });
    for topic in ["orders-eu", "invoices"] {
        cluster.run_ok(&["topic", "create", topic, "--queues", "2"]);
    }
    for user in ["shop", "billing"] {
        let (code, error) = cluster.create_user("root", user, &[]);
        assert_eq!(code, Some(0), "{error}");
    }
    cluster.run_ok(&["acl", "create", "shop", "--allow", "publish", "--topic", "orders-*"]);
    cluster.run_ok(&["acl", "create", "billing", "--allow", "subscribe", "--topic", "orders-*"]);
    cluster.run_ok(&["acl", "create", "billing", "--allow", "subscribe", "--group", "billing"]);
    let rules: Value =
        serde_json::from_str(&cluster.run_ok(&["acl", "ls", "shop", "-o", "json"])).unwrap();
    assert_eq!(rules["rules"][0]["name"], "orders-*", "{rules}");
    // A user who may not see the brokers' status is told which ACL rule is missing.
    eventually_ok("the name server knows the user", || {
        let (code, out, error) = cluster.run_as("shop", &["cluster", "status"]);
        let has_advice = error.contains("ringmq acl create shop --allow get --cluster");
        let is_rejected =
            code == Some(4) && has_advice && !format!("{out}{error}").contains("not respond");
        if is_rejected { Ok(()) } else { Err(format!("{out}{error}")) }
    });
    // The last administrator cannot be removed.
    let (code, _, error) = cluster.run_as("root", &["user", "rm", "root"]);
    assert!(code == Some(1) && error.contains("only administrator"), "{error}");

    let runtime = TestRuntime::new();
    runtime.block_on(async {
        wait_for_user(&cluster, "shop").await;
        let shop = cluster.client("shop").await.unwrap();
        let producer = shop.producer("shop").timeout(CLIENT_TIMEOUT).build().await.unwrap();
        for number in 0..4 {
            let order = Message::new("orders-eu", number.to_string());
            let _ = producer.send(order).await.unwrap();
        }
        let rejected = producer.send(Message::new("invoices", "1")).await.unwrap_err();
        assert_eq!(rejected.kind(), ErrorKind::Denied, "{rejected}");
        let advice = "`ringmq acl create shop --allow publish --topic invoices`";
        assert!(rejected.to_string().contains(advice), "{rejected}");
        assert_eq!(shop.admin().topics("").await.unwrap(), ["orders-eu"]);
        let rejected = shop.admin().delete_topic("orders-eu").await.unwrap_err();
        assert_eq!(rejected.kind(), ErrorKind::Denied, "{rejected}");

        cluster.run_ok(&["acl", "create", "shop", "--deny", "publish", "--topic", "orders-eu"]);
        let rejected = until_ok("the ACL applies", async || {
            let sent = producer.send(Message::new("orders-eu", "more")).await;
            sent.err().map(|rejected| rejected.to_string()).ok_or("it is still allowed")
        })
        .await;
        assert!(
            rejected.contains("`ringmq acl rm shop 2`"),
            "another rule does not help: {rejected}"
        );

        let billing = cluster.client("billing").await.unwrap();
        let subscribed = billing
            .pull_consumer("billing")
            .subscribe("orders-eu", ringmq::Filter::all())
            .from(ConsumeFrom::First);
        let mut consumer = subscribed.build().await.unwrap();
        let mut received = 0;
        while received < 4 {
            received += consumer.poll(CLIENT_TIMEOUT).await.unwrap().len();
        }
        consumer.commit().await.unwrap();
        let other = billing.simple_consumer("other").subscribe("orders-eu", ringmq::Filter::all());
        let rejected = match other.build().await {
            Ok(consumer) => consumer.receive(1, CLIENT_TIMEOUT).await.unwrap_err(),
            Err(error) => error,
        };
        assert_eq!(rejected.kind(), ErrorKind::Denied, "{rejected}");
    });

    // A broker that was offline learns of a deleted user before it authenticates anybody.
    let port = running_b.address().port();
    running_b.kill();
    cluster.run_ok(&["user", "rm", "shop"]);
    let restarted = BrokerOptions { port, ..b.clone() }.start();
    assert_eq!(
        log_in_when_ready(restarted.address(), "shop", &password("shop")).1,
        Status::Unauthenticated
    );
    assert_eq!(
        log_in_when_ready(restarted.address(), "billing", &password("billing")).1,
        Status::Ok
    );
    assert_eq!(
        log_in_when_ready(restarted.address(), "billing", "wrong").1,
        Status::Unauthenticated
    );
}

/// Waits until a new user can connect: name servers learn of it with a short delay.
pub(crate) async fn wait_for_user(cluster: &SecuredCluster, user: &str) {
    let deadline = WaitDeadline::after(CLIENT_TIMEOUT, "the user is known");
    while let Err(error) = cluster.client(user).await {
        deadline.back_off(&error).await;
    }
}

#[test]
fn no_request_is_served_without_its_permission() {
    let cluster = SecuredCluster::start();
    let broker = cluster.broker_options("a").start();
    cluster.create_first_user();
    assert_eq!(cluster.create_user("root", "weak", &[]).0, Some(0));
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
    for server in [broker.address(), cluster.servers.namesrv_addresses[0]] {
        eventually("the server knows both", || {
            ["root", "weak"]
                .iter()
                .all(|user| log_in_when_ready(server, user, &password(user)).1 == Status::Ok)
        });
        let credentials = ["", "weak", "root"].map(|user| Credentials::new(user, password(user)));
        let server_credentials = Credentials::for_server(&cluster.cluster_key());
        for opcode in Opcode::ALL {
            for credentials in &credentials {
                let user = credentials.user();
                let mut connection = WireClient::connect(server, 0).unwrap();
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
            let mut connection = WireClient::connect(server, 0).unwrap();
            assert_eq!(connection.authenticate_with(&server_credentials).unwrap().0, Status::Ok);
            let response = connection.call_raw(*opcode, &[0xff; 16]).unwrap();
            let is_rejected = matches!(response.status, Status::Unauthenticated | Status::Denied);
            assert!(!is_rejected, "{} of a server: {}", opcode.name(), response.error_message());
        }
        let mut connection = WireClient::connect(server, 0).unwrap();
        let (status, _) = connection.authenticate(SERVER_USER, &password("root")).unwrap();
        assert_eq!(status, Status::Unauthenticated, "only the cluster key makes a server");
    }
}

/// Starts a program whose log at the level `trace` goes to a file.
fn start_with_trace_log(name: &str, program: &str, args: &[String], log: &Path) -> ServerProcess {
    let mut command = Command::new("sh");
    let script = "log=$1; shift; RINGMQ_LOG=trace exec \"$@\" 2>\"$log\"";
    command.args(["-c", script, "sh"]).arg(log).arg(binary(program)).args(args);
    ServerProcess::try_run(name, command).unwrap()
}

#[test]
fn no_output_has_a_password() {
    let cluster = SecuredCluster::start();
    let log = cluster.servers.directory().join("broker.log");
    let mut args = cluster.broker_options("a").args();
    args.push(format!("--audit-file={}", cluster.servers.directory().join("audit").display()));
    let broker = start_with_trace_log("a", "ringmq-broker", &args, &log);
    cluster.create_first_user();
    let _ = log_in_when_ready(broker.address(), "root", &password("root"));
    assert_eq!(log_in_when_ready(broker.address(), "root", "wrong").1, Status::Unauthenticated);
    let (_, out, error) = cluster.run_as("root", &["-vv", "cluster", "status"]);
    let audit = std::fs::read_to_string(cluster.servers.directory().join("audit")).unwrap();
    assert!(audit.contains(r#""resource":"user root","result":"Ok""#), "{audit}");
    assert!(audit.contains(r#""result":"wrong name or password"#), "{audit}");
    let rejected = audit.lines().find(|line| line.contains("wrong name")).unwrap();
    assert!(rejected.contains(r#""user":"root""#), "{rejected}");
    let users = cluster.run_ok(&["user", "ls", "-o", "json"]);
    let metrics = broker.http_get("/metrics").1;
    let printed = Command::new(binary("ringmq-broker")).args(args).arg("--print-config").output();
    let printed = String::from_utf8(printed.unwrap().stdout).unwrap();
    let key = std::fs::read_to_string(cluster.servers.directory().join("key")).unwrap();
    assert!(printed.contains("cluster_key_file"), "{printed}");
    let log = std::fs::read_to_string(log).unwrap();
    assert!(log.contains("authentication failed"), "{log}");
    for text in [out, error, users, metrics, printed, log, audit] {
        assert!(!text.contains(PASSWORD_MARKER) && !text.contains(key.trim()), "{text}");
    }
}

#[test]
fn a_cluster_moves_to_access_control_while_clients_run() {
    let directory = tempfile::tempdir().unwrap();
    let name_server = ringmq_tests::server::start_namesrv("names");
    let mut options = BrokerOptions::new("a", &directory.path().join("a"));
    options.namesrv = vec![name_server.address()];
    let key = directory.path().join("key");
    let generated =
        Command::new(binary("ringmq")).args(["generate", "cluster-key"]).arg(&key).status();
    assert!(generated.unwrap().success());
    // The name server has no key yet.
    let mut options = options.with_flag("--cluster-key-file", key.to_str().unwrap());
    let broker = options.start();
    let runtime = TestRuntime::new();
    runtime.block_on(async {
        let servers = name_server.address().to_string();
        // Without access control every client is served: with correct, wrong or no credentials.
        let plain = Client::connect(&*servers).await.unwrap();
        let spec = ringmq::access::UserSpec::new("ann").password("1234").administrator(true);
        plain.admin().create_user(spec).await.unwrap();
        plain.admin().create_topic(ringmq::TopicSpec::new("t")).await.unwrap();
        for (user, password) in [("ann", "1234"), ("ann", "4321"), ("bob", "1")] {
            let client = Client::builder(&*servers).credentials(user, password);
            let client = client.connect_timeout(CLIENT_TIMEOUT).connect().await.unwrap();
            let producer = client.producer("p").timeout(CLIENT_TIMEOUT).build().await.unwrap();
            let _ = producer.send(Message::new("t", "x")).await.unwrap();
        }
    });
    // Before access control is turned on, `doctor` shows which clients would be rejected.
    let keep = runtime.block_on(async {
        let client =
            Client::builder(name_server.address().to_string()).name("old-shop").connect().await;
        let producer = client.unwrap().producer("p").timeout(CLIENT_TIMEOUT).build().await.unwrap();
        let _ = producer.send(Message::new("t", "x")).await.unwrap();
        producer
    });
    eventually_ok("doctor names it", || {
        let namesrv = name_server.address().to_string();
        let doctor =
            Command::new(binary("ringmq")).args(["doctor", "--namesrv", &namesrv]).output();
        let text = String::from_utf8(doctor.unwrap().stdout).unwrap();
        if text.contains("would reject") && text.contains("old-shop") { Ok(()) } else { Err(text) }
    });
    drop(keep);
    let address = broker.address();
    assert_eq!(log_in_when_ready(address, "ann", "1234").1, Status::Ok);
    assert_eq!(log_in_when_ready(address, "ann", "4321").1, Status::Unauthenticated);
    // Users survive restarts, and their log opens with access control.
    assert_eq!(broker.terminate(), Some(0));
    options.namesrv.clear();
    let broker = options.with_flag("--access", "on").start();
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
    let cluster = SecuredCluster::start();
    let brokers = ["a", "b"].map(|name| cluster.broker_options(name).start());
    cluster.create_first_user();
    let runtime = TestRuntime::new();
    let mut before = password("root");
    for number in 0..3 {
        // Wait until every server has the last change.
        let servers =
            [brokers[0].address(), brokers[1].address(), cluster.servers.namesrv_addresses[0]];
        eventually("all servers know the password", || {
            servers.iter().all(|server| log_in_when_ready(*server, "root", &before).1 == Status::Ok)
        });
        let client = cluster
            .client_builder("root")
            .credentials("root", &*before)
            .request_timeout(CLIENT_TIMEOUT);
        before = format!("{PASSWORD_MARKER}-{number}");
        let spec = ringmq::access::UserSpec::new("root").administrator(true).password(&*before);
        runtime.block_on(async {
            client.connect().await.unwrap().admin().alter_user(spec).await.unwrap();
        });
    }
}

#[test]
fn a_server_acts_for_users_with_their_rights_only() {
    let cluster = SecuredCluster::start();
    let audit = cluster.servers.directory().join("audit");
    let options = cluster.broker_options("a").with_flag("--audit-file", audit.to_str().unwrap());
    let _broker = options.start();
    cluster.create_first_user();
    eventually_ok("a topic", || match cluster.run_as("root", &["topic", "create", "orders"]) {
        (Some(0), ..) => Ok(()),
        (_, _, error) => Err(error),
    });
    cluster.run_ok(&["topic", "create", "secrets"]);
    for user in ["shop", "billing"] {
        assert_eq!(cluster.create_user("root", user, &[]).0, Some(0));
    }
    let from = ["--from", "10.0.0.0/8"];
    let allow = ["acl", "create", "shop", "--allow", "publish", "--topic", "orders"];
    cluster.run_ok(&[&allow[..], &from].concat());
    cluster.run_ok(&["acl", "create", "billing", "--allow", "all", "--topic", "secrets"]);

    let runtime = TestRuntime::new();
    runtime.block_on(async {
        let key = std::fs::read_to_string(cluster.servers.directory().join("key")).unwrap();
        let servers = cluster.servers.namesrv();
        let gateway = Client::builder(servers).credentials("$server", key.trim());
        let gateway = gateway.connect_timeout(CLIENT_TIMEOUT).connect().await.unwrap();
        let in_subnet = gateway.acting_for("shop", "10.1.2.3".parse().unwrap());
        let outside_subnet = gateway.acting_for("shop", "192.0.2.1".parse().unwrap());
        let billing = gateway.acting_for("billing", "192.0.2.1".parse().unwrap());
        let send = async |client: &Client, topic: &str| {
            let producer = client.producer("p").timeout(CLIENT_TIMEOUT).build().await?;
            producer.send(Message::new(topic, "x")).await.map(drop)
        };
        // Name servers and brokers learn of a new ACL rule with a short delay.
        let deadline = WaitDeadline::after(CLIENT_TIMEOUT, "users and ACLs are known");
        while let Err(error) = send(&in_subnet, "orders").await {
            deadline.back_off(&error).await;
        }
        send(&billing, "secrets").await.unwrap();
        for (client, topic) in
            [(&in_subnet, "secrets"), (&outside_subnet, "orders"), (&billing, "orders")]
        {
            let rejected = send(client, topic).await.unwrap_err();
            assert_eq!(rejected.kind(), ErrorKind::Denied, "{rejected}");
        }
        // Lists, changes and requests to name servers have the user's permissions, too.
        while billing.admin().topics("").await.unwrap_or_default() != ["secrets"] {
            deadline.back_off(&"at the name servers").await;
        }
        assert_eq!(gateway.admin().topics("").await.unwrap(), ["orders", "secrets"]);
        for rejected in [
            in_subnet.admin().delete_topic("secrets").await,
            in_subnet.admin().forget_broker("a").await,
            in_subnet.admin().users("").await.map(drop),
            gateway
                .acting_for("nobody", "10.1.2.3".parse().unwrap())
                .admin()
                .users("")
                .await
                .map(drop),
            gateway
                .acting_for("$server", "10.1.2.3".parse().unwrap())
                .admin()
                .users("")
                .await
                .map(drop),
        ] {
            assert_eq!(rejected.unwrap_err().kind(), ErrorKind::Denied);
        }
        // The deletion of a user takes effect at once.
        gateway.admin().delete_user("billing").await.unwrap();
        assert_eq!(send(&billing, "secrets").await.unwrap_err().kind(), ErrorKind::Denied);
        // Only servers act for others.
        let root = cluster.client("root").await.unwrap();
        let rejected = send(&root.acting_for("shop", "10.1.2.3".parse().unwrap()), "orders").await;
        assert_eq!(rejected.unwrap_err().kind(), ErrorKind::Denied);
        gateway.shutdown(CLIENT_TIMEOUT).await.unwrap();
    });
    cluster.run_ok(&["cluster", "drain", "a"]);
    let audit = std::fs::read_to_string(audit).unwrap();
    for change in ["new rule: --allow publish --topic orders --from 10.0.0.0/8", "drain broker a"] {
        assert!(audit.contains(&format!(r#""change":"{change}""#)), "{change}: {audit}");
    }
    let rejected = r#""action":"Produce","address":"10.1.2.3""#;
    assert!(
        audit.lines().any(|l| l.contains(rejected) && l.contains(r#""user":"shop""#)),
        "{audit}"
    );
}
