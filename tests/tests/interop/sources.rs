//! Migrations from four releases of RocketMQ. Each misses nothing that its producers' journal has, or the last
//! check names and counts it.

use super::migration::migrate;
use super::mirrored::start_mirror;
use super::rocketmq::{RocketMq, built};
use ringmq::MessageId;
use ringmq_tests::mirror::{CheckReport, batch};
use ringmq_tests::remoting::{Answer, Remoting, stored};
use ringmq_tests::say;
use ringmq_tests::site::{Site, read_topic};
use ringmq_tests::wait::{PATIENCE, eventually, eventually_ok, within};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Two more delay levels than a broker lists.
const SETTINGS: &str = "messageDelayLevel=1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h 6h 1d\n\
                        brokerName=old\nenableLmq=true\nenableMultiDispatch=true\n";
/// The last one has the name of the cluster.
const TOPICS: [&str; 3] = ["plain", "batches", "Old"];
const HALF: &str = "TRAN_MSG=true PGROUP=p";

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
    v5_5_0 "5.5.0" fails_over: false;
}

fn servers(release: &str) -> PathBuf {
    built(&format!("INTEROP_SOURCE_{}", release.replace('.', "_")))
}

/// Producers and consumers of the source.
struct Applications {
    broker: Remoting,
    /// The place of each acknowledged message, by its body, which is its ID too.
    sent: BTreeMap<String, &'static str>,
    /// What the group `g` has consumed.
    consumed: Vec<String>,
}

impl Applications {
    /// Sends a request whose fields are written as `a=1 b=2`.
    #[track_caller]
    fn call(&mut self, code: i64, fields: &str, body: &[u8]) -> Answer {
        let fields = Vec::from_iter(fields.split(' ').filter_map(|it| it.split_once('=')));
        let response = self.broker.call(code, &fields, body);
        assert_eq!(response.code, 0, "{fields:?}: {response:?}");
        response
    }

    fn next_body(&mut self, place: &'static str) -> String {
        let body = format!("{:032X}", self.sent.len() + 1);
        self.sent.insert(body.clone(), place);
        body
    }

    fn store(&mut self, code: i64, topic: &str, properties: &str, body: &[u8]) -> Answer {
        let flags = if properties.contains(HALF) { 4 } else { 0 };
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
        place: &'static str,
        topic: &str,
        properties: &str,
    ) -> Vec<Answer> {
        let send = |_| {
            let body = self.next_body(place);
            self.store(310, topic, &format!("UNIQ_KEY={body} {properties}"), body.as_bytes())
        };
        (0..count).map(send).collect()
    }

    fn end(&mut self, topic: &str) -> u64 {
        self.call(30, &format!("topic={topic} queueId=0"), b"").number("offset")
    }

