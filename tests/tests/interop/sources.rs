//! Migrations from four releases of RocketMQ. Every message in the producers' journal is either
//! copied, or reported and counted by the final `mirror check`.

use super::migration::migrate;
use super::mirrored::start_mirror;
use super::rocketmq::{RocketMqCluster, build_dir_from_env};
use ringmq::MessageId;
use ringmq_test_kit::messages::read_topic;
use ringmq_test_kit::wait::eventually_within;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, eventually_ok};
use ringmq_tests::mirror::{MirrorCheckReport, encode_batch};
use ringmq_tests::print_uncaptured;
use ringmq_tests::remoting::{RemotingFrame, RemotingTestClient, decode_messages};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Settings of the source broker, with two more delay levels than a broker lists.
const BROKER_SETTINGS: &str = "messageDelayLevel=1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h 6h 1d\n\
                        brokerName=old\nenableLmq=true\nenableMultiDispatch=true\n";
/// Topics of the source. The last one has the same name as the cluster.
const TOPICS: [&str; 3] = ["plain", "batches", "Old"];
const HALF_PROPERTIES: &str = "TRAN_MSG=true PGROUP=p";

macro_rules! releases {
    ($($module:ident $release:literal fails_over: $fails_over:literal;)*) => {$(
        mod $module {
            #[test]
            fn applications_miss_nothing() {
                super::migrate($release, super::servers($release));
            }

            #[test]
            fn the_check_counts_what_is_missed() {
                super::compare_journals($release, $fails_over);
            }
        }
    )*};
}

releases! {
    v4_9_7 "4.9.7" fails_over: false;
    v5_1_4 "5.1.4" fails_over: true;
    v5_3_3 "5.3.3" fails_over: false;
    v5_5_1 "5.5.1" fails_over: false;
}

fn servers(release: &str) -> PathBuf {
    build_dir_from_env(&format!("INTEROP_SOURCE_{}", release.replace('.', "_")))
}

/// Acts as the producers and consumers of the source cluster, and keeps a journal of their
/// messages.
struct MirrorSourceWorkload {
    broker: RemotingTestClient,
    /// The `mirror check` category of each acknowledged message, keyed by its body, which is also
    /// its ID.
    category_by_acked_body: BTreeMap<String, &'static str>,
    /// Bodies of the messages that the group `g` has consumed.
    consumed_bodies: Vec<String>,
}

impl MirrorSourceWorkload {
    /// Sends a request whose fields are written as `a=1 b=2`.
    #[track_caller]
    fn call(&mut self, code: i64, fields: &str, body: &[u8]) -> RemotingFrame {
        let fields = Vec::from_iter(fields.split(' ').filter_map(|it| it.split_once('=')));
        let response = self.broker.call(code, &fields, body);
        assert_eq!(response.code, 0, "{fields:?}: {response:?}");
        response
    }

    fn next_body(&mut self, category: &'static str) -> String {
        let body = format!("{:032X}", self.category_by_acked_body.len() + 1);
        self.category_by_acked_body.insert(body.clone(), category);
        body
    }

    fn send_raw(&mut self, code: i64, topic: &str, properties: &str, body: &[u8]) -> RemotingFrame {
        let flags = if properties.contains(HALF_PROPERTIES) { 4 } else { 0 };
        let properties =
            format!("{} ", properties.trim_end()).replace('=', "\u{1}").replace(' ', "\u{2}");
        let fields = format!(
            "a=p b={topic} c=TBW102 d=1 e=0 f={flags} g={} h=0 i={properties} j=0 m={}",
            now_ms(),
            code == 320
        );
        self.call(code, &fields, body)
    }

    fn send(
        &mut self,
        count: usize,
        category: &'static str,
        topic: &str,
        properties: &str,
    ) -> Vec<RemotingFrame> {
        let send = |_| {
            let body = self.next_body(category);
            self.send_raw(310, topic, &format!("UNIQ_KEY={body} {properties}"), body.as_bytes())
        };
        (0..count).map(send).collect()
    }

    fn max_offset(&mut self, topic: &str) -> u64 {
        self.call(30, &format!("topic={topic} queueId=0"), b"").numeric_field("offset")
    }

