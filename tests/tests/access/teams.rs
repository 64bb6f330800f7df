//! Two teams on one cluster: each sees its own resources, and learns no name of the other.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use super::users::{SecuredCluster, log_in_when_ready, password};
use crate::operate::dashboard_access as dashboard;
use ringmq::access::{Action, Rule, UserSpec};
use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, Message, MessageType, Resolution, TopicSpec};
use ringmq_schema::error::Status;
use ringmq_schema::names::TRACE_TOPIC;
use ringmq_tests::server::{ServerProcess, WAIT_TIMEOUT};
use ringmq_tests::test_cluster::{wait_for_brokers, wait_for_topic};
use ringmq_tests::wait::{eventually, until, until_ok};
use ringmq_tests::wire::QueueTarget;
use std::time::Duration;

pub(crate) const TEAMS: [&str; 2] = ["alpha", "omega"];

/// A user who may do everything within the prefix of its name.
pub(crate) fn team_user(name: &str) -> UserSpec {
    let all = Rule::allow(Action::ALL);
    let prefix = format!("{name}-*");
    UserSpec::new(name)
        .password(password(name))
        .rule(all.clone().topics(&prefix))
        .rule(all.groups(&prefix))
        .rule(Rule::allow([Action::Publish]).topics(TRACE_TOPIC))
}

/// Starts brokers with these names, and creates each team's user and its topic `TEAM-orders`.
pub(crate) fn start_team_cluster(brokers: &[&str]) -> (Vec<ServerProcess>, SecuredCluster) {
    let cluster = SecuredCluster::start();
    let brokers: Vec<_> = brokers.iter().map(|name| cluster.broker_options(name).start()).collect();
    cluster.create_first_user();
    let knows = |broker: &ServerProcess| {
        log_in_when_ready(broker.address(), "root", &password("root")).1 == Status::Ok
    };
    eventually("all brokers know the first user", || brokers.iter().all(knows));
    cluster.servers.runtime().block_on(async {
        let root = connect_as(&cluster, "root").await;
        wait_for_brokers(&root, brokers.len()).await;
        for name in TEAMS {
            root.admin().create_user(team_user(name)).await.unwrap();
            let topic = format!("{name}-orders");
            let spec = TopicSpec::new(&*topic).queues(2).message_type(MessageType::Unspecified);
            root.admin().create_topic(spec).await.unwrap();
            wait_for_topic(&root, &topic).await;
        }
    });
    (brokers, cluster)
}

pub(crate) async fn connect_as(cluster: &SecuredCluster, user: &str) -> Client {
    until_ok("the servers know the user", async || {
        let client = cluster.client(user).await?;
        client.admin().topics("").await.map(|_| client)
    })
    .await
}

