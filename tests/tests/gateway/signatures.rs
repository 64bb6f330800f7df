//! RocketMQ's clients on a cluster with access control: who they are follows from the access key with
//! which they sign, and the name server passes them on to a gateway that knows the cluster key.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::access::users::Guarded;
use ringmq_tests::remoting::{Remoting, gateway, stored};
use ringmq_tests::server::Process;
pub(super) use ringmq_tests::signatures::{Key, send, signed, with_signature};
use ringmq_tests::wait::{eventually, eventually_ok};
use serde_json::{Value, json};

const SEND: i64 = 310;
const HEARTBEAT: i64 = 34;
const ROUTE: i64 = 105;
const RUNNING_INFO: i64 = 307;
const CONSUME_DIRECTLY: i64 = 309;
const OK: i64 = 0;
const NOT_ONLINE: i64 = 206;
const NO_PERMISSION: i64 = 16;

pub(super) fn guarded_gateway(cluster: &Guarded, more: &[&str]) -> Process {
    let key = format!("--cluster-key-file={}", cluster.site.folder().join("key").display());
    gateway(
        &cluster.site.namesrv(),
        &[&["--access=on", &key, "--send-timeout=30 s"][..], more].concat(),
    )
}

/// The gateway answers a client of the name server.
fn connect(cluster: &Guarded) -> Remoting {
    let mut found = None;
    eventually("the name server passes clients on", || {
        let mut client = Remoting::connect(cluster.site.addresses[0]);
        client.send(106, &[], b"");
        let is_there = client.read_code() == Some(NO_PERMISSION);
        found = Some(client).filter(|_| is_there);
        is_there
    });
    found.unwrap()
}

#[test]
fn a_gateway_with_the_cluster_key_does_not_register_an_ip_on_which_it_does_not_listen() {
    let cluster = Guarded::start();
    let _broker = cluster.broker("a").start();
    cluster.first_user();
    let gateway = guarded_gateway(&cluster, &["--listen=127.0.0.2:0"]);
    eventually("it names the fix", || gateway.log().contains("set `listen` to 127.0.0.1"));
    let mut client = Remoting::connect(cluster.site.addresses[0]);
    client.send(106, &[], b"");
    assert_eq!(client.read_code(), None);
}

