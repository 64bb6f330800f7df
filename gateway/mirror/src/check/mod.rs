//! Compares both clusters, and says whether the next step of a migration is safe.
//!
//! Invariants:
//! - what cannot be read is a finding against every step;
//! - a round reads what the source holds back before it reads the ends of the queues, so a message that is
//!   delivered meanwhile is in one of the two.

mod groups;
mod messages;
mod report;
mod topics;

pub use report::{Comparison, Finding, GroupComparison, Step, TopicComparison};

use super::Mirror;
use super::cluster::{Broker, Cluster};
use super::context::Context;
use super::errors::is_permanent;
use super::failures::{Failure, Failures, Group};
use super::groups::{connected, consumed};
use super::ledger::{self, Ledger};
use super::records::{Original, REAL_TOPIC};
use super::source::Link;
use super::waiting::Waiting;
use groups::{Goals, Left};
use messages::Compared;
use report::{ANY, LATER, NONE, STOP};
use ringmq::{Client, Queue};
use ringmq_gateway_rocketmq::codec::codes::request;
use ringmq_gateway_rocketmq::codec::fields::Fields;
use ringmq_schema::names::dead_letter_topic;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Pause between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// The source counts as unused after this time without a new message or a commit.
const QUIET: Duration = Duration::from_secs(5);
/// Half messages, the records that end them, and the group that checks back.
const HALF_TOPIC: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
const ENDS_TOPIC: &str = "RMQ_SYS_TRANS_OP_HALF_TOPIC";
const TRANSACTION_GROUP: &str = "CID_RMQ_SYS_TRANS";

/// What the rounds of a check remember.
#[derive(Default)]
struct Rounds {
    brokers: BTreeMap<String, (Waiting, Failures)>,
    compared: HashMap<String, BTreeMap<Queue, Compared>>,
    goals: Goals,
    left: HashMap<String, Left>,
    /// By topic or group: a number that changes while it is used in the source, and when it did last.
    used: HashMap<(bool, String), (i64, Option<Instant>)>,
}

pub(super) async fn run(
    options: &Mirror,
    client: &Client,
    step: Step,
    wait: Duration,
) -> anyhow::Result<Comparison> {
    let called = Instant::now();
    // A mirror may be starting.
    while !Ledger::exists(client).await? {
        anyhow::ensure!(
            called.elapsed() < wait,
            "no mirror has run in this cluster: it has no topic {}",
            ledger::TOPIC
        );
        tokio::time::sleep(PAUSE).await;
    }
    let (cx, mut rounds) = (Context::open(options, client).await?, Rounds::default());
    // The first round takes as long as reading all messages does, so the time counts after it.
    let mut begun = None;
    loop {
        let (mut out, watched) =
            (Comparison::default(), begun.map(|begun: Instant| begun.elapsed()));
        match rounds.round(&cx, &mut out).await {
            Err(error) if is_permanent(&error) => return Err(error),
            Err(error) => out.add(ANY, "unreachable", 1, format!("{error:#}")),
            Ok(()) => {}
        }
        let watched = watched.unwrap_or_default();
        let is_early = step != Step::Consumers && watched < QUIET;
        if out.is_safe(step) && !is_early || watched >= wait && !(is_early && out.is_safe(step)) {
            return Ok(out);
        }
        begun.get_or_insert_with(Instant::now);
        tokio::time::sleep(PAUSE).await;
    }
}

