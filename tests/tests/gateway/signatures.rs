//! RocketMQ's clients on a cluster with access control: the access key with which they sign
//! identifies them, and the name server relays them to a gateway that has the cluster key.

use super::codes::{HEART_BEAT, NO_PERMISSION, ROUTE, SEND};
use super::{cluster_key_flag, new_gateway, secured_gateway};
use crate::access::secured_cluster;
use ringmq_test_kit::{Cluster, eventually, eventually_ok};
use ringmq_tests::remoting::{RemotingFrame, RemotingTestClient, decode_messages};
pub(super) use ringmq_tests::signatures::{AccessKeyPair, with_signature};
use ringmq_tests::signatures::{call_signed, send_signed};
use serde_json::{Value, json};

const RUNNING_INFO: i64 = 307;
const CONSUME_DIRECTLY: i64 = 309;
const OK: i64 = 0;
const NOT_ONLINE: i64 = 206;

/// Connects to the name server, and retries until it relays the connection to a gateway.
fn connect_via_namesrv(cluster: &Cluster) -> RemotingTestClient {
    eventually_ok("the name server passes clients on", || {
        let mut client = RemotingTestClient::connect(cluster.name_servers()[0].address());
        client.send(106, &[], b"");
        let code = client.read_code();
        if code == Some(NO_PERMISSION) { Ok(client) } else { Err(format!("{code:?}")) }
    })
}

/// Gives a user a new access key, with the command line.
fn generate_access_key(cluster: &Cluster, user: &str) -> AccessKeyPair {
    let created = cluster.cli("user key create").arg(user).json();
    let text = |field: &str| created["access_keys"][0][field].as_str().unwrap().to_owned();
    (text("access_key"), text("secret"))
}

/// Connects to the first broker of a route.
fn connect_by_route(route: &RemotingFrame) -> RemotingTestClient {
    let address = &route.json()["brokerDatas"][0]["brokerAddrs"]["0"];
    RemotingTestClient::connect(address.as_str().unwrap().parse().unwrap())
}

#[test]
fn a_gateway_with_the_cluster_key_does_not_register_an_ip_on_which_it_does_not_listen() {
    let cluster = secured_cluster(&["a"]);
    let gateway = secured_gateway(&cluster, &["--listen=127.0.0.2:0"]);
    eventually("it names the fix", || gateway.log().contains("set `listen` to 127.0.0.1"));
    let mut client = RemotingTestClient::connect(cluster.name_servers()[0].address());
    client.send(106, &[], b"");
    assert_eq!(client.read_code(), None);
}