    fn commit(&mut self, group: &str, topic: &str, offset: u64) {
        self.call(200, "", format!(r#"{{"groupName":"{group}"}}"#).as_bytes());
        self.call(
            15,
            &format!("consumerGroup={group} topic={topic} queueId=0 commitOffset={offset}"),
            b"",
        );
    }

    fn create(&mut self, topic: &str, more: &str) {
        let queues =
            "readQueueNums=1 writeQueueNums=1 perm=6 topicFilterType=SINGLE_TAG order=false";
        self.call(17, &format!("topic={topic} defaultTopic=TBW102 {queues} {more}"), b"");
    }

    /// Puts something into each place that the release has.
    fn fill(&mut self, release: &str) {
        self.create("plain", "");
        self.create("batches", "attributes=+queue.type=BatchCQ");
        self.send(20, "messages", "plain", "");
        self.send(1, "messages", "plain", "INNER_MULTI_DISPATCH=%LMQ%dev1");
        self.send(3, "messages", "Old", "");
        for number in 0..3 {
            let bodies = [(); 10].map(|()| self.next_body("messages"));
            self.store(320, "batches", &format!("UNIQ_KEY=BATCH{number}"), &batch(&bodies));
        }
        for level in [18, 19, 20] {
            self.send(2, "delay-levels", "plain", &format!("DELAY={level}"));
        }
        self.send(
            4,
            "discarded-transactions",
            "plain",
            &format!("{HALF} TRANSACTION_CHECK_TIMES=15"),
        );
        TOPICS.iter().for_each(|topic| self.commit("g", topic, 0));
        eventually("the messages are in their queue", || self.end("plain") == 21);
        let pull = "consumerGroup=g topic=plain queueId=0 queueOffset=0 maxMsgNums=8 sysFlag=4 commitOffset=0 \
                    suspendTimeoutMillis=0 subscription=* subVersion=0 expressionType=TAG";
        for message in stored(&self.call(11, pull, b"").body) {
            self.call(
                36,
                &format!(
                    "group=g originTopic=plain offset={} delayLevel=-1 unitMode=false maxReconsumeTimes=16",
                    message.physical
                ),
                b"",
            );
            self.consumed.push(String::from_utf8(message.body).unwrap());
        }
        self.commit("g", "plain", 8);
        self.commit("repair", "%DLQ%g", 5);
        if release < "5" {
            self.commit("order.service", "plain", 1);
            return;
        }
        self.send(25, "timers", "plain", "TIMER_DELAY_SEC=3600");
        self.commit("popping", "plain", 0);
        let pop = "consumerGroup=popping topic=plain queueId=0 maxMsgNums=6 invisibleTime=3600000 pollTime=0 initMode=0";
        self.call(200_050, &format!("{pop} bornTime={}", now_ms()), b"");
    }

    fn commit_transactions(&mut self) {
        for half in self.send(10, "messages", "plain", HALF) {
            let id = half.fields["msgId"].as_str().unwrap();
            let position = u64::from_str_radix(&id[id.len() - 16..], 16).unwrap();
            let fields = format!(
                "producerGroup=p topic=plain tranStateTableOffset={} commitLogOffset={position} \
                 commitOrRollback=8 fromTransactionCheck=false msgId={id}",
                half.number("queueOffset")
            );
            self.call(37, &fields, b"");
        }
    }

    /// Kills the master when a slave has caught up, and promotes the slave.
    fn fail_over(&mut self, old: &mut RocketMq) {
        // A slave that gets batches before it knows the type of their topic does not start again.
        let config = |broker: &str| old.store(broker).join("config");
        std::fs::create_dir_all(config("second")).unwrap();
        let [from, to] = ["first", "second"].map(|broker| config(broker).join("topics.json"));
        std::fs::copy(from, to).unwrap();
        old.start_broker("second", &format!("{SETTINGS}brokerId=1\nbrokerRole=SLAVE\n"));
        // A broker closes a connection that was idle for two minutes.
        self.broker = Remoting::connect(old.brokers["first"].0);
        let mut slave = Remoting::connect(old.brokers["second"].0);
        let state = |broker: &mut Remoting| {
            let log_end = broker.call(28, &[], b"").json()["table"]["commitLogMaxOffset"].clone();
            let groups = String::from_utf8(broker.call(201, &[], b"").body).unwrap();
            (log_end, groups.contains("repair"))
        };
        within(4 * PATIENCE, "the slave has the log and the metadata", || {
            // Each of these requests makes a broker read its whole timer wheel.
            std::thread::sleep(PATIENCE / 30);
            let found = state(&mut slave);
            if found == state(&mut self.broker) { Ok(()) } else { Err(format!("{found:?}")) }
        });
        old.brokers.remove("first").unwrap().1.kill();
        old.stop_broker("second");
        old.start_broker("second", SETTINGS);
        self.broker = Remoting::connect(old.brokers["second"].0);
    }

    /// Counts by place what the group `g` has not had, and will not get from RingMQ.
    fn missed(&self, site: &Site) -> BTreeMap<&str, u64> {
        let mut missed = self.sent.clone();
        let mut consume =
            |body: &str| assert!(missed.remove(body).is_some(), "{body} is repeated or unknown");
        self.consumed.iter().for_each(|body| consume(body));
        let waiting = site.run(async |client| {
            for topic in TOPICS {
                for record in read_topic(&client, topic).await.into_values().flatten() {
                    let committed =
                        client.group_access("g").committed(record.queue()).await.unwrap();
                    if record.offset() >= committed.unwrap() {
                        consume(&String::from_utf8_lossy(record.body()));
                    }
                }
            }
            let letters = client.admin().dead_letters("g").await.unwrap();
            assert_eq!(letters.iter().map(|it| it.count()).sum::<u64>(), 8);
            client.admin().pending_messages(Some("plain"), 100).await.unwrap().messages
        });
        missed.retain(|body, _| {
            !waiting.iter().any(|it| it.handle.message_id() == MessageId::of(body))
        });
        let mut counts = BTreeMap::new();
        missed.into_values().for_each(|place| *counts.entry(place).or_default() += 1);
        counts
    }
}

fn now_ms() -> u128 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()
}

fn compare_journals(release: &str, fails_over: bool) {
    let folder = tempfile::tempdir().unwrap();
    let mut old = RocketMq::start(servers(release), &folder.path().join("old"), None);
    old.start_broker("first", SETTINGS);
    let broker = Remoting::connect(old.brokers["first"].0);
    let mut applications = Applications { broker, sent: BTreeMap::new(), consumed: Vec::new() };
    applications.fill(release);
    let site = Site::new(&folder.path().join("new"), &["--shards=2"]);
    let names = old.names;
    let check = |flags: &str| CheckReport::run(&site.namesrv(), &format!("{names} {flags}"));
    let mirror = start_mirror(&site, &format!("{names} --idle-group 1s"));
    within(3 * PATIENCE, "a check-back round discards the transactions", || {
        let count = applications.end("TRANS_CHECK_MAX_TIME_TOPIC");
        if count == 4 { Ok(()) } else { Err(count.to_string()) }
    });
    if fails_over {
        applications.fail_over(&mut old);
    }

    // What the journal of messages cannot show. Light queues count once for the message, and once for the broker.
    let mut expected = BTreeMap::from([("dead-letter-offsets", 5), ("light-queues", 2)]);
    match release {
        "4.9.7" => expected.extend([("skipped-groups", 1)]),
        "5.1.4" => expected.extend([("popped-messages", 1)]),
        _ => {}
    }
    let accept = |places: &BTreeMap<&str, u64>| {
        format!("--accept {}", Vec::from_iter(places.keys().copied()).join(","))
    };
    // 4.x shows that they are committed only in its next round, which is later than the usual wait.
    applications.commit_transactions();
    let report = check(&format!("--before producers {}", accept(&expected)));
    assert!(report.is_safe(), "{}", report.0);

    let heartbeat =
        br#"{"clientID":"c","producerDataSet":[{"groupName":"forgotten"}],"consumerDataSet":[]}"#;
    applications.call(34, "", heartbeat);
    assert!(
        check("--wait 0s")
            .says("1 producers of group forgotten are connected to broker old, from 127.")
    );
    applications.call(35, "clientID=c producerGroup=forgotten", b"");
    let named = eventually_ok("the mirror has copied what it can", || {
        let report = check("--wait 0s");
        let findings = report.0["findings"].as_array().unwrap();
        let is_pending =
            findings.iter().any(|it| it["level"] == "blocks" && it["accept"].is_null());
        if is_pending { Err(report.0.to_string()) } else { Ok(report) }
    });
    let last = check(&accept(&named.blocking()));
    assert!(last.is_safe(), "{}", last.0);
    assert_eq!(mirror.terminate(), Some(0));
    drop(old);

    let missed = applications.missed(&site);
    say(format_args!(
        "{release}: of {} messages, missed {missed:?}; copied: {}",
        applications.sent.len(),
        last.places("copied")
    ));
    expected.extend(missed);
    assert_eq!(named.blocking(), expected, "{}", named.0);
}