impl Rounds {
    async fn round(&mut self, cx: &Context, out: &mut Comparison) -> anyhow::Result<()> {
        cx.discover().await?;
        let cluster = cx.cluster();
        let chosen = cluster.topics(&cx.options.topics);
        let online = self.update(cx, out).await?;
        let of = |broker: &Broker| &self.brokers[&broker.name].0;
        let waiting: BTreeMap<_, _> =
            online.iter().map(|(broker, _)| (&*broker.name, of(broker))).collect();
        let offsets = waiting.iter().map(|(broker, waiting)| (*broker, &waiting.offsets)).collect();
        let mut found = HashMap::new();
        for &topic in &chosen {
            let compared = self.compared.entry(topic.to_owned()).or_default();
            found.insert(
                topic,
                topics::check((cx, &cluster, topic), compared, &waiting, out).await?,
            );
            let delayed = waiting.values().filter_map(|it| it.arrivals.get(topic));
            let sent = delayed.copied().chain(compared.values().map(|it| it.arrivals)).sum::<u64>();
            let is_used = is_used(&mut self.used, (false, topic), sent as i64);
            out.add(
                LATER,
                "producers",
                is_used.into(),
                format!("producers still send to topic {topic} in the source"),
            );
        }
        let (here, mut rows) = (connected(cx).await?, Vec::new());
        for (group, topics) in consumed(cx, &cluster, &offsets) {
            let sums =
                waiting.values().flat_map(|it| it.offsets.all()).filter(|(of, ..)| *of == group);
            let mut is_in_source = is_used(
                &mut self.used,
                (true, group),
                sums.fold(0, |all, (.., sum)| sum.wrapping_add(all)),
            );
            for (_, link) in &online {
                is_in_source = is_in_source || link.has_consumers(group).await?;
            }
            let mut row = GroupComparison {
                group: group.to_owned(),
                is_in_source,
                is_here: here.contains(group),
                ..Default::default()
            };
            out.add(
                LATER,
                "consumers",
                is_in_source.into(),
                format!("group {group} still has consumers in the source"),
            );
            let text = format!(
                "group {group} has consumers and no offsets in the source. If it broadcasts, its offsets are on its hosts and stay there"
            );
            out.add(NONE, "broadcast", (is_in_source && topics.is_empty()).into(), text);
            for topic in topics {
                groups::offsets(
                    cx,
                    (topic, &found[topic]),
                    (&offsets, &mut self.goals),
                    &mut row,
                    out,
                )
                .await?;
            }
            rows.push(row);
        }
        self.failures((cx, &cluster, &chosen), &online, &mut rows, out).await?;
        out.groups = rows;
        for (broker, link) in &online {
            held_elsewhere((broker, link), &self.brokers[&broker.name].0, &chosen, out).await?;
        }
        if let Some((_, link)) = online.first() {
            users(link, out).await;
        }
        Ok(())
    }

    /// Reads what each broker holds back. Returns those that respond.
    async fn update(
        &mut self,
        cx: &Context,
        out: &mut Comparison,
    ) -> anyhow::Result<Vec<(Broker, Rc<Link>)>> {
        let advice = |name: &str| {
            format!("What it has is unknown. If it will not return, add --removed-broker {name}")
        };
        for name in cx.vanished_brokers() {
            out.add(
                ANY,
                "offline",
                1,
                format!("broker {name} of the source is offline. {}", advice(&name)),
            );
        }
        let (brokers, mut online) = (cx.brokers(), Vec::new());
        out.add(
            ANY,
            "offline",
            brokers.is_empty().into(),
            "the name servers of the source list no broker".to_owned(),
        );
        for broker in brokers {
            if let Err(why) = &broker.master {
                out.add(
                    ANY,
                    "offline",
                    1,
                    format!("broker {} of the source {why}. {}", broker.name, advice(&broker.name)),
                );
                continue;
            }
            let link = broker.link(&cx.servers).await?;
            let (waiting, failures) = self.brokers.entry(broker.name.clone()).or_default();
            if !waiting.is_of(&link) {
                // Another master may have other messages at the same offsets.
                *failures = Failures::default();
                self.compared
                    .values_mut()
                    .for_each(|queues| queues.retain(|from, _| *from.broker != broker.name));
            }
            waiting.update(&link, &broker).await?;
            online.push((broker, link));
        }
        Ok(online)
    }

