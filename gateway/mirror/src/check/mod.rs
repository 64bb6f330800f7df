//! Compares both clusters, and says whether the next step of a migration is safe.
//!
//! Invariants:
//! - what cannot be read is a finding against every step;
//! - a round reads the source's pending messages before it reads the ends of the queues, so a
//!   message that is delivered meanwhile is in one of the two. While the source moves it, it can be
//!   in neither, so the later steps need two safe rounds in a row.

mod groups;
mod inventory;
mod messages;
mod places;
mod report;
mod topics;

pub use places::{PlaceVerdict, SourcePlace};
pub use report::{
    ClusterComparison, GroupComparison, MigrationFinding, MigrationStep, TopicComparison,
};

use super::MirrorOptions;
use super::cluster::{SourceBroker, SourceCluster};
use super::context::MirrorContext;
use super::errors::is_permanent;
use super::failures::{FailedMessage, FailedMessageScanner, SourceGroup};
use super::groups::{OffsetsByBroker, groups_connected_to_target, topics_by_group};
use super::ledger::{self, MirrorLedger};
use super::pending::PendingMessages;
use super::source::SourceConnection;
use groups::{GroupOffsetsAtCheckStart, UncopiedFailedMessages};
use inventory::UncopyableDataInspector;
use messages::QueueComparison;
use report::{LATER_STEPS, NO_STEPS};
use ringmq::{Client, Queue};
use ringmq_schema::names::retry_topic;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The source counts as unused after this time without a new message or a commit.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// How long a check waits by default. One check-back round of the source is added if only that is missing.
const DEFAULT_WAIT: Duration = Duration::from_secs(30);

/// The state that a migration check keeps between its rounds.
#[derive(Default)]
struct MigrationCheckState {
    scans_by_broker: BTreeMap<String, (PendingMessages, FailedMessageScanner)>,
    comparisons_by_topic: HashMap<String, BTreeMap<Queue, QueueComparison>>,
    initial_offsets: GroupOffsetsAtCheckStart,
    uncopied_by_group: HashMap<String, UncopiedFailedMessages>,
    /// By topic or group: a number that changes while it is used in the source, and when it last
    /// changed.
    source_activity: HashMap<(bool, String), (i64, Option<Instant>)>,
}

