//! The overview page, which shows first whether any group is lagging.

use super::attention::{self, FindingNote};
use super::groups::{delay_cell, topics_summary};
use super::{PageContext, PageLayout, PageResponse, Result, page_response};
use crate::chart::{Chart, ChartLine};
use crate::cluster::{BrokerRow, ClusterHealth, GroupLagState, GroupRow, ReplicaSyncState};
use crate::rich_text::RichText;
use crate::table::{HtmlCell, HtmlTable, UsageBar};
use crate::text;
use askama::Template;
use ringmq::SlaveStatus;
use ringmq_inspect::thresholds::DISK_FULL_IN;

/// Maximum number of lagging groups whose cause the page shows.
const LAGGING_MAX: usize = 3;
const SLOWEST_GROUPS_SHOWN: usize = 5;

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    f: PageLayout,
    headline: String,
    detail: String,
    lagging: Vec<LaggingGroupPanel>,
    more: usize,
    is_empty: bool,
    program: String,
    rates: Chart,
    notes: Vec<FindingNote>,
    shows_brokers: bool,
    brokers: HtmlTable,
    groups: HtmlTable,
    all: String,
}

/// The panel for a lagging group, with the cause of its lag.
pub(super) struct LaggingGroupPanel {
    pub(super) title: String,
    pub(super) detail: RichText,
    pub(super) link: String,
    pub(super) name: String,
    /// Text and URL of the link to the remedy, or to the blocking message.
    pub(super) remedy: Option<(&'static str, String)>,
    pub(super) lag: LagSummary,
    pub(super) chart: Chart,
}

/// A group's lag for display: the age of its oldest unconsumed message, its backlog, and the
/// backlog's growth rate.
#[derive(Template)]
#[template(path = "lag-summary.html")]
pub(super) struct LagSummary {
    key: String,
    pub(super) oldest: String,
    pub(super) waiting: String,
    growing: String,
    is_shrinking: bool,
}

impl LagSummary {
    pub(super) fn from_group(group: &GroupRow) -> LagSummary {
        let growing = group.in_rate - group.consume_rate;
        LagSummary {
            key: group.name.to_string(),
            oldest: text::age(group.oldest),
            waiting: text::format_count(group.waiting),
            growing: format!("{}/s", text::rate(growing.abs())),
            is_shrinking: growing < 0.0,
        }
    }
}

/// The longest delay of a group over time.
fn delay_chart(context: &PageContext<'_>, group: &GroupRow) -> Chart {
    let series = context.viewer.poller.queue_lag_time_series(&group.name);
    let mut values = vec![0.0_f64; series.at.len()];
    for line in series.lines.values() {
        values.iter_mut().zip(line).for_each(|(max, value)| *max = max.max(*value));
    }
    let line = ChartLine { name: group.name.to_string(), tone: "hot", values };
    let lag_threshold = context.app.config.lag_threshold;
    Chart::ages("late", "Oldest waiting message", "mini", &series.at, vec![line], lag_threshold)
}

pub(super) fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    let cluster = &context.cluster;
    let count_in =
        |state: GroupLagState| cluster.groups.iter().filter(|group| group.state == state).count();
    let lagging = count_in(GroupLagState::Lagging);
    let keeping_up = count_in(GroupLagState::KeepingUp);
    let unused = count_in(GroupLagState::Unused);
    let is_empty = cluster.topics.iter().all(|topic| topic.is_system());
    let offline: Vec<String> =
        cluster.offline_masters().into_iter().map(|(name, _)| name).collect();
    let is_partial = !offline.is_empty();
    let offline = offline.join(", ");
    let headline = match (lagging, keeping_up) {
        (0, _) if is_partial => format!("The lag on {offline} is unknown"),
        (0, 0) if is_empty => "No topics yet".to_owned(),
        (0, 0) => "No group reads messages".to_owned(),
        (0, _) => "No group is lagging".to_owned(),
        (1, _) => "One group is lagging".to_owned(),
        _ => format!("{lagging} groups are lagging"),
    };
    let slowest = cluster.groups.iter().find(|group| group.state == GroupLagState::KeepingUp);
    let mut detail = match (lagging, slowest) {
        _ if is_partial => format!("No master responds for {offline}, so more messages may wait."),
        (0, Some(slowest)) if slowest.waiting > 0 => {
            let behind = text::age(slowest.oldest);
            format!("The slowest of {keeping_up}, {}, is {behind} behind.", slowest.name)
        }
        (0, _) => String::new(),
        (_, _) if keeping_up == 1 => "1 group is keeping up.".to_owned(),
        _ => format!("{keeping_up} groups are keeping up."),
    };
    match unused {
        0 => {}
        1 => detail += " 1 has had no consumer for a day.",
        _ => detail += &format!(" {unused} have had no consumer for a day."),
    }
    let panels = cluster.lagging_groups().take(LAGGING_MAX).map(|group| {
        let cause = group.cause.as_ref();
        LaggingGroupPanel {
            title: match cause {
                Some(cause) => format!("{} {}", group.name, cause.summary),
                None => format!("{} is lagging", group.name),
            },
            detail: cause.map(RichText::from_cause).unwrap_or_default(),
            link: context.link("groups", &group.name),
            name: group.name.to_string(),
            remedy: match cause.and_then(|cause| cause.message.as_ref()) {
                Some((queue, offset)) => {
                    Some(("Open the message", context.offset_link(queue, *offset)))
                }
                None => context.remedy(cause),
            },
            lag: LagSummary::from_group(group),
            chart: delay_chart(context, group),
        }
    });
    let (at, in_rate, out_rate) = context.viewer.poller.rates();
    let line = |name: &str, tone, values| ChartLine { name: name.to_owned(), tone, values };
    let lines = vec![line("in", "first", in_rate), line("out", "second", out_rate)];
    let page = OverviewPage {
        f: context.layout(&headline, "cluster status").with_charts(),
        headline,
        detail: detail.trim().to_owned(),
        lagging: panels.collect(),
        more: lagging.saturating_sub(LAGGING_MAX),
        is_empty: is_empty && !is_partial,
        program: context.app.config.command.clone(),
        rates: Chart::rates("rates", "Messages per second", &at, lines),
        notes: attention::finding_notes(context),
        shows_brokers: cluster.may_view.brokers,
        brokers: broker_table(context),
        groups: slowest_groups_table(context),
        all: text::format_count(cluster.groups.len() as u64),
    };
    page_response(&page)
}

