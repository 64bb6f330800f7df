//! Brokers and their shards.

use super::overview::{format_latency, worst_status_per_replica};
use super::{PageContext, PageError, PageLayout, PageResponse, Result, attention, page_response};
use crate::chart::{Chart, ChartLine};
use crate::cluster::BrokerRow;
use crate::table::{HtmlCell, HtmlTable, UsageBar};
use crate::text;
use askama::Template;

#[derive(Template)]
#[template(path = "brokers.html")]
struct BrokersPage {
    f: PageLayout,
    summary: String,
    busy: Chart,
    brokers: Vec<BrokerSection>,
}

struct BrokerSection {
    name: String,
    /// URL prefix of the broker's subpages.
    link: String,
    is_drained: bool,
    detail: String,
    is_offline: bool,
    disk: Option<(UsageBar, String)>,
    table: HtmlTable,
    replicas: Option<HtmlTable>,
}

pub(super) fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    if !context.cluster.may_view.brokers {
        let user = context.viewer.user.as_deref().unwrap_or("NAME");
        let user = text::shell_quote(user);
        let command = format!("ringmq acl create {user} --allow get --cluster");
        let advice = format!("An administrator can allow it: `{command}`");
        return Err(PageError::forbidden("You may not see the brokers", advice));
    }
    let brokers: Vec<BrokerSection> =
        context.cluster.brokers.iter().map(|row| broker_section(context, row)).collect();
    let offline_masters = brokers.iter().filter(|broker| broker.is_offline).count();
    let masters = text::pluralize(brokers.len() as u64, "master");
    let mut summary = match offline_masters {
        0 if brokers.len() == 1 => format!("{masters}, online."),
        0 => format!("{masters}, all online."),
        _ => format!("{masters}, {offline_masters} offline."),
    };
    let offline = context.cluster.health.roster.offline.iter();
    let offline_replicas = offline.filter(|broker| broker.slave_number.is_some()).count() as u64;
    if offline_replicas > 0 {
        summary.push_str(&format!(" {} offline.", text::pluralize(offline_replicas, "replica")));
    }
    let f = context.layout("Brokers", "cluster brokers").with_charts();
    page_response(&BrokersPage { f, summary, busy: utilization_chart(context), brokers })
}

/// Charts shard utilization. An outlier gets its own line; the others are merged into their
/// maximum.
fn utilization_chart(context: &PageContext<'_>) -> Chart {
    let (at, mut lines) = context.viewer.poller.shard_utilization();
    let outlier = context.cluster.hot_shard();
    let named = outlier.and_then(|(broker, shard, ..)| {
        let values = lines.remove(&(broker.to_owned(), shard))?;
        let name = format!("shard {shard} of {broker}");
        Some(ChartLine { name, tone: "near", values })
    });
    let mut merged = vec![0.0_f64; at.len()];
    for values in lines.values() {
        merged.iter_mut().zip(values).for_each(|(max, value)| *max = max.max(*value));
    }
    let name = match (lines.len(), named.is_some()) {
        (1, true) => "1 other".to_owned(),
        (count, true) => format!("{count} others"),
        (1, false) => "1 shard".to_owned(),
        (count, false) => format!("busiest of {count}"),
    };
    let mut drawn = vec![ChartLine {
        name,
        tone: if named.is_some() { "many" } else { "first" },
        values: merged,
    }];
    drawn.extend(named);
    Chart::percentages("busy", "Busy share of each shard", &at, drawn)
}

fn broker_section(context: &PageContext<'_>, broker: &BrokerRow) -> BrokerSection {
    let heads = [
        ("Shard", ""),
        ("Busy", ""),
        ("In/s", "n"),
        ("Out/s", "n"),
        ("Store p99", "n min"),
        ("Flush p99", "n opt"),
        ("Stored", "n min"),
        ("Queues", "n opt"),
        ("Connections", "n opt"),
    ];
    let mut table = HtmlTable::new("shards", &heads);
    let outlier = context.cluster.hot_shard().filter(|(name, ..)| *name == broker.name);
    for shard in &broker.shards {
        let status = &shard.status;
        let cells = vec![
            HtmlCell::from(status.shard.to_string()),
            utilization_cell(
                shard.busy,
                outlier.is_some_and(|(_, number, ..)| number == status.shard),
            ),
            text::rate(shard.in_rate).into(),
            text::rate(shard.out_rate).into(),
            format_latency(status.append_p99).into(),
            format_latency(status.flush_p99).into(),
            text::bytes(status.log_bytes).into(),
            text::format_count(status.queues.into()).into(),
            text::format_count(status.connections.into()).into(),
        ];
        table.push(format!("{}/{}", broker.name, status.shard), cells);
    }
    table.empty = "It has not responded since this dashboard was started.".to_owned();
    let heads = [("Replica", ""), ("Address", ""), ("Bytes behind", "n"), ("Behind", "n")];
    let mut replica_table = HtmlTable::new("replicas", &heads);
    // The replica status from an unresponsive master is stale.
    for slave in
        worst_status_per_replica(broker).into_iter().filter(|_| broker.unresponsive_since.is_none())
    {
        let tone = if slave.is_in_sync { "" } else { "warn" };
        let cells = vec![
            HtmlCell::from(slave.number.to_string()),
            HtmlCell::muted(&*slave.address),
            HtmlCell::from(text::bytes(slave.lacks)).tone(tone),
            HtmlCell::from(text::age(slave.behind)).tone(tone),
        ];
        replica_table.push(format!("{}-{}", broker.name, slave.number), cells);
    }
    let detail = match broker.unresponsive_since {
        Some(since) => format!("no response since {}", text::time(since)),
        None => broker.address.clone(),
    };
    let disk = attention::disk_usage(broker).map(|(full, limit, total)| {
        let text = match broker.disk_full_in {
            Some(left) => {
                format!("{full}% of {}, full in {}", text::bytes(total), text::rough_duration(left))
            }
            None => format!("{full}% of {}, rejects messages at {limit}%", text::bytes(total)),
        };
        (UsageBar::new(full, limit), text)
    });
    BrokerSection {
        name: broker.name.clone(),
        link: context.link("brokers", &broker.name),
        is_drained: broker.shards.iter().any(|shard| shard.status.drained),
        detail,
        is_offline: broker.unresponsive_since.is_some(),
        disk,
        table,
        replicas: (!replica_table.rows.is_empty()).then_some(replica_table),
    }
}

fn utilization_cell(busy: f64, is_outlier: bool) -> HtmlCell {
    let share = (busy * 100.0).round() as u64;
    let (mark, tone) = if is_outlier { ("near", "warn") } else { ("", "") };
    let bar = UsageBar { full: share, limit: None, tone: mark };
    HtmlCell { bar: Some(bar), ..HtmlCell::from(format!("{share}%")).tone(tone) }
}
