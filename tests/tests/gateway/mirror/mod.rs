//! `ringmq mirror` and its check, with a mock of RocketMQ or a gateway as the source. `tests/interop` has
//! real sources.

mod source;

use ringmq::{GroupSpec, Message, Queue, TopicSpec};
use ringmq_test_kit::messages::{body_text, read_topic};
use ringmq_test_kit::{Cluster, CommandOutput};
use ringmq_tests::mirror::{MirrorCheckReport, encode_batch};
use serde_json::json;
use source::{MockRocketMqSource, MockSourceState, future_store_timestamp_ms};
use std::net::SocketAddr;

const SCHEDULE_TOPIC: &str = "SCHEDULE_TOPIC_XXXX";
const HALF_TOPIC: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
const REAL_TOPIC_T: &str = "REAL_TOPIC=t REAL_QID=0";

/// The target cluster of a mirror, and the address of its source.
struct MirrorFixture {
    target_cluster: Cluster,
    source_address: SocketAddr,
}

fn start_target() -> Cluster {
    Cluster::single().broker_flags(&["--shards=1"]).start()
}

impl MirrorFixture {
    /// Fills a mock source, and mirrors it once.
    fn from_mock(fill: impl FnOnce(&mut MockSourceState)) -> (MirrorFixture, MockRocketMqSource) {
        let site = start_target();
        let source = MockRocketMqSource::start(site.runtime());
        fill(&mut source.state());
        let migration = MirrorFixture { target_cluster: site, source_address: source.address };
        migration.run_mirror("");
        (migration, source)
    }

    fn run_mirror(&self, flags: &str) -> CommandOutput {
        let line = format!("mirror {} --until-end {flags}", self.source_address);
        self.target_cluster.cli(&line).exits_with(0)
    }

    /// Runs `ringmq mirror check`, and expects exactly these findings to block.
    #[track_caller]
    fn check_expecting_blockers(&self, flags: &str, blocking: &[(&str, u64)]) -> MirrorCheckReport {
        let line = format!("{} --wait 0s {flags}", self.source_address);
        let report = MirrorCheckReport::run(self.target_cluster.namesrv(), &line);
        assert_eq!(Vec::from_iter(report.blocking_counts()), blocking, "{}", report.0);
        assert_eq!(report.is_safe(), blocking.is_empty());
        report
    }

    /// Expects every category in the report's `places` to be copied or empty. Uses `--before
    /// consumers`, which needs no quiet period.
    #[track_caller]
    fn expect_complete(&self) -> MirrorCheckReport {
        let report = self.check_expecting_blockers("--before consumers", &[]);
        assert_eq!(
            report.places_with_verdict("left_behind") + &report.places_with_verdict("cannot_tell"),
            "",
            "{}",
            report.0
        );
        report
    }

    /// Runs the command that a report advises.
    #[track_caller]
    fn run_advised_command(&self, report: &MirrorCheckReport) {
        let findings = report.0["findings"].to_string();
        let command = findings.split('`').find_map(|part| part.strip_prefix("ringmq ")).unwrap();
        self.target_cluster.cli(&format!("{command} --yes")).json();
    }

    /// The bodies in a topic with one queue that the group `g` is still to consume.
    fn unconsumed_bodies(&self, topic: &str) -> Vec<String> {
        self.target_cluster.run(async |client| {
            let queue = Queue::new(topic, "broker-a", 0);
            let offset = client.group_access("g").committed(&queue).await.unwrap().unwrap();
            let records =
                read_topic(&client, topic).await.into_values().flatten().skip(offset as usize);
            records.map(|it| body_text(&it)).collect()
        })
    }
}

#[test]
fn timers_and_pops_that_the_source_does_not_list_block_until_it_has_delivered_them() {
    let (migration, source) = MirrorFixture::from_mock(|source| {
        source.settings = "timerWheelEnable=true".into();
        source.store("rmq_sys_wheel_timer", 0, "1", REAL_TOPIC_T);
        source.response_body(28)["table"] =
            json!({ "timerCongestNum": "26", "timerOffsetBehind": "0" });
        source.response_body(61)["timingCount"] =
            json!({ "t": { "count": 25 }, "rmq_sys_REVIVE_LOG_trade": { "count": 1 } });
    });
    let report = migration.check_expecting_blockers("", &[("popped-messages", 1), ("timers", 25)]);
    assert_eq!(report.places_with_verdict("left_behind"), "timers");
    assert_eq!(report.places_with_verdict("cannot_tell"), "popped-messages");
    // The counts by topic can be too low, or too high.
    source.state().response_body(28)["table"]["timerOffsetBehind"] = "2".into();
    migration.check_expecting_blockers("--accept popped-messages", &[("timers", 27)]);
    source.state().response_body(61)["timingCount"] = json!({ "other": { "count": 100 } });
    migration.check_expecting_blockers("--topic t --accept popped-messages", &[("timers", 28)]);
    source.state().response_body(28)["table"] =
        json!({ "timerCongestNum": "0", "timerOffsetBehind": "0" });
    migration.expect_complete();
}