#[test]
fn rocketmq_clients_have_the_rights_of_the_user_whose_secret_they_sign_with() {
    let cluster = Cluster::builder().broker("a").administrator().localhost().start();
    for topic in ["orders", "secrets"] {
        cluster.cli(&format!("topic create {topic}")).eventually_succeeds();
    }
    cluster.create_user("shop", &[]);
    cluster.cli("acl create shop --allow publish --topic orders").succeeds();
    let key = generate_access_key(&cluster, "shop");
    // An application can keep its existing RocketMQ access key.
    let file = cluster.directory().join("keys");
    std::fs::write(&file, "RocketMQ\n12345678\n").unwrap();
    let path = file.to_str().unwrap();
    cluster.cli("user key create shop --from-file").arg(path).succeeds();
    cluster
        .cli("user key create root --from-file")
        .arg(path)
        .fails_with(1, "has this access key already");
    let listed = cluster.cli("user key ls shop").succeeds();
    assert!(listed.contains(&key.0) && listed.contains("RocketMQ"), "{listed}");
    assert!(!listed.contains(&key.1) && !listed.contains("12345678"), "{listed}");
    // Other changes of the user leave its keys as they are.
    cluster.cli("acl create shop --allow subscribe --group own").succeeds();

    let gateway = secured_gateway(&cluster, &[]);
    let mut namesrv = connect_via_namesrv(&cluster);
    let route = call_signed(&mut namesrv, &key, ROUTE, &[("topic", "orders")], b"");
    assert_eq!(route.code, OK, "{route:?}");
    let mut broker = connect_by_route(&route);
    let imported = ("RocketMQ".to_owned(), "12345678".to_owned());
    for key in [&key, &imported] {
        let sent = send_signed(&mut broker, key, "orders");
        assert_eq!(sent.code, OK, "{sent:?}");
        let rejected = send_signed(&mut broker, key, "secrets");
        assert_eq!(rejected.code, NO_PERMISSION, "{rejected:?}");
        assert!(rejected.remark.contains("ringmq acl create shop --allow publish"), "{rejected:?}");
    }
    for (name, secret) in [(&*key.0, "wrong secret"), ("nobody", &*key.1)] {
        let rejected = send_signed(&mut broker, &(name.to_owned(), secret.to_owned()), "orders");
        assert_eq!(rejected.code, NO_PERMISSION, "{rejected:?}");
    }
    // Unauthenticated clients cannot tell which topics exist.
    let [known, unknown] =
        ["orders", "none"].map(|topic| broker.call(ROUTE, &[("topic", topic)], b"").json());
    assert_eq!(known, unknown);
    // Only a user who may consume for a group can join it.
    for (group, code) in [("own", OK), ("others", NO_PERMISSION)] {
        let heartbeat =
            format!(r#"{{"clientID":"c","consumerDataSet":[{{"groupName":"{group}"}}]}}"#);
        assert_eq!(
            call_signed(&mut broker, &key, HEART_BEAT, &[], heartbeat.as_bytes()).code,
            code
        );
    }
    // A deleted key stops working, and so do the keys of a deleted user.
    cluster.cli("user key rm shop --yes").arg(&key.0).succeeds();
    eventually("the key is refused", || {
        send_signed(&mut broker, &key, "orders").code == NO_PERMISSION
    });
    assert_eq!(send_signed(&mut broker, &imported, "orders").code, OK);
    cluster.cli("user rm shop --yes").succeeds();
    assert_eq!(send_signed(&mut broker, &imported, "orders").code, NO_PERMISSION);
    gateway.stop();
}

#[test]
fn clients_without_an_access_key_act_as_the_anonymous_user() {
    let cluster = secured_cluster(&["a"]);
    cluster.cli("topic create open").eventually_succeeds();
    cluster.create_user("guest", &[]);
    let gateway = secured_gateway(&cluster, &["--anonymous-user=guest"]);
    let mut client = RemotingTestClient::connect(gateway.address());
    let mut broker = client.connect_to_broker("open");
    let stats = [("topic", "open")];
    assert_eq!(broker.call(202, &stats, b"").code, NO_PERMISSION);
    cluster.cli("acl create guest --allow get --topic open").succeeds();
    eventually("the rule counts", || broker.call(202, &stats, b"").code == OK);
    gateway.stop();
}

/// Creates a user that may publish to a topic and for a producer group of its own name.
fn create_team(cluster: &Cluster, name: &str) -> AccessKeyPair {
    cluster.cli(&format!("topic create {name} --type unspecified")).eventually_succeeds();
    cluster.create_user(name, &[]);
    cluster.cli(&format!("acl create {name} --allow publish --topic {name}")).succeeds();
    cluster.cli(&format!("acl create {name} --allow publish --group {name}")).succeeds();
    generate_access_key(cluster, name)
}

#[test]
fn a_check_back_goes_only_to_a_user_that_may_publish_the_transaction() {
    const CHECK: i64 = 39;
    let builder = Cluster::builder().broker("a").administrator().localhost();
    let cluster = builder.broker_flags(&["--transaction-check-interval=1s"]).start();
    let owner_key = create_team(&cluster, "owner");
    let other_key = create_team(&cluster, "other");
    // The user `other` may publish for the producer group, but not to this topic.
    cluster.cli("acl create other --allow publish --group owner").succeeds();
    let _gateway = secured_gateway(&cluster, &[]);
    let mut namesrv = connect_via_namesrv(&cluster);
    let route = call_signed(&mut namesrv, &owner_key, ROUTE, &[("topic", "owner")], b"");
    let [mut owner, mut other] = [(); 2].map(|()| connect_by_route(&route));
    let heartbeat = br#"{"clientID":"host@1","producerDataSet":[{"groupName":"owner"}]}"#;
    assert_eq!(call_signed(&mut other, &other_key, HEART_BEAT, &[], heartbeat).code, OK);
    assert_eq!(call_signed(&mut owner, &owner_key, HEART_BEAT, &[], heartbeat).code, OK);
    let soon = ("i", "CHECK_IMMUNITY_TIME_IN_SECONDS\u{1}1\u{2}");
    let half =
        [("a", "owner"), ("b", "owner"), ("e", "0"), ("f", "4"), ("g", "0"), ("h", "0"), soon];
    assert_eq!(call_signed(&mut owner, &owner_key, SEND, &half, b"secret").code, OK);
    for _ in 0..2 {
        assert_eq!(decode_messages(&owner.serve_request(CHECK, b"").body)[0].body, b"secret");
    }
    // A request about a consumer is not forwarded to a client outside that group either.
    cluster.cli("acl create other --allow subscribe --group other").succeeds();
    let about = [("consumerGroup", "other"), ("clientId", "host@2"), ("msgId", "a")];
    assert_eq!(
        call_signed(&mut owner, &owner_key, HEART_BEAT, &[], br#"{"clientID":"host@2"}"#).code,
        OK
    );
    eventually("the consumer is not online", || {
        let code = call_signed(&mut other, &other_key, CONSUME_DIRECTLY, &about, b"").code;
        assert!([NO_PERMISSION, NOT_ONLINE].contains(&code), "{code}");
        code == NOT_ONLINE
    });
    assert_eq!(call_signed(&mut other, &other_key, RUNNING_INFO, &about, b"").code, NOT_ONLINE);
    other.shutdown_write();
    assert_eq!(other.read(), None);
}

#[test]
fn an_administrator_manages_users_and_acls_with_the_requests_of_mqadmin() {
    let cluster = secured_cluster(&["a", "b"]);
    let other = create_team(&cluster, "orders");
    let root = generate_access_key(&cluster, "root");
    let gateway = secured_gateway(&cluster, &[]);
    let mut tool = RemotingTestClient::connect(gateway.address());
    let mut call = |key: &AccessKeyPair, code, fields: &[(&str, &str)], body: &Value| {
        call_signed(&mut tool, key, code, fields, body.to_string().as_bytes())
    };
    let name = [("username", "shop")];
    let subject = [("subject", "User:shop")];
    let user = |password: &str| json!({ "password": password });
    let acl = |action: &str| {
        let entry = json!({ "resource": "Topic:ord*", "actions": [action], "sourceIps": ["127.0.0.0/8"], "decision": "Allow" });
        json!({ "subject": "User:shop", "policies": [{ "policyType": "Custom", "entries": [entry] }] })
    };
    assert_eq!(call(&other, 3001, &name, &user("first secret")).code, NO_PERMISSION);
    // `mqadmin` sends each request once per broker.
    for _ in 0..2 {
        let created = call(&root, 3001, &name, &user("first secret"));
        assert_eq!(created.code, OK, "{created:?}");
        assert_eq!(call(&root, 3006, &subject, &acl("Pub")).code, OK);
    }
    assert!(call(&root, 3001, &name, &user("another secret")).remark.contains("exists"));
    assert!(call(&root, 3006, &subject, &acl("Fly")).remark.contains("no action"));
    assert!(
        call(&root, 3002, &name, &json!({ "userStatus": "disable" })).remark.contains("disabled")
    );
    assert_eq!(call(&root, 3009, &subject, &Value::Null).json(), acl("Pub"));
    assert_eq!(call(&root, 3005, &[("filter", "ho")], &Value::Null).json()[0]["username"], "shop");

    let route = call(&root, ROUTE, &[("topic", "orders")], &Value::Null);
    let mut broker = connect_by_route(&route);
    let mut expect_send_code = |secret: &str, code| {
        eventually(secret, || {
            send_signed(&mut broker, &("shop".to_owned(), secret.to_owned()), "orders").code == code
        });
    };
    expect_send_code("first secret", OK);
    assert_eq!(call(&root, 3002, &name, &user("second secret")).code, OK);
    expect_send_code("first secret", NO_PERMISSION);
    expect_send_code("second secret", OK);
    assert_eq!(call(&root, 3008, &[subject[0], ("resource", "Topic:ord*")], &Value::Null).code, OK);
    expect_send_code("second secret", NO_PERMISSION);
    assert_eq!(call(&root, 3003, &name, &Value::Null).code, OK);
    assert!(!cluster.cli("user ls").succeeds().contains("shop"));

    // A gateway that has only the cluster key must not act for a stranger with a server's rights.
    let open = new_gateway(&cluster, &[&cluster_key_flag(&cluster)]);
    let mut tool = RemotingTestClient::connect(open.address());
    let rejected = tool.call(3001, &name, br#"{"password":"first secret"}"#);
    assert_eq!(rejected.code, NO_PERMISSION, "{rejected:?}");
    assert!(!cluster.cli("user ls").succeeds().contains("shop"));
    assert_eq!([gateway.terminate(), open.terminate()], [Some(0); 2]);
}