fn broker_table(context: &PageContext<'_>) -> HtmlTable {
    let heads = [
        ("Broker", ""),
        ("Role", "min"),
        ("In/s", "n min"),
        ("Out/s", "n min"),
        ("Busiest shard", "n"),
        ("Flush p99", "n opt"),
        ("Disk, limit marked", "opt"),
        ("Full in", "n"),
    ];
    let mut table = HtmlTable::new("brokers", &heads);
    let none = || HtmlCell::muted("–");
    let outlier = context.cluster.hot_shard();
    for broker in &context.cluster.brokers {
        let link = format!("{}brokers", context.request.root);
        let slowest = broker.shards.iter().map(|shard| shard.status.flush_p99).max();
        let busiest = broker.shards.iter().map(|shard| shard.busy).max_by(f64::total_cmp);
        let is_outlier = outlier.is_some_and(|(name, ..)| name == broker.name);
        let busy = busiest.map_or_else(none, |busy| {
            HtmlCell::from(format!("{:.0}%", busy * 100.0)).tone(if is_outlier {
                "warn"
            } else {
                ""
            })
        });
        let disk = attention::disk_usage(broker).map_or_else(none, |(full, limit, _)| HtmlCell {
            bar: Some(UsageBar::new(full, limit)),
            ..HtmlCell::from(format!("{full}%"))
        });
        let row = vec![
            HtmlCell::link(&*broker.name, link),
            HtmlCell::muted("master"),
            text::rate(broker.in_rate()).into(),
            text::rate(broker.out_rate()).into(),
            busy,
            slowest.map_or_else(none, |slowest| format_latency(slowest).into()),
            disk,
            broker_state_cell(broker),
        ];
        let row = if broker.unresponsive_since.is_some() {
            row.into_iter().map(grey_out).collect()
        } else {
            row
        };
        table.push(&*broker.name, row);
        for (number, state) in replica_states(&context.cluster.health, &broker.name) {
            let name = format!("{}, replica {number}", broker.name);
            let mut row = vec![HtmlCell::from(&*name), HtmlCell::muted("replica")];
            row.extend(std::iter::repeat_with(none).take(5));
            row.push(state);
            table.push(name, row);
        }
    }
    table
}