#[test]
fn delay_levels_that_the_source_does_not_list_block_until_it_has_delivered_them() {
    let (migration, source) = MirrorFixture::from_mock(|source| {
        source.settings = format!("messageDelayLevel={}6h 1d", "1s ".repeat(18));
        source.declare_topic(SCHEDULE_TOPIC, 18);
        [17, 18, 19, 19]
            .into_iter()
            .for_each(|queue| source.store(SCHEDULE_TOPIC, queue, "1", REAL_TOPIC_T));
    });
    assert!(
        migration
            .check_expecting_blockers("", &[("delay-levels", 3)])
            .mentions("--delay-levels \"1s 1s")
    );
    source.state().response_body(45)["offsetTable"] = json!({ "19": 1, "20": 2 });
    assert_eq!(migration.expect_complete().places_with_verdict("copied"), "delay-levels,offsets");
    // RocketMQ up to 4.7.0 does not list the schedule topic's queues.
    source.state().declare_topic(SCHEDULE_TOPIC, 0);
    migration.check_expecting_blockers("", &[("delay-levels", 1)]);
}

#[test]
fn an_idle_producer_is_reported_and_a_source_that_cannot_list_it_is_not_queried() {
    let (migration, source) = MirrorFixture::from_mock(|source| {
        source.store("t", 0, "1", "");
        let producers = json!([{ "remoteIP": "/127.0.0.9:4711" }]);
        source.response_body(328)["data"] =
            json!({ "nightly": producers, "CLIENT_INNER_PRODUCER": producers });
    });
    let report = migration.check_expecting_blockers("", &[("producers", 1)]);
    assert!(report.mentions("group nightly are connected to broker r, from 127.0.0.9:4711"));
    assert_eq!(report.0["topics"][0]["newest_stored_ms"], future_store_timestamp_ms());
    // RocketMQ 4.8.0 never responds to a request that it does not know.
    source.state().version = 373;
    source.state().response_body_by_code.remove(&328);
    source.state().unsupported_codes_received.clear();
    assert_eq!(
        migration
            .check_expecting_blockers("", &[("producers", 1)])
            .places_with_verdict("cannot_tell"),
        "producers"
    );
    assert!(source.state().unsupported_codes_received.is_empty());
}

#[test]
fn stored_batches_arrive_as_their_messages() {
    let store = |source: &mut MockSourceState, bodies: [&str; 3]| {
        source.store_record(("t".into(), 0), 64 | 128, 3, &encode_batch(&bodies), "UNIQ_KEY=batch");
    };
    let (migration, source) = MirrorFixture::from_mock(|source| {
        store(source, ["1", "2", "3"]);
        source.commit("g", "t", 2);
    });
    store(&mut source.state(), ["4", "5", "6"]);
    migration.run_mirror("");
    assert_eq!(migration.unconsumed_bodies("t"), ["3", "4", "5", "6"]);
    assert_eq!(migration.expect_complete().0["findings"], json!([]));
}

#[test]
fn a_backlog_whose_copies_are_gone_blocks_until_it_is_consumed_in_the_source() {
    let (migration, source) = MirrorFixture::from_mock(|source| {
        ["1", "2", "3"].iter().for_each(|body| source.store("t", 0, body, ""));
        source.commit("g", "t", 1);
    });
    migration.target_cluster.cli("topic purge t --yes").succeeds();
    source.state().store("t", 0, "4", "");
    migration.run_mirror("");
    migration.check_expecting_blockers("--before consumers", &[("offsets", 2)]);
    source.state().commit("g", "t", 3);
    migration.run_mirror("");
    migration.expect_complete();
}

#[test]
fn an_offset_in_a_dead_letter_topic_is_reported_before_its_consumers_move() {
    let (migration, source) = MirrorFixture::from_mock(|source| {
        source.declare_topic("%DLQ%g", 1);
        (0..8).for_each(|number| source.store("%DLQ%g", 0, &number.to_string(), "RETRY_TOPIC=t"));
        source.group_config("repair");
        source.commit("repair", "%DLQ%g", 5);
        source.commit("g", "%RETRY%g", 2);
    });
    let report =
        migration.check_expecting_blockers("--before consumers", &[("dead-letter-offsets", 5)]);
    assert_eq!(report.places_with_verdict("copied"), "dead-letters,offsets");
    migration.run_advised_command(&report);
    let dlq = Queue::new("%DLQ%g", "broker-a", 0);
    let committed = migration
        .target_cluster
        .run(async |client| client.group_access("repair").committed(&dlq).await.unwrap());
    assert_eq!(committed, Some(0));
    source.state().commit("repair", "%DLQ%g", 0);
    migration.check_expecting_blockers("--before consumers", &[("dead-letter-offsets", 1)]);
}

