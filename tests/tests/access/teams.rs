//! Two teams on one cluster: each sees its own resources, and learns no name of the other.

use super::secured_cluster;
use super::users::{accepts_login, log_in_when_ready};
use crate::operate::dashboard_access as dashboard;
use ringmq::access::{Action, Rule, UserSpec};
use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, Message, MessageType, Resolution, TopicSpec};
use ringmq_schema::error::Status;
use ringmq_schema::names::TRACE_TOPIC;
use ringmq_test_kit::dashboard::start_dashboard;
use ringmq_test_kit::messages::wait_for_topic;
use ringmq_test_kit::users::password;
use ringmq_test_kit::{CliCommand, Cluster, WAIT_TIMEOUT, eventually, until, until_ok};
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
pub(crate) fn start_team_cluster(brokers: &[&str]) -> Cluster {
    let cluster = secured_cluster(brokers);
    eventually("all brokers know the first user", || {
        cluster.brokers().all(|broker| accepts_login(broker, "root", &password("root")))
    });
    cluster.block_on(async {
        let root = log_in(&cluster, "root").await;
        for name in TEAMS {
            root.admin().create_user(team_user(name)).await.unwrap();
            let topic = format!("{name}-orders");
            let spec = TopicSpec::new(&*topic).queues(2).message_type(MessageType::Unspecified);
            root.admin().create_topic(spec).await.unwrap();
            wait_for_topic(&root, &topic).await;
        }
    });
    cluster
}

/// Connects as a user, as soon as the servers serve its requests.
pub(crate) async fn log_in(cluster: &Cluster, user: &str) -> Client {
    until_ok("the servers know the user", async || {
        let client = cluster.connect_as(user).await?;
        client.admin().topics("").await.map(|_| client)
    })
    .await
}

/// promise: teams
#[test]
fn a_team_sees_its_own_messages_timers_transactions_clients_and_traces() {
    let cluster = start_team_cluster(&["a", "b"]);
    let web = start_dashboard(&cluster, &[]);
    let teams = cluster.block_on(async {
        let mut teams = Vec::new();
        for name in TEAMS {
            drop(log_in(&cluster, name).await);
            let client = cluster.client_builder_as(name).name(format!("{name}-app")).trace(1.0);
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
        let root = log_in(&cluster, "root").await.admin();
        for (_, _, id, _) in &teams {
            let is_complete =
                async || root.message_trace(*id).await.is_ok_and(|it| it.reports.len() == 2);
            until("a client with only `publish` has stored its reports", is_complete).await;
        }
        let open = root.open_transactions(10).await.unwrap();
        for [(name, client, own, _), (other, _, foreign, _)] in
            [[0, 1], [1, 0]].map(|at| at.map(|at| &teams[at]))
        {
            let admin = log_in(&cluster, name).await.admin();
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
        dashboard::wait_for_text_as(&web, path, &cookie, own);
        assert!(!dashboard::get_with_cookie(&web, path, &cookie).2.contains("omega"), "{path}");
    }
    cluster.block_on(async { drop(teams) });
}

/// Ids are consecutive, so a client could try them all.
#[test]
fn a_denied_request_by_id_does_not_name_the_topic() {
    let cluster = start_team_cluster(&["a"]);
    let route = cluster.block_on(async {
        log_in(&cluster, "root").await.admin().route("omega-orders").await.unwrap()
    });
    let (mut connection, _) =
        log_in_when_ready(cluster.broker("a").address(), "alpha", &password("alpha"));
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

/// The command with which a user changes its password to that of the name `new`.
fn change_own_password(cluster: &Cluster, user: &str) -> CliCommand {
    cluster.cli_as(user, "user password --new-password-file").arg(cluster.password_file("new"))
}

#[test]
fn a_user_reads_its_own_acl_rules_and_changes_its_own_password() {
    let cluster = start_team_cluster(&["a", "b"]);
    for line in ["acl ls", "acl ls alpha", "user describe", "user describe alpha"] {
        assert!(!cluster.cli_as("alpha", line).eventually_prints("alpha-*").contains("omega"));
    }
    for line in ["user ls", "user describe omega", "acl ls nobody"] {
        cluster.cli_as("alpha", line).exits_with(4);
    }
    change_own_password(&cluster, "alpha").succeeds();
    for broker in cluster.brokers() {
        assert_eq!(log_in_when_ready(broker.address(), "alpha", &password("new")).1, Status::Ok);
        assert_eq!(
            log_in_when_ready(broker.address(), "alpha", &password("alpha")).1,
            Status::Unauthenticated
        );
    }
    assert!(cluster.cli("acl ls alpha").succeeds().contains("alpha-*"), "its rules stay");
    cluster.cli("acl create omega --deny alter --cluster").succeeds();
    change_own_password(&cluster, "omega").fails_with(4, "may not alter its password");
}

#[test]
fn a_new_password_on_a_broker_that_missed_a_deletion_does_not_bring_the_user_back() {
    let cluster = start_team_cluster(&["a", "b"]);
    let [a, b] = ["a", "b"].map(|name| cluster.broker(name));
    b.kill();
    eventually("the user is deleted on one broker", || {
        cluster.cli("user rm alpha --yes").output();
        cluster.cli("user describe alpha").output().code == Some(3)
    });
    a.kill();
    // With name servers of its own, the broker does not learn of the deletion.
    let isolated = Cluster::builder().cluster_key(cluster.cluster_key()).start();
    b.set_flag("--namesrv", isolated.namesrv());
    b.start();
    change_own_password(&isolated, "alpha").eventually_succeeds();
    b.stop();

    b.set_flag("--namesrv", cluster.namesrv());
    a.start();
    b.start();
    eventually("the deletion counts", || !accepts_login(b, "alpha", &password("new")));
    assert!(!accepts_login(a, "alpha", &password("new")));
}

/// promise: teams
#[test]
fn a_broker_that_returns_alone_gets_the_changes_of_its_users_from_a_name_server() {
    let cluster = start_team_cluster(&["a", "b"]);
    let [a, b] = ["a", "b"].map(|name| cluster.broker(name));
    b.kill();
    let new = cluster.password_file("new");
    let logs_in = |at, user: &str, secret: &str| accepts_login(at, user, &password(secret));
    let names = &cluster.name_servers()[0];
    eventually("the name server has both changes", || {
        cluster.cli("user rm alpha --yes").output();
        cluster.cli("user alter omega --new-password-file").arg(&new).output();
        logs_in(names, "omega", "new") && !logs_in(names, "alpha", "alpha")
    });
    a.kill();
    b.start();
    let tried = [("omega", "new"), ("alpha", "alpha"), ("omega", "omega")];
    assert_eq!(tried.map(|(user, secret)| logs_in(b, user, secret)), [true, false, false]);
}