    fn commit_offset(&mut self, group: &str, topic: &str, offset: u64) {
        self.call(200, "", format!(r#"{{"groupName":"{group}"}}"#).as_bytes());
        self.call(
            15,
            &format!("consumerGroup={group} topic={topic} queueId=0 commitOffset={offset}"),
            b"",
        );
    }

    fn create_topic(&mut self, topic: &str, extra_fields: &str) {
        let queues =
            "readQueueNums=1 writeQueueNums=1 perm=6 topicFilterType=SINGLE_TAG order=false";
        self.call(17, &format!("topic={topic} defaultTopic=TBW102 {queues} {extra_fields}"), b"");
    }

    /// Creates data of each category that the release supports, such as batches, delayed messages
    /// and dead letters.
    fn populate(&mut self, release: &str) {
        self.create_topic("plain", "");
        self.create_topic("batches", "attributes=+queue.type=BatchCQ");
        self.send(20, "messages", "plain", "");
        self.send(1, "messages", "plain", "INNER_MULTI_DISPATCH=%LMQ%dev1");
        self.send(3, "messages", "Old", "");
        for number in 0..3 {
            let bodies = [(); 10].map(|()| self.next_body("messages"));
            self.send_raw(
                320,
                "batches",
                &format!("UNIQ_KEY=BATCH{number}"),
                &encode_batch(&bodies),
            );
        }
        for level in [18, 19, 20] {
            self.send(2, "delay-levels", "plain", &format!("DELAY={level}"));
        }
        self.send(
            4,
            "discarded-transactions",
            "plain",
            &format!("{HALF_PROPERTIES} TRANSACTION_CHECK_TIMES=15"),
        );
        TOPICS.iter().for_each(|topic| self.commit_offset("g", topic, 0));
        eventually("the messages are in their queue", || self.max_offset("plain") == 21);
        let pull = "consumerGroup=g topic=plain queueId=0 queueOffset=0 maxMsgNums=8 sysFlag=4 commitOffset=0 \
                    suspendTimeoutMillis=0 subscription=* subVersion=0 expressionType=TAG";
        for message in decode_messages(&self.call(11, pull, b"").body) {
            self.call(
                36,
                &format!(
                    "group=g originTopic=plain offset={} delayLevel=-1 unitMode=false maxReconsumeTimes=16",
                    message.physical_offset
                ),
                b"",
            );
            self.consumed_bodies.push(String::from_utf8(message.body).unwrap());
        }
        self.commit_offset("g", "plain", 8);
        self.commit_offset("repair", "%DLQ%g", 5);
        if release < "5" {
            self.commit_offset("order.service", "plain", 1);
            return;
        }
        self.send(25, "timers", "plain", "TIMER_DELAY_SEC=3600");
        self.commit_offset("popping", "plain", 0);
        let pop = "consumerGroup=popping topic=plain queueId=0 maxMsgNums=6 invisibleTime=3600000 pollTime=0 initMode=0";
        self.call(200_050, &format!("{pop} bornTime={}", now_ms()), b"");
    }

    fn commit_transactions(&mut self) {
        for half in self.send(10, "messages", "plain", HALF_PROPERTIES) {
            let id = half.fields["msgId"].as_str().unwrap();
            let position = u64::from_str_radix(&id[id.len() - 16..], 16).unwrap();
            let fields = format!(
                "producerGroup=p topic=plain tranStateTableOffset={} commitLogOffset={position} \
                 commitOrRollback=8 fromTransactionCheck=false msgId={id}",
                half.numeric_field("queueOffset")
            );
            self.call(37, &fields, b"");
        }
    }

    /// Kills the master when a slave has caught up, and promotes the slave.
    fn fail_over(&mut self, old: &mut RocketMqCluster) {
        // A slave that gets batches before it knows the type of their topic does not start again.
        let config = |broker: &str| old.store_dir(broker).join("config");
        std::fs::create_dir_all(config("second")).unwrap();
        let [from, to] = ["first", "second"].map(|broker| config(broker).join("topics.json"));
        std::fs::copy(from, to).unwrap();
        old.start_broker("second", &format!("{BROKER_SETTINGS}brokerId=1\nbrokerRole=SLAVE\n"));
        // A broker closes a connection that was idle for two minutes.
        self.broker = RemotingTestClient::connect(old.brokers["first"].0);
        let mut slave = RemotingTestClient::connect(old.brokers["second"].0);
        let state = |broker: &mut RemotingTestClient| {
            let log_end = broker.call(28, &[], b"").json()["table"]["commitLogMaxOffset"].clone();
            let groups = String::from_utf8(broker.call(201, &[], b"").body).unwrap();
            (log_end, groups.contains("repair"))
        };
        eventually_within(4 * WAIT_TIMEOUT, "the slave has the log and the metadata", || {
            // Each of these requests makes a broker read its whole timer wheel.
            std::thread::sleep(WAIT_TIMEOUT / 30);
            let found = state(&mut slave);
            if found == state(&mut self.broker) { Ok(()) } else { Err(format!("{found:?}")) }
        });
        old.brokers.remove("first").unwrap().1.kill();
        old.stop_broker("second");
        old.start_broker("second", BROKER_SETTINGS);
        self.broker = RemotingTestClient::connect(old.brokers["second"].0);
    }

    /// Counts by category the messages that the group `g` has not consumed and will not get from
    /// RingMQ.
    fn count_unmigrated_by_category(&self, cluster: &Cluster) -> BTreeMap<&str, u64> {
        let mut missed = self.category_by_acked_body.clone();
        let mut consume =
            |body: &str| assert!(missed.remove(body).is_some(), "{body} is repeated or unknown");
        self.consumed_bodies.iter().for_each(|body| consume(body));
        let pending = cluster.run(async |client| {
            for topic in TOPICS {
                for record in read_topic(&client, topic).await.into_values().flatten() {
                    let committed =
                        client.group_access("g").committed(record.queue()).await.unwrap();
                    if record.offset() >= committed.unwrap() {
                        consume(&String::from_utf8_lossy(record.body()));
                    }
                }
            }
            let dead_letters = client.admin().dead_letters("g").await.unwrap();
            assert_eq!(dead_letters.iter().map(|it| it.count()).sum::<u64>(), 8);
            client.admin().pending_messages(Some("plain"), 100).await.unwrap().messages
        });
        missed.retain(|body, _| {
            !pending.iter().any(|it| it.handle.message_id() == MessageId::of(body))
        });
        let mut counts = BTreeMap::new();
        missed.into_values().for_each(|category| *counts.entry(category).or_default() += 1);
        counts
    }
}

fn now_ms() -> u128 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()
}

fn compare_journals(release: &str, fails_over: bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut old = RocketMqCluster::start(servers(release), &dir.path().join("old"), None);
    old.start_broker("first", BROKER_SETTINGS);
    let broker = RemotingTestClient::connect(old.brokers["first"].0);
    let mut workload = MirrorSourceWorkload {
        broker,
        category_by_acked_body: BTreeMap::new(),
        consumed_bodies: Vec::new(),
    };
    workload.populate(release);
    let cluster = Cluster::single().start();
    let source = old.namesrv;
    let check =
        |flags: &str| MirrorCheckReport::run(cluster.namesrv(), &format!("{source} {flags}"));
    let mirror = start_mirror(&cluster, &format!("{source} --idle-group 1s"));
    eventually_within(3 * WAIT_TIMEOUT, "a check-back round discards the transactions", || {
        let count = workload.max_offset("TRANS_CHECK_MAX_TIME_TOPIC");
        if count == 4 { Ok(()) } else { Err(count.to_string()) }
    });
    if fails_over {
        workload.fail_over(&mut old);
    }

    // Expected findings that the message journal cannot show. Light queues count once for the
    // message, and once for the broker.
    let mut expected = BTreeMap::from([("dead-letter-offsets", 5), ("light-queues", 2)]);
    match release {
        "4.9.7" => expected.extend([("skipped-groups", 1)]),
        "5.1.4" => expected.extend([("popped-messages", 1)]),
        _ => {}
    }
    let accept = |categories: &BTreeMap<&str, u64>| {
        format!("--accept {}", Vec::from_iter(categories.keys().copied()).join(","))
    };
    // RocketMQ 4.x shows the transactions as committed only in its next check-back round, which is
    // later than the default wait.
    workload.commit_transactions();
    let report = check(&format!("--before producers {}", accept(&expected)));
    assert!(report.is_safe(), "{}", report.0);

    let heartbeat =
        br#"{"clientID":"c","producerDataSet":[{"groupName":"forgotten"}],"consumerDataSet":[]}"#;
    workload.call(34, "", heartbeat);
    assert!(
        check("--wait 0s")
            .mentions("1 producers of group forgotten are connected to broker old, from 127.")
    );
    workload.call(35, "clientID=c producerGroup=forgotten", b"");
    let reported = eventually_ok("the mirror has copied what it can", || {
        let report = check("--wait 0s");
        let findings = report.0["findings"].as_array().unwrap();
        let is_pending =
            findings.iter().any(|it| it["level"] == "blocks" && it["accept"].is_null());
        if is_pending { Err(report.0.to_string()) } else { Ok(report) }
    });
    let last = check(&accept(&reported.blocking_counts()));
    assert!(last.is_safe(), "{}", last.0);
    assert_eq!(mirror.terminate(), Some(0));
    drop(old);

    let missed = workload.count_unmigrated_by_category(&cluster);
    print_uncaptured(format_args!(
        "{release}: of {} messages, missed {missed:?}; copied: {}",
        workload.category_by_acked_body.len(),
        last.places_with_verdict("copied")
    ));
    expected.extend(missed);
    assert_eq!(reported.blocking_counts(), expected, "{}", reported.0);
}