#[test]
fn uncopied_data_blocks_until_each_category_is_accepted_by_name() {
    let (migration, source) = MirrorFixture::from_mock(|source| {
        source.settings = "enableLmq=true\nmessageStorePlugIn=Tiered\nmessageDelayLevel=1h".into();
        for topic in [
            "trade",
            "TRANS_CHECK_MAX_TIME_TOPIC",
            "RMQ_SYS_TRACE_TOPIC",
            "rmq_sys_new",
            "%DLQ%gone",
        ] {
            source.declare_topic(topic, 1);
            source.store(topic, 0, "1", "");
        }
        source.commit("g", "trade", 0);
        source.store("t", 0, "1", "INNER_MULTI_DISPATCH=%LMQ%dev1 INNER_MULTI_QUEUE_OFFSET=0");
        source.store("t", 3, "2", "");
        source.response_body(21)["topicQueueMappingDetailMap"]["t"] = json!({});
        source.group_config("everywhere");
        source.declare_topic("%RETRY%everywhere", 1);
        source.declare_topic("%DLQ%g", 1)["perm"] = 2.into();
        source.store("%DLQ%g", 0, "1", "RETRY_TOPIC=t");
        // Two messages of a batch have failed in the same millisecond.
        source.declare_topic(SCHEDULE_TOPIC, 18);
        for body in ["1", "2"] {
            source.store(
                SCHEDULE_TOPIC,
                0,
                body,
                "UNIQ_KEY=batch REAL_TOPIC=%RETRY%g REAL_QID=0 RETRY_TOPIC=t",
            );
        }
    });
    assert_eq!(migration.unconsumed_bodies("trade"), ["1"], "a topic with the cluster's name");
    // These records are flagged as compressed, but are not.
    source.state().store_record(("t".into(), 0), 1, 1, b"3", "");
    source.state().store_record((SCHEDULE_TOPIC.into(), 0), 1, 1, b"4", REAL_TOPIC_T);
    migration.run_mirror("--skip-invalid");
    let blocking = [
        ("broadcast-offsets", 1),
        ("dead-letters", 1),
        ("delay-levels", 1),
        ("discarded-transactions", 1),
        ("hidden-queues", 1),
        ("light-queues", 2),
        ("messages", 1),
        ("retries", 1),
        ("skipped-groups", 1),
        ("static-topics", 1),
        ("store-plugins", 1),
        ("system-topics", 1),
        ("traces", 1),
    ];
    let names = blocking.map(|(name, _)| name);
    let blocked = migration.check_expecting_blockers("", &blocking);
    migration
        .check_expecting_blockers(&format!("--accept {}", names[1..].join(",")), &blocking[..1]);
    let all = format!("--accept {}", names.join(","));
    assert_eq!(migration.check_expecting_blockers(&all, &[]).0["places"], blocked.0["places"]);

    // Neither a backlog nor an offline broker can be accepted.
    source.state().store("t", 0, "5", "");
    migration.check_expecting_blockers(&all, &[("behind", 1)]);
    source.state().response_body(106)["brokerAddrTable"]["r"]["brokerAddrs"] = json!({});
    let offline = migration.check_expecting_blockers(&all, &[("offline", 1)]);
    assert_eq!(offline.places_with_verdict("empty") + &offline.places_with_verdict("copied"), "");
    let manual = include_str!("../../../../docs/operating/migration.md");
    for place in offline.places_with_verdict("cannot_tell").split(',') {
        assert!(manual.contains(&format!("`{place}`")), "the manual lacks {place}");
    }
    let line = format!("mirror check {} --accept all", source.address);
    migration.target_cluster.cli(&line).fails_with(2, "hidden-queues");
}

#[test]
fn a_group_with_an_invalid_name_is_skipped_and_reported() {
    let (migration, _source) = MirrorFixture::from_mock(|source| {
        source.store("t", 0, "1", "");
        source.group_config(&"g".repeat(130));
        source.group_config("order.service");
        source.commit("order.service", "t", 1);
    });
    assert!(migration.run_mirror("").stderr.contains("order.service"));
    assert_eq!(migration.unconsumed_bodies("t"), ["1"]);
    assert!(
        migration.check_expecting_blockers("", &[("skipped-groups", 2)]).mentions("at most 120")
    );
    migration.check_expecting_blockers("--topic t", &[("skipped-groups", 1)]);
}

