//! Names: invalid names are rejected before they reach the disk.

use crate::consume::support::accept_all;
use ringmq::{ErrorKind, Filter, Message, TopicSpec};
use ringmq_schema::admin::{CreateGroup, CreateGroupArgs};
use ringmq_schema::consume::{GroupHeartbeat, GroupHeartbeatArgs, MemberId};
use ringmq_schema::error::Status;
use ringmq_schema::frame::ANY_SHARD;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_group;
use ringmq_test_kit::messages::pull_from_first;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_contains, files_below};
use ringmq_tests::wire::{WireClient, WireResponse};
use std::path::Path;

/// A substring of every invalid name in these tests, and of no valid one.
const INVALID_MARKER: &str = "unfit";

/// Invalid names, each with text that its error must contain.
fn invalid_names() -> Vec<(String, &'static str)> {
    let with = |text: &str| format!("{INVALID_MARKER}{text}");
    vec![
        (with(" "), "' '"),
        (with("/../x"), "'/'"),
        (with("."), "'.'"),
        (with("ä"), "'ä'"),
        (with("\0"), "'\\0'"),
        (with("\n"), "'\\n'"),
    ]
}

fn create_group(wire: &mut WireClient, name: &str) -> WireResponse {
    let response = wire.call(Opcode::CreateGroup, ANY_SHARD, &[], |fbb| {
        let name = Some(fbb.create_string(name));
        CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None, declares: false })
    });
    response.unwrap()
}

/// Sends a heartbeat, which creates the group on first use.
fn join_group(wire: &mut WireClient, name: &str) -> WireResponse {
    let shard = shard_of_group(name, wire.shards);
    let response = wire.call(Opcode::GroupHeartbeat, shard, &[], |fbb| {
        let group = Some(fbb.create_string(name));
        let member = MemberId::new(1, 2);
        let args =
            GroupHeartbeatArgs { group, member: Some(&member), ..GroupHeartbeatArgs::default() };
        GroupHeartbeat::create(fbb, &args)
    });
    response.unwrap()
}

/// Whether any file under a directory contains these bytes.
fn any_file_contains(dir: &Path, needle: &[u8]) -> bool {
    let mut contents = files_below(dir).into_iter().map(|path| std::fs::read(path).unwrap());
    contents.any(|bytes| bytes.windows(needle.len()).any(|it| it == needle))
}

#[test]
fn invalid_names_are_rejected_by_client_and_broker_before_they_reach_disk() {
    let cluster = Cluster::single().start();
    let mut wire = WireClient::connect(cluster.first_broker().address(), ANY_SHARD).unwrap();
    let mut names = invalid_names();
    let name_of_length =
        |length: usize| format!("{INVALID_MARKER}{}", "x".repeat(length - INVALID_MARKER.len()));
    names.push((name_of_length(128), "127"));
    for (name, error_text) in &names {
        assert_contains(wire.create_topic(name, 1).unwrap_err(), &["BadName", error_text]);
    }
    names.last_mut().unwrap().0 = name_of_length(121);
    names.last_mut().unwrap().1 = "120";
    for (name, error_text) in &names {
        for response in [create_group(&mut wire, name), join_group(&mut wire, name)] {
            let text = response.error_message();
            assert!(response.status == Status::BadName && text.contains(error_text), "{text}");
        }
    }
    cluster.run(async |client| {
        let producer = client.producer("namer").build().await.unwrap();
        for (name, error_text) in &names {
            let assert_invalid = |error: ringmq::Error| {
                let has_reason =
                    error.to_string().contains(error_text) || error_text.parse::<u32>().is_ok();
                assert!(error.kind() == ErrorKind::Invalid && has_reason, "{error}");
            };
            let group = name;
            assert_invalid(client.admin().create_group(group).await.unwrap_err());
            let push = client.push_consumer(group).subscribe("orders", Filter::all());
            assert_invalid(push.listen(accept_all).await.err().unwrap());
            let pull = client.pull_consumer(group).subscribe("orders", Filter::all());
            assert_invalid(pull.build().await.err().unwrap());
            let topic = if *error_text == "120" { name_of_length(128) } else { name.clone() };
            assert_invalid(client.admin().create_topic(TopicSpec::new(&topic)).await.unwrap_err());
            assert_invalid(producer.send(Message::new(topic, "x")).await.unwrap_err());
        }
        assert!(client.admin().topics("").await.unwrap().is_empty());
        assert!(client.admin().groups("").await.unwrap().is_empty());
    });
    let data = cluster.first_broker().directory();
    cluster.first_broker().stop();
    assert!(!any_file_contains(&data, INVALID_MARKER.as_bytes()));
}

#[test]
fn reserved_names_are_rejected() {
    let cluster = Cluster::single().start();
    let mut wire = WireClient::connect(cluster.first_broker().address(), ANY_SHARD).unwrap();
    for name in ["%RETRY%unfit", "%DLQ%unfit", "RMQ_SYS_unfit"] {
        let error = wire.create_topic(name, 1).unwrap_err().to_string();
        assert!(error.contains("BadName") && error.contains("reserved"), "{error}");
        for response in [create_group(&mut wire, name), join_group(&mut wire, name)] {
            let text = response.error_message();
            assert!(response.status == Status::BadName && text.contains("reserved"), "{text}");
        }
        cluster.run(async |client| {
            let push = client.push_consumer(name).subscribe("orders", Filter::all());
            for error in [
                client.admin().create_topic(TopicSpec::new(name)).await.unwrap_err(),
                client.admin().create_group(name).await.unwrap_err(),
                push.listen(accept_all).await.err().unwrap(),
            ] {
                assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
            }
        });
    }
    let data = cluster.first_broker().directory();
    cluster.first_broker().stop();
    assert!(!any_file_contains(&data, INVALID_MARKER.as_bytes()));
}

#[test]
fn the_longest_names_with_every_allowed_character_work() {
    let cluster = Cluster::single().start();
    let name_of_length =
        |length: usize| -> String { "%aZ9_-|".chars().cycle().take(length).collect() };
    let topic = name_of_length(127);
    let group = name_of_length(120);
    cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new(&topic).queues(1)).await.unwrap();
        client.admin().create_group(&group).await.unwrap();
        let producer = client.producer("namer").build().await.unwrap();
        let receipt = producer.send(Message::new(topic.as_str(), "x")).await.unwrap();
        assert_eq!((&*receipt.queue.topic, receipt.offset), (topic.as_str(), 0));
    });
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| {
        assert_eq!(client.admin().topics("").await.unwrap(), [topic.as_str()]);
        assert_eq!(client.admin().groups("").await.unwrap(), [group.as_str()]);
        let mut pull = pull_from_first(&client, &group, &topic).build().await.unwrap();
        let records = pull.poll(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(records.iter().map(ringmq::Record::topic).collect::<Vec<_>>(), [&topic]);
        pull.close(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.shut_down();
}