    /// Counts the retries and dead letters of each group that are only in the source.
    async fn failures(
        &mut self,
        (cx, cluster, chosen): (&Context, &Cluster, &BTreeSet<&str>),
        online: &[(Broker, Rc<Link>)],
        rows: &mut [GroupComparison],
        out: &mut Comparison,
    ) -> anyhow::Result<()> {
        for left in self.left.values_mut() {
            *left = Left {
                abandoned: std::mem::take(&mut left.abandoned),
                has_popped: left.has_popped,
                has_returned: left.has_returned,
                ..Left::default()
            };
        }
        for (broker, link) in online {
            let Some((waiting, failures)) = self.brokers.get_mut(&broker.name) else { continue };
            let reviving = waiting.reviving(link, broker).await?;
            for GroupComparison { group: name, .. } in &*rows {
                let (group, left) = (
                    Group { name, cluster, broker, link },
                    self.left.entry(name.clone()).or_default(),
                );
                left.reviving +=
                    reviving.keys().filter(|popped| popped.group == *name).count() as u64;
                let mut count =
                    async |failure: Failure| left.count(cx, name, chosen, &failure).await;
                failures.retries(group, waiting, &mut count).await?;
                failures.letters(group, &mut count).await?;
                let letters = dead_letter_topic(name);
                let is_closed =
                    broker.has.topics.get(&letters).is_some_and(|config| !config.is_readable());
                out.add(
                    STOP,
                    "unreadable",
                    is_closed.into(),
                    format!(
                        "{letters} is not readable on broker {}: set its `perm` to 6",
                        broker.name
                    ),
                );
            }
        }
        for row in rows {
            self.left.entry(row.group.clone()).or_default().report(row, out);
        }
        Ok(())
    }
}

/// Whether a number has changed within [`QUIET`].
fn is_used(
    all: &mut HashMap<(bool, String), (i64, Option<Instant>)>,
    (is_group, name): (bool, &str),
    number: i64,
) -> bool {
    let (known, changed) = all.entry((is_group, name.to_owned())).or_insert((number, None));
    if *known != number {
        (*known, *changed) = (number, Some(Instant::now()));
    }
    changed.is_some_and(|changed| changed.elapsed() < QUIET)
}

/// Reports what a broker holds that cannot be copied.
async fn held_elsewhere(
    (broker, link): (&Broker, &Link),
    waiting: &Waiting,
    chosen: &BTreeSet<&str>,
    out: &mut Comparison,
) -> anyhow::Result<()> {
    let (name, mut open) = (&broker.name, HashSet::new());
    let from = |queue: &Queue| waiting.offsets.get(TRANSACTION_GROUP, queue).unwrap_or(0);
    for queue in broker.queues(HALF_TOPIC) {
        let begin = async |half: Original| {
            open.extend(
                half.property(REAL_TOPIC)
                    .filter(|topic| chosen.contains(topic))
                    .map(|_| (queue.id, half.offset)),
            );
            Ok(())
        };
        link.scan(&queue, from(&queue), begin).await?;
    }
    for queue in broker.queues(ENDS_TOPIC) {
        let end = async |record: Original| {
            let offsets = String::from_utf8_lossy(&record.body);
            offsets
                .split(',')
                .flat_map(str::parse)
                .for_each(|offset| _ = open.remove(&(queue.id, offset)));
            Ok(())
        };
        link.scan(&queue, from(&queue), end).await?;
    }
    let count = open.len() as u64;
    out.add(LATER, "transactions", count, format!("{count} transactions are open on broker {name}: only their producers can end them, in the source"));
    for (setting, what) in [
        ("popConsumerKVServiceEnable", "popped messages"),
        ("timerRocksDBEnable", "delayed messages"),
    ] {
        let text =
            format!("broker {name} keeps {what} where its protocol does not show them ({setting})");
        out.add(STOP, "hidden", waiting.is_on(setting).into(), text);
    }
    let compacted = broker.has.topics.iter().filter(|(topic, config)| {
        chosen.contains(topic.as_str())
            && config.attributes.get("cleanup.policy").is_some_and(|it| it == "COMPACTION")
    });
    for (topic, _) in compacted {
        out.add(NONE, "compaction", 1, format!("topic {topic} is compacted on broker {name}. Its copy is not, unless you have created it so"));
    }
    Ok(())
}

/// Reports the users of the source, if it lists them.
async fn users(link: &Link, out: &mut Comparison) {
    let Ok(found) = link.ask(request::LIST_USERS, Fields::default(), &[]).await else { return };
    let count = serde_json::from_slice::<Vec<serde_json::Value>>(&found.body)
        .map_or(0, |all| all.len() as u64);
    out.add(NONE, "users", count, format!("{count} users of the source and their ACLs are not copied: see `ringmq user key create --from-file`"));
}