/// promise: teams
#[test]
fn a_team_sees_its_own_messages_timers_transactions_clients_and_traces() {
    let (_brokers, cluster) = start_team_cluster(&["a", "b"]);
    let web = dashboard::start_secured_dashboard(&cluster, &[]);
    let teams = cluster.servers.runtime().block_on(async {
        let mut teams = Vec::new();
        for name in TEAMS {
            drop(connect_as(&cluster, name).await);
            let client = cluster.client_builder(name).name(format!("{name}-app")).trace(1.0);
            let client = client.connect().await.unwrap();
            let topic = format!("{name}-orders");
            let message = || Message::new(&*topic, name);
            let producer = client.producer(format!("{name}-shop"));
            let producer = producer.transactional(|_| async { Resolution::Unknown });
            let producer = producer.build().await.unwrap();
            let receipt = producer.send(message()).await.unwrap();
            let _ =
                producer.send(message().deliver_after(Duration::from_secs(3600))).await.unwrap();
            let half = producer.begin(message()).await.unwrap();
            let consumer = client.simple_consumer(format!("{name}-billing"));
            let consumer = consumer.subscribe(&*topic, Filter::all()).from(ConsumeFrom::First);
            let consumer = consumer.build().await.unwrap();
            consumer.receive(1, WAIT_TIMEOUT).await.unwrap().remove(0).ack().await.unwrap();
            teams.push((name, client, receipt.message_id, (producer, half, consumer)));
        }
        let root = connect_as(&cluster, "root").await.admin();
        for (_, _, id, _) in &teams {
            let is_complete =
                async || root.message_trace(*id).await.is_ok_and(|it| it.reports.len() == 2);
            until("a client with only `publish` has stored its reports", is_complete).await;
        }
        let open = root.open_transactions(10).await.unwrap();
        for [(name, client, own, _), (other, _, foreign, _)] in
            [[0, 1], [1, 0]].map(|at| at.map(|at| &teams[at]))
        {
            let admin = connect_as(&cluster, name).await.admin();
            let record = admin.message(None, *own).await.unwrap();
            assert_eq!(
                admin.message(None, record.stored_id()).await.unwrap().body(),
                name.as_bytes()
            );
            let stored = root.message(None, *foreign).await.unwrap().stored_id();
            let errors = [
                admin.message(None, *foreign).await.unwrap_err(),
                admin.message(None, stored).await.unwrap_err(),
                admin.message_trace(*foreign).await.unwrap_err(),
            ];
            assert!(errors.iter().all(|error| error.kind() == ErrorKind::NotFound), "{errors:?}");
            let trace = admin.message_trace(*own).await.unwrap();
            assert!(trace.reports.len() == 2 && trace.message.is_some(), "{trace:?}");
            let timers = admin.pending_messages(None, 10).await.unwrap();
            assert_eq!((timers.total, timers.messages.len()), (1, 1));
            let transactions = admin.open_transactions(10).await.unwrap();
            assert_eq!(transactions.len(), 1);
            assert!(admin.open_transaction(&transactions[0].id).await.is_ok());
            let theirs = open.iter().find(|it| it.queue.topic.starts_with(other)).unwrap();
            let denied = [
                admin.open_transaction(&theirs.id).await.map(drop).unwrap_err(),
                admin.commit_transaction(&theirs.id).await.map(drop).unwrap_err(),
            ];
            assert!(denied.iter().all(|error| error.kind() == ErrorKind::Denied), "{denied:?}");
            let clients = until_ok("its consumer is listed", async || {
                let clients = admin.clients().await.unwrap();
                let is_there = clients.iter().any(|it| it.belongs_to(&format!("{name}-billing")));
                if is_there { Ok(clients) } else { Err(format!("{clients:?}")) }
            });
            let clients = clients.await;
            assert_eq!(client.dropped_trace_reports(), 0);
            let seen = format!("{errors:?} {timers:?} {transactions:?} {denied:?} {clients:?}");
            assert!(!seen.contains(other) && !seen.contains("root"), "{seen}");
        }
        teams
    });
    let cookie = dashboard::sign_in(&web, "alpha");
    for (path, own) in
        [("/delayed", "alpha-orders"), ("/transactions", "alpha-shop"), ("/clients", "alpha-app")]
    {
        eventually(path, || dashboard::get_with_cookie(&web, path, &cookie).2.contains(own));
        assert!(!dashboard::get_with_cookie(&web, path, &cookie).2.contains("omega"), "{path}");
    }
    cluster.servers.runtime().block_on(async { drop(teams) });
}

/// Ids are consecutive, so a client could try them all.
#[test]
fn a_denied_request_by_id_does_not_name_the_topic() {
    let (brokers, cluster) = start_team_cluster(&["a"]);
    let route = cluster.servers.runtime().block_on(async {
        connect_as(&cluster, "root").await.admin().route("omega-orders").await.unwrap()
    });
    let (mut connection, _) = log_in_when_ready(brokers[0].address(), "alpha", &password("alpha"));
    let id = route.brokers[0].topic_id;
    let records = ringmq_tests::wire::encode_records(id, 0, &[b"x".to_vec()]);
    connection
        .produce(
            QueueTarget { topic: id, queue: 0, shard: 0 },
            &records,
            1,
            ringmq_schema::produce::Flush::Sync,
        )
        .unwrap();
    let response = connection.receive().unwrap();
    assert_eq!(response.status, Status::Denied);
    let text = response.error_message();
    assert!(text.contains(&format!("topic with id {id}")) && !text.contains("omega"), "{text}");
}