pub(super) async fn run_check(
    options: &MirrorOptions,
    client: &Client,
    step: MigrationStep,
    wait: Option<Duration>,
    accepted_losses: &[SourcePlace],
) -> anyhow::Result<ClusterComparison> {
    let called_at = Instant::now();
    // A mirror may be starting.
    while !MirrorLedger::exists(client).await? {
        anyhow::ensure!(
            called_at.elapsed() < wait.unwrap_or(DEFAULT_WAIT),
            "no mirror has run in this cluster: it has no topic {}",
            ledger::LEDGER_TOPIC
        );
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    let cx = MirrorContext::open(options, client).await?;
    let mut rounds = MigrationCheckState::default();
    // The first round takes as long as reading all messages does, so the time counts after it.
    let mut first_round_end = None;
    let mut was_safe = false;
    loop {
        let mut out = ClusterComparison::default();
        let observed_for =
            first_round_end.map(|first_round_end: Instant| first_round_end.elapsed());
        match rounds.run_round(&cx, &mut out).await {
            Err(error) if is_permanent(&error) => return Err(error),
            Err(error) => out.add_unavailable("unreachable", format!("{error:#}")),
            Ok(()) => {}
        }
        let observed_for = observed_for.unwrap_or_default();
        out.waive_findings(accepted_losses);
        let is_safe = out.is_safe(step);
        let is_final = match is_safe {
            true => step == MigrationStep::Consumers || was_safe && observed_for >= QUIET_PERIOD,
            false => observed_for >= wait.unwrap_or_else(|| default_wait(&out, step)),
        };
        if is_final {
            return Ok(out);
        }
        was_safe = is_safe;
        first_round_end.get_or_insert_with(Instant::now);
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

fn default_wait(comparison: &ClusterComparison, step: MigrationStep) -> Duration {
    let mut blocking = comparison.findings.iter().filter(|it| it.blocked_steps.contains(&step));
    match blocking.all(|it| it.waivable_as == Some(places::OPEN_TRANSACTIONS)) {
        true => DEFAULT_WAIT + comparison.check_back_interval,
        false => DEFAULT_WAIT,
    }
}

impl MigrationCheckState {
    async fn run_round(
        &mut self,
        cx: &MirrorContext,
        out: &mut ClusterComparison,
    ) -> anyhow::Result<()> {
        cx.refresh_source().await?;
        let cluster = cx.source_cluster();
        let chosen = cluster.chosen_topics(&cx.options.topics);
        let online = self.scan_online_brokers(cx, out).await?;
        let pending_of = |broker: &SourceBroker| &self.scans_by_broker[&broker.name].0;
        let waiting: BTreeMap<_, _> =
            online.iter().map(|(broker, _)| (&*broker.name, pending_of(broker))).collect();
        let offsets =
            waiting.iter().map(|(broker, waiting)| (*broker, &waiting.committed_offsets)).collect();
        let consumed = topics_by_group(cx, &cluster, &offsets);
        let groups = &consumed.keys().copied().collect();
        for (broker, link) in &online {
            let waiting = pending_of(broker);
            UncopyableDataInspector {
                options: &cx.options,
                mirrored_topics: &chosen,
                mirrored_groups: groups,
                broker,
                connection: link,
                pending: waiting,
            }
            .report(out)
            .await?;
        }
        let mut found = HashMap::new();
        for &topic in &chosen {
            let compared = self.comparisons_by_topic.entry(topic.to_owned()).or_default();
            found.insert(
                topic,
                topics::check_topic(cx, &cluster, topic, compared, &waiting, out).await?,
            );
            let delayed = waiting.values().filter_map(|it| it.delayed_arrivals_by_topic.get(topic));
            let sent = delayed
                .copied()
                .chain(compared.values().map(|it| it.arrivals_since_start))
                .sum::<u64>();
            let is_used = is_recently_active(&mut self.source_activity, false, topic, sent as i64);
            out.raise_verdict(places::PRODUCERS, PlaceVerdict::LeftBehind, is_used.into());
            out.add_finding(
                LATER_STEPS,
                "producers",
                is_used.into(),
                format!("producers still send to topic {topic} in the source"),
            );
        }
        let in_target = groups_connected_to_target(cx).await?;
        let mut rows = Vec::new();
        for (group, topics) in consumed {
            let sums = waiting
                .values()
                .flat_map(|it| it.committed_offsets.offset_sums_by_group_topic())
                .filter(|(offset_group, ..)| *offset_group == group);
            let mut is_in_source = is_recently_active(
                &mut self.source_activity,
                true,
                group,
                sums.fold(0, |all, (.., sum)| sum.wrapping_add(all)),
            );
            for (_, link) in &online {
                is_in_source = is_in_source || link.has_consumers(group).await?;
            }
            let mut row = GroupComparison {
                group: group.to_owned(),
                has_source_consumers: is_in_source,
                has_target_consumers: in_target.contains(group),
                ..Default::default()
            };
            out.add_finding(
                LATER_STEPS,
                "consumers",
                is_in_source.into(),
                format!("group {group} still has consumers in the source"),
            );
            if cluster.group_settings(group).orderly {
                groups::check_orderly(cx, group, out).await?;
            }
            for topic in topics {
                groups::check_offsets(
                    cx,
                    topic,
                    &found[topic],
                    &offsets,
                    &mut self.initial_offsets,
                    &mut row,
                    out,
                )
                .await?;
            }
            rows.push(row);
        }
        // An offline broker may have their offsets, and blocks every step by itself.
        if online.len() == cx.source_brokers().len() && cx.vanished_brokers().is_empty() {
            report_broadcast_groups(cx, &offsets, &rows, out);
        }
        self.count_uncopied_failures(cx, &cluster, &chosen, &online, &mut rows, out).await?;
        out.groups = rows;
        if let Some((_, link)) = online.first() {
            let count = link.user_count().await;
            let text = format!(
                "{count} users of the source and their ACLs are not copied: see `ringmq user key create --from-file`"
            );
            out.add_finding(NO_STEPS, "users", count, text);
        }
        Ok(())
    }

    /// Reads the pending messages of each source broker. Returns the brokers that respond.
    async fn scan_online_brokers(
        &mut self,
        cx: &MirrorContext,
        out: &mut ClusterComparison,
    ) -> anyhow::Result<Vec<(SourceBroker, Rc<SourceConnection>)>> {
        let advice = |name: &str| {
            format!("What it has is unknown. If it will not return, add --removed-broker {name}")
        };
        for name in cx.vanished_brokers() {
            out.add_unavailable(
                "offline",
                format!("broker {name} of the source is offline. {}", advice(&name)),
            );
        }
        let brokers = cx.source_brokers();
        let mut online = Vec::new();
        if brokers.is_empty() {
            out.add_unavailable(
                "offline",
                "the name servers of the source list no broker".to_owned(),
            );
        }
        for broker in brokers {
            if let Err(reason) = &broker.master_address {
                out.add_unavailable(
                    "offline",
                    format!(
                        "broker {} of the source {reason}. {}",
                        broker.name,
                        advice(&broker.name)
                    ),
                );
                continue;
            }
            let link = broker.connection(&cx.source_connections).await?;
            let (waiting, failures) = self.scans_by_broker.entry(broker.name.clone()).or_default();
            if !waiting.is_from_connection(&link) {
                // Another master may have other messages at the same offsets.
                *failures = FailedMessageScanner::default();
                self.comparisons_by_topic
                    .values_mut()
                    .for_each(|queues| queues.retain(|from, _| *from.broker != broker.name));
            }
            waiting.update(&link, &broker).await?;
            online.push((broker, link));
        }
        Ok(online)
    }

    /// Counts the retries and dead letters of each group that are only in the source.
    async fn count_uncopied_failures(
        &mut self,
        cx: &MirrorContext,
        cluster: &SourceCluster,
        chosen: &BTreeSet<&str>,
        online: &[(SourceBroker, Rc<SourceConnection>)],
        rows: &mut [GroupComparison],
        out: &mut ClusterComparison,
    ) -> anyhow::Result<()> {
        for uncopied in self.uncopied_by_group.values_mut() {
            *uncopied = UncopiedFailedMessages {
                abandoned: std::mem::take(&mut uncopied.abandoned),
                used_places: std::mem::take(&mut uncopied.used_places),
                ..UncopiedFailedMessages::default()
            };
        }
        for (broker, link) in online {
            let Some((waiting, failures)) = self.scans_by_broker.get_mut(&broker.name) else {
                continue;
            };
            let reviving = waiting.pops_awaiting_revive(link, broker).await?;
            for GroupComparison { group: name, .. } in &*rows {
                let group = SourceGroup { name, cluster, broker, connection: link };
                let uncopied = self.uncopied_by_group.entry(name.clone()).or_default();
                uncopied.pops_being_revived +=
                    reviving.keys().filter(|popped| popped.group == *name).count() as u64;
                let mut count = async |failure: FailedMessage| {
                    uncopied.count_if_uncopied(cx, name, chosen, &failure).await
                };
                failures.visit_retries(group, waiting, &mut count).await?;
                failures.visit_dead_letters(group, &mut count).await?;
            }
        }
        for row in rows {
            self.uncopied_by_group.entry(row.group.clone()).or_default().report(row, out);
        }
        Ok(())
    }
}

/// Records the activity counter of a topic or group, and returns whether it has changed within
/// [`QUIET_PERIOD`].
fn is_recently_active(
    activity: &mut HashMap<(bool, String), (i64, Option<Instant>)>,
    is_group: bool,
    name: &str,
    counter: i64,
) -> bool {
    let (known, changed) = activity.entry((is_group, name.to_owned())).or_insert((counter, None));
    if *known != counter {
        (*known, *changed) = (counter, Some(Instant::now()));
    }
    changed.is_some_and(|changed| changed.elapsed() < QUIET_PERIOD)
}

/// Reports the groups that have had consumers, and have no offset on any broker.
fn report_broadcast_groups(
    cx: &MirrorContext,
    offsets: &OffsetsByBroker<'_>,
    rows: &[GroupComparison],
    out: &mut ClusterComparison,
) {
    let cluster = cx.source_cluster();
    let committing: HashSet<&str> = offsets
        .values()
        .flat_map(|it| it.offset_sums_by_group_topic())
        .map(|(group, ..)| group)
        .collect();
    for group in cluster
        .mirrorable_groups(&cx.options.source.group)
        .into_iter()
        .filter(|group| !committing.contains(group))
    {
        // The first heartbeat of any consumer creates the retry topic, which outlasts the connection.
        let was_used = cluster.topic_configs(&retry_topic(group)).next().is_some()
            || rows.iter().any(|row| row.has_source_consumers && row.group == group);
        let text = format!(
            "group {group} has had consumers and has no offsets in the source. If it broadcasts, its offsets are on its hosts and stay there"
        );
        out.add_unverifiable(places::BROADCAST_OFFSETS, "broadcast", was_used.into(), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_wait_includes_a_check_back_round_if_nothing_else_blocks() {
        let mut found = ClusterComparison::default();
        found.add_unverifiable(places::OPEN_TRANSACTIONS, "transactions", 1, String::new());
        found.add_left_behind(places::TIMERS, "hidden", 1, String::new());
        found.check_back_interval = 2 * DEFAULT_WAIT;
        assert_eq!(default_wait(&found, MigrationStep::Producers), 3 * DEFAULT_WAIT);
        assert_eq!(default_wait(&found, MigrationStep::Stop), DEFAULT_WAIT);
    }
}