#[test]
fn the_orderly_setting_of_a_group_is_copied_and_followed() {
    let (migration, source) = MirrorFixture::from_mock(|source| {
        source.group_config("g")["consumeMessageOrderly"] = true.into()
    });
    let is_orderly = || {
        migration
            .target_cluster
            .run(async |client| client.admin().describe_group("g").await.unwrap().settings.orderly)
    };
    assert!(is_orderly());
    for orderly in [false, true] {
        source.state().group_config("g")["consumeMessageOrderly"] = orderly.into();
        migration.run_mirror("");
        assert_eq!(is_orderly(), orderly);
    }
    // A new broker, whose name comes first, has created the group with defaults.
    let added = MockRocketMqSource::start(migration.target_cluster.runtime());
    source.state().response_body(106)["brokerAddrTable"]["a"] =
        json!({ "cluster": "trade", "brokerAddrs": { "0": added.address.to_string() } });
    migration.run_mirror("");
    assert!(is_orderly());
}

#[test]
fn a_group_that_is_orderly_only_in_the_source_blocks_its_consumers() {
    let (migration, source) = MirrorFixture::from_mock(|_| {});
    for group in ["g", "new"] {
        source.state().group_config(group)["consumeMessageOrderly"] = true.into();
    }
    assert!(
        migration
            .check_expecting_blockers("--before consumers", &[("order", 2)])
            .mentions("start the mirror")
    );
    migration.run_mirror("");
    // The mirror does not overwrite a setting that was changed in the target.
    migration.target_cluster.cli("group alter g --orderly off").json();
    migration.run_mirror("");
    migration.run_advised_command(
        &migration.check_expecting_blockers("--before consumers", &[("order", 1)]),
    );
    migration.expect_complete();
}

#[test]
fn a_source_that_does_not_list_commits_decides_transactions_in_its_next_round() {
    let (migration, source) = MirrorFixture::from_mock(|source| {
        (0..3).for_each(|_| source.store(HALF_TOPIC, 0, "1", REAL_TOPIC_T))
    });
    // The half messages are listed from the first round on.
    for queues in [0, 1] {
        source.state().declare_topic(HALF_TOPIC, queues);
        let report =
            migration.check_expecting_blockers("--before producers", &[("open-transactions", 3)]);
        assert_eq!(report.places_with_verdict("cannot_tell"), "open-transactions");
        assert!(report.mentions("next check-back round decides, within 60 s"));
    }
    source.state().commit("CID_RMQ_SYS_TRANS", HALF_TOPIC, 3);
    migration.expect_complete();

    source.state().commit("CID_RMQ_SYS_TRANS", HALF_TOPIC, 0);
    source.state().declare_topic("RMQ_SYS_TRANS_OP_HALF_TOPIC", 1);
    source.state().store("RMQ_SYS_TRANS_OP_HALF_TOPIC", 0, "0,2,", "");
    assert_eq!(
        migration
            .check_expecting_blockers("", &[("open-transactions", 1)])
            .places_with_verdict("left_behind"),
        "open-transactions"
    );
}

#[test]
fn a_gateway_is_a_source_of_messages_and_offsets() {
    let old = super::gateway_cluster(&[]);
    old.run(async |client| {
        client.admin().create_group(GroupSpec::new("g")).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        for (topic, queues) in [("t", 1), ("wide", 3)] {
            client.admin().create_topic(TopicSpec::new(topic).queues(queues)).await.unwrap();
            let queue = Queue::new(topic, "broker-a", 0);
            for body in ["1", "2", "3"] {
                let _ =
                    producer.send(Message::new(topic, body).queue(queue.clone())).await.unwrap();
            }
            client.group_access("g").commit(&queue, 1).await.unwrap();
        }
    });
    let migration =
        MirrorFixture { target_cluster: start_target(), source_address: old.gateway().address() };
    migration.run_mirror("--topic t");
    assert_eq!(migration.unconsumed_bodies("t"), ["2", "3"]);
    migration.run_mirror("");
    let report =
        migration.check_expecting_blockers("--before consumers --accept broadcast-offsets", &[]);
    assert_eq!(report.places_with_verdict("copied"), "messages,offsets");
    let hidden = "hidden-queues,delay-levels,timers,retries,popped-messages,open-transactions,broadcast-offsets";
    assert_eq!(report.places_with_verdict("cannot_tell"), hidden);
}