/// The slaves of a replica set, online or not, by number.
fn replica_states(health: &ClusterHealth, set: &str) -> Vec<(u32, HtmlCell)> {
    let numbers = health.roster.slaves(set).filter_map(|slave| slave.broker_id.checked_sub(1));
    let online = numbers.map(|number| {
        let state = match health.sync_state(set, number) {
            ReplicaSyncState::InSync => return (number, HtmlCell::muted("in sync")),
            ReplicaSyncState::BehindByBytes(bytes) => format!("{} behind", text::bytes(bytes)),
            ReplicaSyncState::NotFullyConnected | ReplicaSyncState::NoMaster => {
                "not replicating".to_owned()
            }
            ReplicaSyncState::Unknown(_) => "unknown".to_owned(),
        };
        (number, HtmlCell::from(state).tone("warn"))
    });
    let offline = health.roster.offline.iter().filter(|broker| broker.replica_set == set);
    let offline =
        offline.filter_map(|it| Some((it.slave_number?, HtmlCell::from("offline").tone("late"))));
    let mut states: Vec<_> = online.chain(offline).collect();
    states.sort_by_key(|(number, _)| *number);
    states
}

/// The replicas of a broker, each with its status on the shard where it is furthest behind.
pub(super) fn worst_status_per_replica(broker: &BrokerRow) -> Vec<&SlaveStatus> {
    let mut slaves: Vec<_> = broker.shards.iter().flat_map(|shard| &shard.status.slaves).collect();
    slaves.sort_by_key(|slave| (slave.number, std::cmp::Reverse(slave.behind)));
    slaves.dedup_by_key(|slave| slave.number);
    slaves
}

/// Greys out a cell, for the last known metrics of an offline broker.
fn grey_out(cell: HtmlCell) -> HtmlCell {
    if cell.tone.is_empty() { cell.tone("quiet") } else { cell }
}

pub(super) fn format_latency(latency: std::time::Duration) -> String {
    format!("{:.1}ms", latency.as_secs_f64() * 1000.0)
}

/// A cell with the broker's current problem, or else the time until its disk is full.
fn broker_state_cell(broker: &BrokerRow) -> HtmlCell {
    let statuses = || broker.shards.iter().map(|shard| &shard.status);
    if let Some(since) = broker.unresponsive_since {
        return HtmlCell::from(format!("no response since {}", text::time(since))).tone("late");
    }
    if statuses().any(|status| status.failed.is_some() || status.refuses.is_some()) {
        return HtmlCell::from("rejects messages").tone("late");
    }
    if statuses().any(|status| status.drained) {
        return HtmlCell::from("drained").tone("warn");
    }
    match broker.disk_full_in {
        Some(left) if left < DISK_FULL_IN => {
            HtmlCell::from(text::rough_duration(left)).tone("warn")
        }
        Some(left) => HtmlCell::muted(text::rough_duration(left)),
        // The disk is not known to be filling up.
        None => HtmlCell::muted("–"),
    }
}

fn slowest_groups_table(context: &PageContext<'_>) -> HtmlTable {
    let heads = [
        ("Group", ""),
        ("Reads", "opt"),
        ("Queues", "opt"),
        ("Oldest waiting", "n"),
        ("Waiting", "n"),
        ("Out/s", "n min"),
    ];
    let mut table = HtmlTable::new("groups", &heads);
    let active = context.cluster.groups.iter().filter(|group| group.state != GroupLagState::Unused);
    for group in active.take(SLOWEST_GROUPS_SHOWN) {
        let row = vec![
            HtmlCell::link(&*group.name, context.link("groups", &group.name)),
            HtmlCell::muted(topics_summary(group)),
            super::groups::queue_lag_strip_cell(context, group),
            delay_cell(group),
            text::format_count(group.waiting).into(),
            text::rate(group.consume_rate).into(),
        ];
        table.push(&*group.name, row);
    }
    table.empty = "No groups yet. A consumer creates its group when it connects.".to_owned();
    table
}