#[test]
fn a_user_reads_its_own_acl_rules_and_changes_its_own_password() {
    let (brokers, cluster) = start_team_cluster(&["a", "b"]);
    let lists = [
        &["acl", "ls"][..],
        &["acl", "ls", "alpha"],
        &["user", "describe"],
        &["user", "describe", "alpha"],
    ];
    for command in lists {
        eventually("it sees its rules", || cluster.run_as("alpha", command).1.contains("alpha-*"));
        assert!(!cluster.run_as("alpha", command).1.contains("omega"));
    }
    for command in [&["user", "ls"][..], &["user", "describe", "omega"], &["acl", "ls", "nobody"]] {
        assert_eq!(cluster.run_as("alpha", command).0, Some(4), "{command:?}");
    }
    let new = cluster.password_file("new");
    let change = ["user", "password", "--new-password-file", new.to_str().unwrap()];
    let (code, _, error) = cluster.run_as("alpha", &change);
    assert_eq!(code, Some(0), "{error}");
    for broker in &brokers {
        assert_eq!(log_in_when_ready(broker.address(), "alpha", &password("new")).1, Status::Ok);
        assert_eq!(
            log_in_when_ready(broker.address(), "alpha", &password("alpha")).1,
            Status::Unauthenticated
        );
    }
    assert!(cluster.run_ok(&["acl", "ls", "alpha"]).contains("alpha-*"), "its rules stay");
    cluster.run_ok(&["acl", "create", "omega", "--deny", "alter", "--cluster"]);
    let (code, _, error) = cluster.run_as("omega", &change);
    assert!(code == Some(4) && error.contains("may not alter its password"), "{error}");
}

#[test]
fn a_new_password_on_a_broker_that_missed_a_deletion_does_not_bring_the_user_back() {
    let (mut brokers, cluster) = start_team_cluster(&["a", "b"]);
    brokers.pop().unwrap().kill();
    eventually("the user is deleted on one broker", || {
        cluster.run_as("root", &["user", "rm", "alpha"]);
        cluster.run_as("root", &["user", "describe", "alpha"]).0 == Some(3)
    });
    brokers.pop().unwrap().kill();
    // With name servers of its own, the broker does not learn of the deletion.
    let isolated = SecuredCluster::with_key_of(&cluster);
    let mut options = cluster.broker_options("b");
    options.namesrv.clone_from(&isolated.servers.namesrv_addresses);
    let stale = options.start();
    let new = isolated.password_file("new");
    let change = ["user", "password", "--new-password-file", new.to_str().unwrap()];
    eventually("it takes the password", || isolated.run_as("alpha", &change).0 == Some(0));
    assert_eq!(stale.terminate(), Some(0));
    let a = cluster.broker_options("a").start();
    let b = cluster.broker_options("b").start();
    let logs_in = |at: &ServerProcess| {
        log_in_when_ready(at.address(), "alpha", &password("new")).1 == Status::Ok
    };
    eventually("the deletion counts", || !logs_in(&b));
    assert!(!logs_in(&a));
}

/// promise: teams
#[test]
fn a_broker_that_returns_alone_gets_the_changes_of_its_users_from_a_name_server() {
    let (mut brokers, cluster) = start_team_cluster(&["a", "b"]);
    brokers.pop().unwrap().kill();
    let new = cluster.password_file("new");
    let logs_in = |at, user: &str, secret: &str| {
        log_in_when_ready(at, user, &password(secret)).1 == Status::Ok
    };
    let names = cluster.servers.namesrv().parse().unwrap();
    eventually("the name server has both changes", || {
        cluster.run_as("root", &["user", "rm", "alpha"]);
        cluster.run_as(
            "root",
            &["user", "alter", "omega", "--new-password-file", new.to_str().unwrap()],
        );
        logs_in(names, "omega", "new") && !logs_in(names, "alpha", "alpha")
    });
    brokers.pop().unwrap().kill();
    let alone = cluster.broker_options("b").start();
    let tried = [("omega", "new"), ("alpha", "alpha"), ("omega", "omega")];
    assert_eq!(
        tried.map(|(user, secret)| logs_in(alone.address(), user, secret)),
        [true, false, false]
    );
}