#[test]
fn rocketmq_clients_have_the_rights_of_the_user_whose_secret_they_sign_with() {
    let cluster = Guarded::start();
    let _broker = cluster.broker("a").start();
    cluster.first_user();
    for topic in ["orders", "secrets"] {
        eventually_ok("a topic", || match cluster.run("root", &["topic", "create", topic]) {
            (Some(0), ..) => Ok(()),
            (_, _, error) => Err(error),
        });
    }
    assert_eq!(cluster.create_user("root", "shop", &[]).0, Some(0));
    cluster.ok(&["acl", "create", "shop", "--allow", "publish", "--topic", "orders"]);
    let made = cluster.ok(&["user", "key", "create", "shop", "-o", "json"]);
    let made: Value = serde_json::from_str(&made).unwrap();
    let text = |field: &str| made["access_keys"][0][field].as_str().unwrap().to_owned();
    let key = (text("access_key"), text("secret"));
    // A program brings its own from RocketMQ.
    let file = cluster.site.folder().join("keys");
    std::fs::write(&file, "RocketMQ\n12345678\n").unwrap();
    let path = file.to_str().unwrap();
    cluster.ok(&["user", "key", "create", "shop", "--from-file", path]);
    let (code, _, error) =
        cluster.run("root", &["user", "key", "create", "root", "--from-file", path]);
    assert!(code == Some(1) && error.contains("has this access key already"), "{error}");
    let listed = cluster.ok(&["user", "key", "ls", "shop"]);
    assert!(listed.contains(&key.0) && listed.contains("RocketMQ"), "{listed}");
    assert!(!listed.contains(&key.1) && !listed.contains("12345678"), "{listed}");
    // Other changes of the user leave its keys as they are.
    cluster.ok(&["acl", "create", "shop", "--allow", "subscribe", "--group", "own"]);

    let gateway = guarded_gateway(&cluster, &[]);
    let mut names = connect(&cluster);
    let route = signed(&mut names, &key, ROUTE, &[("topic", "orders")], b"");
    assert_eq!(route.code, OK, "{route:?}");
    let address = route.json()["brokerDatas"][0]["brokerAddrs"]["0"].as_str().unwrap().to_owned();
    let mut broker = Remoting::connect(address.parse().unwrap());
    let moved = ("RocketMQ".to_owned(), "12345678".to_owned());
    for key in [&key, &moved] {
        let sent = send(&mut broker, key, "orders");
        assert_eq!(sent.code, OK, "{sent:?}");
        let refused = send(&mut broker, key, "secrets");
        assert_eq!(refused.code, NO_PERMISSION, "{refused:?}");
        assert!(refused.remark.contains("ringmq acl create shop --allow publish"), "{refused:?}");
    }
    for (name, secret) in [(&*key.0, "wrong secret"), ("nobody", &*key.1)] {
        let refused = send(&mut broker, &(name.to_owned(), secret.to_owned()), "orders");
        assert_eq!(refused.code, NO_PERMISSION, "{refused:?}");
    }
    // Others do not learn which topics there are.
    let [known, unknown] =
        ["orders", "none"].map(|topic| broker.call(ROUTE, &[("topic", topic)], b"").json());
    assert_eq!(known, unknown);
    // Only who may consume for a group becomes its member.
    for (group, code) in [("own", OK), ("others", NO_PERMISSION)] {
        let beat = format!(r#"{{"clientID":"c","consumerDataSet":[{{"groupName":"{group}"}}]}}"#);
        assert_eq!(signed(&mut broker, &key, HEARTBEAT, &[], beat.as_bytes()).code, code);
    }
    // A key that was taken away counts no longer, and a deleted user neither.
    cluster.ok(&["user", "key", "rm", "shop", &key.0]);
    eventually("the key is refused", || send(&mut broker, &key, "orders").code == NO_PERMISSION);
    assert_eq!(send(&mut broker, &moved, "orders").code, OK);
    cluster.ok(&["user", "rm", "shop"]);
    assert_eq!(send(&mut broker, &moved, "orders").code, NO_PERMISSION);
    assert_eq!(gateway.terminate(), Some(0));
}

#[test]
fn clients_without_an_access_key_are_one_user_of_the_gateway() {
    let cluster = Guarded::start();
    let _broker = cluster.broker("a").start();
    cluster.first_user();
    eventually_ok("a topic", || match cluster.run("root", &["topic", "create", "open"]) {
        (Some(0), ..) => Ok(()),
        (_, _, error) => Err(error),
    });
    assert_eq!(cluster.create_user("root", "guest", &[]).0, Some(0));
    let gateway = guarded_gateway(&cluster, &["--anonymous-user=guest"]);
    let mut client = Remoting::connect(gateway.address());
    let mut broker = client.of_topic("open");
    let stats = [("topic", "open")];
    assert_eq!(broker.call(202, &stats, b"").code, NO_PERMISSION);
    cluster.ok(&["acl", "create", "guest", "--allow", "get", "--topic", "open"]);
    eventually("the rule counts", || broker.call(202, &stats, b"").code == OK);
    assert_eq!(gateway.terminate(), Some(0));
}

/// Creates a user that may publish to a topic and for a producer group of its own name.
fn team(cluster: &Guarded, name: &str) -> Key {
    eventually_ok("a topic", || {
        match cluster.run("root", &["topic", "create", name, "--type", "unspecified"]) {
            (Some(0), ..) => Ok(()),
            (_, _, error) => Err(error),
        }
    });
    assert_eq!(cluster.create_user("root", name, &[]).0, Some(0));
    cluster.ok(&["acl", "create", name, "--allow", "publish", "--topic", name]);
    cluster.ok(&["acl", "create", name, "--allow", "publish", "--group", name]);
    let made = cluster.ok(&["user", "key", "create", name, "-o", "json"]);
    let made: Value = serde_json::from_str(&made).unwrap();
    let text = |field: &str| made["access_keys"][0][field].as_str().unwrap().to_owned();
    (text("access_key"), text("secret"))
}

#[test]
fn a_check_back_goes_only_to_a_user_that_may_publish_the_transaction() {
    const CHECK: i64 = 39;
    let cluster = Guarded::start();
    let mut broker = cluster.broker("a");
    broker.more.extend(["--transaction-check-interval=1s".to_owned()]);
    let _broker = broker.start();
    cluster.first_user();
    let (owner_key, other_key) = (team(&cluster, "owner"), team(&cluster, "other"));
    // It may answer for the group, but not in this topic.
    cluster.ok(&["acl", "create", "other", "--allow", "publish", "--group", "owner"]);
    let _gateway = guarded_gateway(&cluster, &[]);
    let route = signed(&mut connect(&cluster), &owner_key, ROUTE, &[("topic", "owner")], b"");
    let address = route.json()["brokerDatas"][0]["brokerAddrs"]["0"].as_str().unwrap().to_owned();
    let [mut owner, mut other] = [(); 2].map(|()| Remoting::connect(address.parse().unwrap()));
    let beat = br#"{"clientID":"host@1","producerDataSet":[{"groupName":"owner"}]}"#;
    assert_eq!(signed(&mut other, &other_key, HEARTBEAT, &[], beat).code, OK);
    assert_eq!(signed(&mut owner, &owner_key, HEARTBEAT, &[], beat).code, OK);
    let soon = ("i", "CHECK_IMMUNITY_TIME_IN_SECONDS\u{1}1\u{2}");
    let half =
        [("a", "owner"), ("b", "owner"), ("e", "0"), ("f", "4"), ("g", "0"), ("h", "0"), soon];
    assert_eq!(signed(&mut owner, &owner_key, SEND, &half, b"secret").code, OK);
    for _ in 0..2 {
        assert_eq!(stored(&owner.answer(CHECK, b"").body)[0].body, b"secret");
    }
    // Nor is a question about a consumer passed on to a client that is not one of that group.
    cluster.ok(&["acl", "create", "other", "--allow", "subscribe", "--group", "other"]);
    let about = [("consumerGroup", "other"), ("clientId", "host@2"), ("msgId", "a")];
    assert_eq!(
        signed(&mut owner, &owner_key, HEARTBEAT, &[], br#"{"clientID":"host@2"}"#).code,
        OK
    );
    eventually("the consumer is not online", || {
        let code = signed(&mut other, &other_key, CONSUME_DIRECTLY, &about, b"").code;
        assert!([NO_PERMISSION, NOT_ONLINE].contains(&code), "{code}");
        code == NOT_ONLINE
    });
    assert_eq!(signed(&mut other, &other_key, RUNNING_INFO, &about, b"").code, NOT_ONLINE);
    other.end();
    assert_eq!(other.read(), None);
}

#[test]
fn an_administrator_manages_users_and_acls_with_the_requests_of_mqadmin() {
    let cluster = Guarded::start();
    let _brokers = ["a", "b"].map(|name| cluster.broker(name).start());
    cluster.first_user();
    let other = team(&cluster, "orders");
    let made: Value =
        serde_json::from_str(&cluster.ok(&["user", "key", "create", "root", "-o", "json"]))
            .unwrap();
    let text = |field: &str| made["access_keys"][0][field].as_str().unwrap().to_owned();
    let root = (text("access_key"), text("secret"));
    let gateway = guarded_gateway(&cluster, &[]);
    let mut tool = Remoting::connect(gateway.address());
    let mut ask = |key: &Key, code, fields: &[(&str, &str)], body: &Value| {
        signed(&mut tool, key, code, fields, body.to_string().as_bytes())
    };
    let (name, subject) = ([("username", "shop")], [("subject", "User:shop")]);
    let user = |password: &str| json!({ "password": password });
    let acl = |action: &str| {
        let entry = json!({ "resource": "Topic:ord*", "actions": [action], "sourceIps": ["127.0.0.0/8"], "decision": "Allow" });
        json!({ "subject": "User:shop", "policies": [{ "policyType": "Custom", "entries": [entry] }] })
    };
    assert_eq!(ask(&other, 3001, &name, &user("first secret")).code, NO_PERMISSION);
    // The tool asks once for each broker.
    for _ in 0..2 {
        let created = ask(&root, 3001, &name, &user("first secret"));
        assert_eq!(created.code, OK, "{created:?}");
        assert_eq!(ask(&root, 3006, &subject, &acl("Pub")).code, OK);
    }
    assert!(ask(&root, 3001, &name, &user("another secret")).remark.contains("exists"));
    assert!(ask(&root, 3006, &subject, &acl("Fly")).remark.contains("no action"));
    assert!(
        ask(&root, 3002, &name, &json!({ "userStatus": "disable" })).remark.contains("disabled")
    );
    assert_eq!(ask(&root, 3009, &subject, &Value::Null).json(), acl("Pub"));
    assert_eq!(ask(&root, 3005, &[("filter", "ho")], &Value::Null).json()[0]["username"], "shop");

    let route = ask(&root, ROUTE, &[("topic", "orders")], &Value::Null).json();
    let mut broker = Remoting::connect(
        route["brokerDatas"][0]["brokerAddrs"]["0"].as_str().unwrap().parse().unwrap(),
    );
    let mut sends = |secret: &str, code| {
        eventually(secret, || {
            send(&mut broker, &("shop".to_owned(), secret.to_owned()), "orders").code == code
        });
    };
    sends("first secret", OK);
    assert_eq!(ask(&root, 3002, &name, &user("second secret")).code, OK);
    sends("first secret", NO_PERMISSION);
    sends("second secret", OK);
    assert_eq!(ask(&root, 3008, &[subject[0], ("resource", "Topic:ord*")], &Value::Null).code, OK);
    sends("second secret", NO_PERMISSION);
    assert_eq!(ask(&root, 3003, &name, &Value::Null).code, OK);
    assert!(!cluster.ok(&["user", "ls"]).contains("shop"));

    // This one would ask the brokers with the rights of a server.
    let key = format!("--cluster-key-file={}", cluster.site.folder().join("key").display());
    let open = ringmq_tests::remoting::gateway(&cluster.site.namesrv(), &[&key]);
    let refused =
        Remoting::connect(open.address()).call(3001, &name, br#"{"password":"first secret"}"#);
    assert!(refused.remark.contains("access = off"), "{refused:?}");
    assert_eq!([gateway.terminate(), open.terminate()], [Some(0); 2]);
}
