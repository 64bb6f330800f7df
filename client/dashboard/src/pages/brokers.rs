//! Brokers and their shards.

use super::overview::{latency, replicas};
use super::{Context, Frame, Result, Shown, Trouble, attention, shown};
use crate::chart::{Chart, Line};
use crate::cluster::BrokerRow;
use crate::table::{Bar, Cell, Table};
use crate::text;
use askama::Template;

#[derive(Template)]
#[template(path = "brokers.html")]
struct Page {
    f: Frame,
    summary: String,
    busy: Chart,
    brokers: Vec<Broker>,
}

struct Broker {
    name: String,
    /// For pages about it.
    link: String,
    is_drained: bool,
    detail: String,
    is_away: bool,
    disk: Option<(Bar, String)>,
    table: Table,
    replicas: Option<Table>,
}

pub(super) fn show(context: &Context<'_>) -> Result<Shown> {
    if !context.cluster.sees.brokers {
        let user = context.visitor.user.as_deref().unwrap_or("NAME");
        let user = text::quoted(user);
        let command = format!("ringmq acl create {user} --allow get --cluster");
        let advice = format!("An administrator can allow it: `{command}`");
        return Err(Trouble::denied("You may not see the brokers", advice));
    }
    let brokers: Vec<Broker> =
        context.cluster.brokers.iter().map(|row| broker(context, row)).collect();
    let away = brokers.iter().filter(|broker| broker.is_away).count();
    let masters = text::counted(brokers.len() as u64, "master");
    let mut summary = match away {
        0 if brokers.len() == 1 => format!("{masters}, online."),
        0 => format!("{masters}, all online."),
        _ => format!("{masters}, {away} offline."),
    };
    let offline = context.cluster.health.roster.offline.iter();
    let lost = offline.filter(|broker| broker.number.is_some()).count() as u64;
    if lost > 0 {
        summary.push_str(&format!(" {} offline.", text::counted(lost, "replica")));
    }
    let f = context.frame("Brokers", "cluster brokers").with_charts();
    shown(&Page { f, summary, busy: busy(context), brokers })
}

/// The busy share of each shard: one that stands out has a name and a colour, the others are one line.
fn busy(context: &Context<'_>) -> Chart {
    let (at, mut lines) = context.visitor.watch.busy();
    let unusual = context.cluster.unusual_shard();
    let named = unusual.and_then(|(broker, shard, ..)| {
        let values = lines.remove(&(broker.to_owned(), shard))?;
        let name = format!("shard {shard} of {broker}");
        Some(Line { name, tone: "near", values })
    });
    let mut merged = vec![0.0_f64; at.len()];
    for values in lines.values() {
        merged.iter_mut().zip(values).for_each(|(most, value)| *most = most.max(*value));
    }
    let name = match (lines.len(), named.is_some()) {
        (1, true) => "1 other".to_owned(),
        (count, true) => format!("{count} others"),
        (1, false) => "1 shard".to_owned(),
        (count, false) => format!("busiest of {count}"),
    };
    let mut drawn =
        vec![Line { name, tone: if named.is_some() { "many" } else { "first" }, values: merged }];
    drawn.extend(named);
    Chart::shares("busy", "Busy share of each shard", &at, drawn)
}

fn broker(context: &Context<'_>, broker: &BrokerRow) -> Broker {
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
    let mut table = Table::new("shards", &heads);
    let unusual = context.cluster.unusual_shard().filter(|(name, ..)| *name == broker.name);
    for shard in &broker.shards {
        let status = &shard.status;
        let cells = vec![
            Cell::from(status.shard.to_string()),
            busy_cell(shard.busy, unusual.is_some_and(|(_, number, ..)| number == status.shard)),
            text::rate(shard.arrived).into(),
            text::rate(shard.sent).into(),
            latency(status.append_p99).into(),
            latency(status.flush_p99).into(),
            text::bytes(status.log_bytes).into(),
            text::count(status.queues.into()).into(),
            text::count(status.connections.into()).into(),
        ];
        table.push(format!("{}/{}", broker.name, status.shard), cells);
    }
    table.empty = "It has not responded since this dashboard was started.".to_owned();
    let heads = [("Replica", ""), ("Address", ""), ("Bytes behind", "n"), ("Behind", "n")];
    let mut copies = Table::new("replicas", &heads);
    // What a silent master last said of its slaves no longer holds.
    for slave in replicas(broker).into_iter().filter(|_| broker.silent_since.is_none()) {
        let tone = if slave.is_in_sync { "" } else { "warn" };
        let cells = vec![
            Cell::from(slave.number.to_string()),
            Cell::quiet(&*slave.address),
            Cell::from(text::bytes(slave.lacks)).tone(tone),
            Cell::from(text::age(slave.behind)).tone(tone),
        ];
        copies.push(format!("{}-{}", broker.name, slave.number), cells);
    }
    let detail = match broker.silent_since {
        Some(since) => format!("no response since {}", text::time(since)),
        None => broker.address.clone(),
    };
    let disk = attention::disk(broker).map(|(full, limit, all)| {
        let text = match broker.full_in {
            Some(left) => format!("{full}% of {}, full in {}", text::bytes(all), text::about(left)),
            None => format!("{full}% of {}, rejects messages at {limit}%", text::bytes(all)),
        };
        (Bar::new(full, limit), text)
    });
    Broker {
        name: broker.name.clone(),
        link: context.link("brokers", &broker.name),
        is_drained: broker.shards.iter().any(|shard| shard.status.drained),
        detail,
        is_away: broker.silent_since.is_some(),
        disk,
        table,
        replicas: (!copies.rows.is_empty()).then_some(copies),
    }
}

fn busy_cell(busy: f64, is_unusual: bool) -> Cell {
    let share = (busy * 100.0).round() as u64;
    let (mark, tone) = if is_unusual { ("near", "warn") } else { ("", "") };
    let bar = Bar { full: share, limit: None, tone: mark };
    Cell { bar: Some(bar), ..Cell::from(format!("{share}%")).tone(tone) }
}
