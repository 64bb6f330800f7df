//! Compares both clusters, and says whether the next step of a migration is safe.
//!
//! Invariants:
//! - what cannot be read is a finding against every step;
//! - a round reads what the source holds back before it reads the ends of the queues, so a message that is
//!   delivered meanwhile is in one of the two. While the source moves it, it can be in neither, so the
//!   later steps need two safe rounds in a row.

mod groups;
mod inventory;
mod messages;
mod places;
mod report;
mod topics;

pub use places::{SourcePlace, Verdict};
pub use report::{Comparison, Finding, GroupComparison, Step, TopicComparison};

use super::Mirror;
use super::cluster::{Broker, Cluster};
use super::context::Context;
use super::errors::is_permanent;
use super::failures::{Failure, Failures, Group};
use super::groups::{AllOffsets, connected, consumed};
use super::ledger::{self, Ledger};
use super::source::Link;
use super::waiting::Waiting;
use groups::{Goals, Left};
use inventory::Inventory;
use messages::Compared;
use report::{LATER, NONE};
use ringmq::{Client, Queue};
use ringmq_schema::names::retry_topic;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Pause between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// The source counts as unused after this time without a new message or a commit.
const QUIET: Duration = Duration::from_secs(5);
/// How long a check waits by default. One check-back round of the source is added if only that is missing.
const WAIT: Duration = Duration::from_secs(30);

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
    wait: Option<Duration>,
    accepted: &[SourcePlace],
) -> anyhow::Result<Comparison> {
    let called = Instant::now();
    // A mirror may be starting.
    while !Ledger::exists(client).await? {
        anyhow::ensure!(
            called.elapsed() < wait.unwrap_or(WAIT),
            "no mirror has run in this cluster: it has no topic {}",
            ledger::TOPIC
        );
        tokio::time::sleep(PAUSE).await;
    }
    let (cx, mut rounds) = (Context::open(options, client).await?, Rounds::default());
    // The first round takes as long as reading all messages does, so the time counts after it.
    let mut begun = None;
    let mut was_safe = false;
    loop {
        let (mut out, watched) =
            (Comparison::default(), begun.map(|begun: Instant| begun.elapsed()));
        match rounds.round(&cx, &mut out).await {
            Err(error) if is_permanent(&error) => return Err(error),
            Err(error) => out.unavailable("unreachable", format!("{error:#}")),
            Ok(()) => {}
        }
        let watched = watched.unwrap_or_default();
        out.accept(accepted);
        let is_safe = out.is_safe(step);
        let is_final = match is_safe {
            true => step == Step::Consumers || was_safe && watched >= QUIET,
            false => watched >= wait.unwrap_or_else(|| default_wait(&out, step)),
        };
        if is_final {
            return Ok(out);
        }
        was_safe = is_safe;
        begun.get_or_insert_with(Instant::now);
        tokio::time::sleep(PAUSE).await;
    }
}

fn default_wait(found: &Comparison, step: Step) -> Duration {
    let mut blocking = found.findings.iter().filter(|it| it.blocks.contains(&step));
    match blocking.all(|it| it.accept == Some(places::OPEN_TRANSACTIONS)) {
        true => WAIT + found.check_back_interval,
        false => WAIT,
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
        let consumed = consumed(cx, &cluster, &offsets);
        let groups = &consumed.keys().copied().collect();
        for (broker, link) in &online {
            let waiting = of(broker);
            Inventory { options: &cx.options, chosen: &chosen, groups, broker, link, waiting }
                .report(out)
                .await?;
        }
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
            out.mark(places::PRODUCERS, Verdict::LeftBehind, is_used.into());
            out.add(
                LATER,
                "producers",
                is_used.into(),
                format!("producers still send to topic {topic} in the source"),
            );
        }
        let (here, mut rows) = (connected(cx).await?, Vec::new());
        for (group, topics) in consumed {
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
            if cluster.group_settings(group).orderly {
                groups::orderly(cx, group, out).await?;
            }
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
        // An offline broker may have their offsets, and blocks every step by itself.
        if online.len() == cx.brokers().len() && cx.vanished_brokers().is_empty() {
            broadcasts(cx, &offsets, &rows, out);
        }
        self.failures((cx, &cluster, &chosen), &online, &mut rows, out).await?;
        out.groups = rows;
        if let Some((_, link)) = online.first() {
            let count = link.user_count().await;
            let text = format!(
                "{count} users of the source and their ACLs are not copied: see `ringmq user key create --from-file`"
            );
            out.add(NONE, "users", count, text);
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
            out.unavailable(
                "offline",
                format!("broker {name} of the source is offline. {}", advice(&name)),
            );
        }
        let (brokers, mut online) = (cx.brokers(), Vec::new());
        if brokers.is_empty() {
            out.unavailable("offline", "the name servers of the source list no broker".to_owned());
        }
        for broker in brokers {
            if let Err(why) = &broker.master {
                out.unavailable(
                    "offline",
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
                used: std::mem::take(&mut left.used),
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

/// Reports the groups that have had consumers, and have no offset on any broker.
fn broadcasts(
    cx: &Context,
    offsets: &AllOffsets<'_>,
    rows: &[GroupComparison],
    out: &mut Comparison,
) {
    let cluster = cx.cluster();
    let committing: HashSet<&str> =
        offsets.values().flat_map(|it| it.all()).map(|(group, ..)| group).collect();
    for group in cluster
        .groups(&cx.options.source.group)
        .into_iter()
        .filter(|group| !committing.contains(group))
    {
        // The first heartbeat of any consumer creates the retry topic, which outlasts the connection.
        let was_used = cluster.configs(&retry_topic(group)).next().is_some()
            || rows.iter().any(|row| row.is_in_source && row.group == group);
        let text = format!(
            "group {group} has had consumers and has no offsets in the source. If it broadcasts, its offsets are on its hosts and stay there"
        );
        out.cannot_tell(places::BROADCAST_OFFSETS, "broadcast", was_used.into(), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_wait_includes_a_check_back_round_if_nothing_else_blocks() {
        let mut found = Comparison::default();
        found.cannot_tell(places::OPEN_TRANSACTIONS, "transactions", 1, String::new());
        found.left_behind(places::TIMERS, "hidden", 1, String::new());
        found.check_back_interval = 2 * WAIT;
        assert_eq!(default_wait(&found, Step::Producers), 3 * WAIT);
        assert_eq!(default_wait(&found, Step::Stop), WAIT);
    }
}
