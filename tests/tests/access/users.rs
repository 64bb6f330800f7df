//! Users, passwords and rules, on real processes with access control.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ClientBuilder, ConsumeFrom, ErrorKind, Message};
use ringmq_access::SERVER;
use ringmq_access::exchange::Credentials;
use ringmq_schema::connection::{Ping, PingArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::ANY_SHARD;
use ringmq_schema::opcode::Opcode;
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::{BrokerOptions, Process, binary};
use ringmq_tests::site::Site;
use ringmq_tests::wait::{Deadline, eventually, eventually_ok, until_ok};
use ringmq_tests::wire::Wire;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Every password here has these words, so that outputs can be searched for them.
const MARKER: &str = "xyzzy-marker";
pub(crate) const LIMIT: Duration = Duration::from_secs(20);

/// A cluster with access control, and what its administrator needs.
pub(crate) struct Guarded {
    pub(crate) site: Site,
}

pub(crate) fn password(user: &str) -> String {
    format!("{MARKER}-{user}")
}

impl Guarded {
    pub(crate) fn start() -> Guarded {
        let folder = tempfile::tempdir().unwrap();
        let key = folder.path().join("key");
        let made =
            Command::new(binary("ringmq")).args(["generate", "cluster-key"]).arg(&key).status();
        assert!(made.unwrap().success());
        Guarded::around(folder)
    }

    /// Another cluster, with the same cluster key.
    pub(crate) fn with_key_of(other: &Guarded) -> Guarded {
        let folder = tempfile::tempdir().unwrap();
        std::fs::copy(other.site.folder().join("key"), folder.path().join("key")).unwrap();
        Guarded::around(folder)
    }

    fn around(folder: tempfile::TempDir) -> Guarded {
        let key = folder.path().join("key");
        let listen = ["--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0", "--access", "on"];
        let mut args = listen.map(str::to_owned).to_vec();
        args.push(format!("--cluster-key-file={}", key.display()));
        let names = Process::start("names", "ringmq-namesrv", &args);
        Guarded { site: Site::around(folder.path(), vec![names]).owning(folder) }
    }

    pub(crate) fn broker(&self, name: &str) -> BrokerOptions {
        let key = format!("--cluster-key-file={}", self.site.folder().join("key").display());
        self.site.broker_options(name, &["--access=on", &key])
    }

    /// The cluster key.
    fn key(&self) -> String {
        let key = std::fs::read_to_string(self.site.folder().join("key")).unwrap();
        key.trim().to_owned()
    }

    /// A file with the password of a user.
    pub(crate) fn file(&self, user: &str) -> PathBuf {
        let path = self.site.folder().join(format!("password-{user}"));
        std::fs::write(&path, format!("{}\n", password(user))).unwrap();
        path
    }

    /// The command line as this user. Returns exit code, standard output and standard error.
    pub(crate) fn run(&self, user: &str, arguments: &[&str]) -> (Option<i32>, String, String) {
        let mut command = Command::new(binary("ringmq"));
        command.env_remove("RINGMQ_USER").args(["--namesrv", &self.site.namesrv()]);
        command.args(["--yes", "--timeout", "5s"]).args(arguments);
        if !user.is_empty() {
            command.args(["--user", user, "--password-file"]).arg(self.file(user));
        }
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    }

    /// A command of the administrator.
    pub(crate) fn ok(&self, arguments: &[&str]) -> String {
        let (code, out, error) = self.run("root", arguments);
        assert_eq!(code, Some(0), "{arguments:?}: {error}");
        out
    }

    pub(crate) fn create_user(&self, by: &str, name: &str, more: &[&str]) -> (Option<i32>, String) {
        let file = self.file(name);
        let new = ["user", "create", name, "--new-password-file", file.to_str().unwrap()];
        let (code, _, error) = self.run(by, &[&new, more].concat());
        (code, error)
    }

    /// Creates the first administrator, once a broker can be reached.
    pub(crate) fn first_user(&self) {
        eventually_ok("the first user", || {
            match self.create_user("", "root", &["--administrator", "yes"]) {
                (Some(0), _) => Ok(()),
                (_, error) => Err(error),
            }
        });
    }

    pub(crate) fn builder(&self, user: &str) -> ClientBuilder {
        let servers = self.site.namesrv();
        Client::builder(servers).credentials(user, password(user)).connect_timeout(LIMIT)
    }

    pub(crate) async fn client(&self, user: &str) -> ringmq::Result<Client> {
        self.builder(user).request_timeout(LIMIT).connect().await
    }
}

/// Authenticates as soon as the server can say who users are.
pub(crate) fn known(address: SocketAddr, user: &str, password: &str) -> (Wire, Status) {
    let mut found = None;
    eventually("the server knows its users", || {
        let mut wire = Wire::connect(address, 0).unwrap();
        let (status, _) = wire.authenticate(user, password).unwrap();
        found = Some((wire, status));
        status != Status::NotReady
    });
    found.unwrap()
}

#[test]
fn each_user_does_what_its_rules_allow_on_all_brokers() {
    let cluster = Guarded::start();
    let (a, b) = (cluster.broker("a"), cluster.broker("b"));
    let (_a, running_b) = (a.start(), b.start());
    cluster.first_user();
    // Nobody else is served without a name.
    let (code, _, error) = cluster.run("", &["topic", "ls"]);
    assert_eq!(code, Some(4), "{error}");
    assert!(error.contains("--password-file"), "{error}");
    assert_eq!(cluster.create_user("", "eve", &["--administrator", "yes"]).0, Some(4));
    eventually_ok("both brokers know the administrator", || {
        let (code, out, error) = cluster.run("root", &["cluster", "status", "-o", "json"]);
        let status: Value = serde_json::from_str(&out).unwrap_or_default();
        let brokers = status["brokers"].as_array().map_or(0, Vec::len);
        if code == Some(0) && brokers == 2 { Ok(()) } else { Err(format!("{out}{error}")) }
    });
    for topic in ["orders-eu", "invoices"] {
        cluster.ok(&["topic", "create", topic, "--queues", "2"]);
    }
    for user in ["shop", "billing"] {
        let (code, error) = cluster.create_user("root", user, &[]);
        assert_eq!(code, Some(0), "{error}");
    }
    cluster.ok(&["acl", "create", "shop", "--allow", "publish", "--topic", "orders-*"]);
    cluster.ok(&["acl", "create", "billing", "--allow", "subscribe", "--topic", "orders-*"]);
    cluster.ok(&["acl", "create", "billing", "--allow", "subscribe", "--group", "billing"]);
    let rules: Value =
        serde_json::from_str(&cluster.ok(&["acl", "ls", "shop", "-o", "json"])).unwrap();
    assert_eq!(rules["rules"][0]["name"], "orders-*", "{rules}");
    // Who may not see the state of brokers learns what is missing.
    eventually_ok("the name server knows the user", || {
        let (code, out, error) = cluster.run("shop", &["cluster", "status"]);
        let says = error.contains("ringmq acl create shop --allow get --cluster");
        let is_refused =
            code == Some(4) && says && !format!("{out}{error}").contains("not respond");
        if is_refused { Ok(()) } else { Err(format!("{out}{error}")) }
    });
    // The last administrator stays one.
    let (code, _, error) = cluster.run("root", &["user", "rm", "root"]);
    assert!(code == Some(1) && error.contains("only administrator"), "{error}");

    let runtime = Runtime::new();
    runtime.block_on(async {
        eventually_known(&cluster, "shop").await;
        let shop = cluster.client("shop").await.unwrap();
        let producer = shop.producer("shop").timeout(LIMIT).build().await.unwrap();
        for number in 0..4 {
            let order = Message::new("orders-eu", number.to_string());
            let _ = producer.send(order).await.unwrap();
        }
        let refused = producer.send(Message::new("invoices", "1")).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
        let advice = "`ringmq acl create shop --allow publish --topic invoices`";
        assert!(refused.to_string().contains(advice), "{refused}");
        assert_eq!(shop.admin().topics("").await.unwrap(), ["orders-eu"]);
        let refused = shop.admin().delete_topic("orders-eu").await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");

        cluster.ok(&["acl", "create", "shop", "--deny", "publish", "--topic", "orders-eu"]);
        let refused = until_ok("the ACL applies", async || {
            let sent = producer.send(Message::new("orders-eu", "more")).await;
            sent.err().map(|refused| refused.to_string()).ok_or("it is still allowed")
        })
        .await;
        assert!(
            refused.contains("`ringmq acl rm shop 2`"),
            "another rule does not help: {refused}"
        );

        let billing = cluster.client("billing").await.unwrap();
        let subscribed = billing
            .pull_consumer("billing")
            .subscribe("orders-eu", ringmq::Filter::all())
            .from(ConsumeFrom::First);
        let mut consumer = subscribed.build().await.unwrap();
        let mut got = 0;
        while got < 4 {
            got += consumer.poll(LIMIT).await.unwrap().len();
        }
        consumer.commit().await.unwrap();
        let other = billing.simple_consumer("other").subscribe("orders-eu", ringmq::Filter::all());
        let refused = match other.build().await {
            Ok(consumer) => consumer.receive(1, LIMIT).await.unwrap_err(),
            Err(error) => error,
        };
        assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
    });

    // A broker that was away learns of a deleted user before it serves one.
    let port = running_b.address().port();
    running_b.kill();
    cluster.ok(&["user", "rm", "shop"]);
    let again = BrokerOptions { port, ..b.clone() }.start();
    assert_eq!(known(again.address(), "shop", &password("shop")).1, Status::Unauthenticated);
    assert_eq!(known(again.address(), "billing", &password("billing")).1, Status::Ok);
    assert_eq!(known(again.address(), "billing", "wrong").1, Status::Unauthenticated);
}

/// Name servers hear of a new user within moments.
pub(crate) async fn eventually_known(cluster: &Guarded, user: &str) {
    let deadline = Deadline::after(LIMIT, "the user is known");
    while let Err(error) = cluster.client(user).await {
        deadline.pause(&error).await;
    }
}

#[test]
fn no_request_is_answered_without_its_permission() {
    let cluster = Guarded::start();
    let broker = cluster.broker("a").start();
    cluster.first_user();
    assert_eq!(cluster.create_user("root", "weak", &[]).0, Some(0));
    // Who the client is, and where brokers are. Lists have what the user may see: nothing.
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
    for server in [broker.address(), cluster.site.addresses[0]] {
        eventually("the server knows both", || {
            ["root", "weak"].iter().all(|user| known(server, user, &password(user)).1 == Status::Ok)
        });
        let credentials = ["", "weak", "root"].map(|user| Credentials::new(user, password(user)));
        let of_server = Credentials::of_server(&cluster.key());
        for opcode in Opcode::ALL {
            for credentials in &credentials {
                let user = credentials.user();
                let mut wire = Wire::connect(server, 0).unwrap();
                if !user.is_empty() {
                    assert_eq!(wire.sign_in(credentials).unwrap().0, Status::Ok);
                }
                let may = match user {
                    "" => matches!(opcode, Opcode::Hello | Opcode::Ping | Opcode::Authenticate),
                    "weak" => open.contains(opcode),
                    _ => opcode.permission() != ringmq_schema::opcode::Permission::Peer,
                };
                if may {
                    continue;
                }
                // A table without fields is one of any kind that needs none.
                let answer = wire
                    .call(*opcode, ANY_SHARD, &[], |fbb| Ping::create(fbb, &PingArgs::default()));
                let answer = answer.unwrap();
                let is_refused = match answer.status {
                    Status::Unauthenticated => user.is_empty(),
                    Status::Denied => !user.is_empty(),
                    // Another kind of server has it, or the table lacks a name.
                    Status::Unsupported => true,
                    Status::BadRequest => !user.is_empty(),
                    _ => false,
                };
                let (name, status) = (opcode.name(), answer.status);
                assert!(is_refused, "{name} of {user:?}: {status} {}", answer.refusal());
            }
            // Servers of the cluster may send everything. A table that cannot be read changes nothing.
            let mut wire = Wire::connect(server, 0).unwrap();
            assert_eq!(wire.sign_in(&of_server).unwrap().0, Status::Ok);
            let answer = wire.call_with(*opcode, &[0xff; 16]).unwrap();
            let is_refused = matches!(answer.status, Status::Unauthenticated | Status::Denied);
            assert!(!is_refused, "{} of a server: {}", opcode.name(), answer.refusal());
        }
        let mut wire = Wire::connect(server, 0).unwrap();
        let (status, _) = wire.authenticate(SERVER, &password("root")).unwrap();
        assert_eq!(status, Status::Unauthenticated, "only the cluster key makes a server");
    }
}

/// Starts a program whose log, with all details, goes to a file.
fn logged(name: &str, program: &str, args: &[String], log: &Path) -> Process {
    let mut command = Command::new("sh");
    let script = "log=$1; shift; RINGMQ_LOG=trace exec \"$@\" 2>\"$log\"";
    command.args(["-c", script, "sh"]).arg(log).arg(binary(program)).args(args);
    Process::try_run(name, command).unwrap()
}

#[test]
fn no_output_has_a_password() {
    let cluster = Guarded::start();
    let log = cluster.site.folder().join("broker.log");
    let mut args = cluster.broker("a").args();
    args.push(format!("--audit-file={}", cluster.site.folder().join("audit").display()));
    let broker = logged("a", "ringmq-broker", &args, &log);
    cluster.first_user();
    let _ = known(broker.address(), "root", &password("root"));
    assert_eq!(known(broker.address(), "root", "wrong").1, Status::Unauthenticated);
    let (_, out, error) = cluster.run("root", &["-vv", "cluster", "status"]);
    let audit = std::fs::read_to_string(cluster.site.folder().join("audit")).unwrap();
    assert!(audit.contains(r#""resource":"user root","result":"Ok""#), "{audit}");
    assert!(audit.contains(r#""result":"wrong name or password"#), "{audit}");
    let refused = audit.lines().find(|line| line.contains("wrong name")).unwrap();
    assert!(refused.contains(r#""user":"root""#), "{refused}");
    let users = cluster.ok(&["user", "ls", "-o", "json"]);
    let metrics = broker.http("/metrics").1;
    let printed = Command::new(binary("ringmq-broker")).args(args).arg("--print-config").output();
    let printed = String::from_utf8(printed.unwrap().stdout).unwrap();
    let key = std::fs::read_to_string(cluster.site.folder().join("key")).unwrap();
    assert!(printed.contains("cluster_key_file"), "{printed}");
    let log = std::fs::read_to_string(log).unwrap();
    assert!(log.contains("authentication failed"), "{log}");
    for text in [out, error, users, metrics, printed, log, audit] {
        assert!(!text.contains(MARKER) && !text.contains(key.trim()), "{text}");
    }
}

#[test]
fn a_cluster_moves_to_access_control_while_clients_run() {
    let folder = tempfile::tempdir().unwrap();
    let names = ringmq_tests::server::namesrv("names");
    let mut options = BrokerOptions::new("a", &folder.path().join("a"));
    options.namesrv = vec![names.address()];
    let key = folder.path().join("key");
    let made = Command::new(binary("ringmq")).args(["generate", "cluster-key"]).arg(&key).status();
    assert!(made.unwrap().success());
    // The name server has no key yet.
    let mut options = options.with("--cluster-key-file", key.to_str().unwrap());
    let broker = options.start();
    let runtime = Runtime::new();
    runtime.block_on(async {
        let servers = names.address().to_string();
        // Without access control everybody is served: with a name, a wrong one, and none.
        let plain = Client::connect(&*servers).await.unwrap();
        let spec = ringmq::access::UserSpec::new("ann").password("1234").administrator(true);
        plain.admin().create_user(spec).await.unwrap();
        plain.admin().create_topic(ringmq::TopicSpec::new("t")).await.unwrap();
        for (user, password) in [("ann", "1234"), ("ann", "4321"), ("bob", "1")] {
            let client = Client::builder(&*servers).credentials(user, password);
            let client = client.connect_timeout(LIMIT).connect().await.unwrap();
            let producer = client.producer("p").timeout(LIMIT).build().await.unwrap();
            let _ = producer.send(Message::new("t", "x")).await.unwrap();
        }
    });
    // Beforehand it can be seen who will be refused.
    let keep = runtime.block_on(async {
        let client = Client::builder(names.address().to_string()).name("old-shop").connect().await;
        let producer = client.unwrap().producer("p").timeout(LIMIT).build().await.unwrap();
        let _ = producer.send(Message::new("t", "x")).await.unwrap();
        producer
    });
    eventually_ok("doctor names it", || {
        let namesrv = names.address().to_string();
        let doctor =
            Command::new(binary("ringmq")).args(["doctor", "--namesrv", &namesrv]).output();
        let text = String::from_utf8(doctor.unwrap().stdout).unwrap();
        if text.contains("would reject") && text.contains("old-shop") { Ok(()) } else { Err(text) }
    });
    drop(keep);
    let address = broker.address();
    assert_eq!(known(address, "ann", "1234").1, Status::Ok);
    assert_eq!(known(address, "ann", "4321").1, Status::Unauthenticated);
    // Users survive restarts, and their log opens with access control.
    assert_eq!(broker.terminate(), Some(0));
    options.namesrv.clear();
    let broker = options.with("--access", "on").start();
    assert_eq!(known(broker.address(), "ann", "1234").1, Status::Ok);
    let refused = Wire::connect(broker.address(), 0).unwrap().call(
        Opcode::ListTopics,
        ANY_SHARD,
        &[],
        |fbb| Ping::create(fbb, &PingArgs::default()),
    );
    assert_eq!(refused.unwrap().status, Status::Unauthenticated);
}

#[test]
fn who_changes_its_own_password_hears_that_it_succeeded() {
    let cluster = Guarded::start();
    let brokers = ["a", "b"].map(|name| cluster.broker(name).start());
    cluster.first_user();
    let runtime = Runtime::new();
    let mut before = password("root");
    for number in 0..3 {
        // Every server has heard of the last change.
        let servers = [brokers[0].address(), brokers[1].address(), cluster.site.addresses[0]];
        eventually("all servers know the password", || {
            servers.iter().all(|server| known(*server, "root", &before).1 == Status::Ok)
        });
        let client = cluster.builder("root").credentials("root", &*before).request_timeout(LIMIT);
        before = format!("{MARKER}-{number}");
        let spec = ringmq::access::UserSpec::new("root").administrator(true).password(&*before);
        runtime.block_on(async {
            client.connect().await.unwrap().admin().alter_user(spec).await.unwrap();
        });
    }
}

#[test]
fn a_server_acts_for_users_with_their_rights_only() {
    let cluster = Guarded::start();
    let audit = cluster.site.folder().join("audit");
    let options = cluster.broker("a").with("--audit-file", audit.to_str().unwrap());
    let _broker = options.start();
    cluster.first_user();
    eventually_ok("a topic", || match cluster.run("root", &["topic", "create", "orders"]) {
        (Some(0), ..) => Ok(()),
        (_, _, error) => Err(error),
    });
    cluster.ok(&["topic", "create", "secrets"]);
    for user in ["shop", "billing"] {
        assert_eq!(cluster.create_user("root", user, &[]).0, Some(0));
    }
    let from = ["--from", "10.0.0.0/8"];
    let allow = ["acl", "create", "shop", "--allow", "publish", "--topic", "orders"];
    cluster.ok(&[&allow[..], &from].concat());
    cluster.ok(&["acl", "create", "billing", "--allow", "all", "--topic", "secrets"]);

    let runtime = Runtime::new();
    runtime.block_on(async {
        let key = std::fs::read_to_string(cluster.site.folder().join("key")).unwrap();
        let servers = cluster.site.namesrv();
        let gateway = Client::builder(servers).credentials("$server", key.trim());
        let gateway = gateway.connect_timeout(LIMIT).connect().await.unwrap();
        let near = gateway.acting_for("shop", "10.1.2.3".parse().unwrap());
        let far = gateway.acting_for("shop", "192.0.2.1".parse().unwrap());
        let billing = gateway.acting_for("billing", "192.0.2.1".parse().unwrap());
        let send = async |client: &Client, topic: &str| {
            let producer = client.producer("p").timeout(LIMIT).build().await?;
            producer.send(Message::new(topic, "x")).await.map(drop)
        };
        // Name servers and brokers hear of a new rule within moments.
        let deadline = Deadline::after(LIMIT, "users and ACLs are known");
        while let Err(error) = send(&near, "orders").await {
            deadline.pause(&error).await;
        }
        send(&billing, "secrets").await.unwrap();
        for (client, topic) in [(&near, "secrets"), (&far, "orders"), (&billing, "orders")] {
            let refused = send(client, topic).await.unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
        }
        // Lists, changes and requests to name servers are those of the user, too.
        while billing.admin().topics("").await.unwrap_or_default() != ["secrets"] {
            deadline.pause(&"at the name servers").await;
        }
        assert_eq!(gateway.admin().topics("").await.unwrap(), ["orders", "secrets"]);
        for refused in [
            near.admin().delete_topic("secrets").await,
            near.admin().forget_broker("a").await,
            near.admin().users("").await.map(drop),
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
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::Denied);
        }
        // A deleted user counts at once.
        gateway.admin().delete_user("billing").await.unwrap();
        assert_eq!(send(&billing, "secrets").await.unwrap_err().kind(), ErrorKind::Denied);
        // Only servers act for others.
        let root = cluster.client("root").await.unwrap();
        let refused = send(&root.acting_for("shop", "10.1.2.3".parse().unwrap()), "orders").await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Denied);
        gateway.shutdown(LIMIT).await.unwrap();
    });
    cluster.ok(&["cluster", "drain", "a"]);
    let audit = std::fs::read_to_string(audit).unwrap();
    for change in ["new rule: --allow publish --topic orders --from 10.0.0.0/8", "drain broker a"] {
        assert!(audit.contains(&format!(r#""change":"{change}""#)), "{change}: {audit}");
    }
    let refused = r#""action":"Produce","address":"10.1.2.3""#;
    assert!(
        audit.lines().any(|l| l.contains(refused) && l.contains(r#""user":"shop""#)),
        "{audit}"
    );
}
