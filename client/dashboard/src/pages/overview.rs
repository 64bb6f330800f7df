//! The first page: is any group late?

use super::attention::{self, Note};
use super::groups::{delay, reads};
use super::{Context, Frame, Result, Shown, shown};
use crate::chart::{Chart, Line};
use crate::cluster::{BrokerRow, GroupRow, Health, Replication, State};
use crate::prose::Prose;
use crate::table::{Bar, Cell, Table};
use crate::text;
use askama::Template;
use ringmq::SlaveStatus;
use ringmq_inspect::thresholds::DISK_FULL_IN;

/// Late groups whose cause the page shows.
const LATE_MAX: usize = 3;
const SLOWEST: usize = 5;

#[derive(Template)]
#[template(path = "overview.html")]
struct Page {
    f: Frame,
    headline: String,
    detail: String,
    late: Vec<Late>,
    more: usize,
    is_empty: bool,
    program: String,
    rates: Chart,
    notes: Vec<Note>,
    shows_brokers: bool,
    brokers: Table,
    groups: Table,
    all: String,
}

/// A late group, and why it is late.
pub(super) struct Late {
    pub(super) title: String,
    pub(super) detail: Prose,
    pub(super) link: String,
    pub(super) name: String,
    /// The text of a link, and where it leads.
    pub(super) step: Option<(&'static str, String)>,
    pub(super) figures: Figures,
    pub(super) chart: Chart,
}

/// The three numbers that matter of a late group.
#[derive(Template)]
#[template(path = "figures.html")]
pub(super) struct Figures {
    key: String,
    pub(super) oldest: String,
    pub(super) waiting: String,
    growing: String,
    is_shrinking: bool,
}

impl Figures {
    pub(super) fn of(group: &GroupRow) -> Figures {
        let growing = group.arrived - group.finished;
        Figures {
            key: group.name.to_string(),
            oldest: text::age(group.oldest),
            waiting: text::count(group.waiting),
            growing: format!("{}/s", text::rate(growing.abs())),
            is_shrinking: growing < 0.0,
        }
    }
}

/// The longest delay of a group over time.
fn trace(context: &Context<'_>, group: &GroupRow) -> Chart {
    let series = context.visitor.watch.delays(&group.name);
    let mut values = vec![0.0_f64; series.at.len()];
    for line in series.lines.values() {
        values.iter_mut().zip(line).for_each(|(most, value)| *most = most.max(*value));
    }
    let line = Line { name: group.name.to_string(), tone: "hot", values };
    let limit = context.app.config.late_after;
    Chart::ages("late", "Oldest waiting message", "mini", &series.at, vec![line], limit)
}

pub(super) fn show(context: &Context<'_>) -> Result<Shown> {
    let cluster = &context.cluster;
    let of = |state: State| cluster.groups.iter().filter(|group| group.state == state).count();
    let (late, on_time, forgotten) = (of(State::Late), of(State::OnTime), of(State::Forgotten));
    let is_empty = cluster.topics.iter().all(|topic| topic.is_of_system());
    let silent: Vec<String> = cluster.away().into_iter().map(|(name, _)| name).collect();
    let (is_partial, silent) = (!silent.is_empty(), silent.join(", "));
    let headline = match (late, on_time) {
        (0, _) if is_partial => format!("The lag on {silent} is unknown"),
        (0, 0) if is_empty => "No topics yet".to_owned(),
        (0, 0) => "No group reads messages".to_owned(),
        (0, _) => "No group is lagging".to_owned(),
        (1, _) => "One group is lagging".to_owned(),
        _ => format!("{late} groups are lagging"),
    };
    let slowest = cluster.groups.iter().find(|group| group.state == State::OnTime);
    let mut detail = match (late, slowest) {
        _ if is_partial => format!("No master responds for {silent}, so more messages may wait."),
        (0, Some(slowest)) if slowest.waiting > 0 => {
            let behind = text::age(slowest.oldest);
            format!("The slowest of {on_time}, {}, is {behind} behind.", slowest.name)
        }
        (0, _) => String::new(),
        (_, _) if on_time == 1 => "1 group is keeping up.".to_owned(),
        _ => format!("{on_time} groups are keeping up."),
    };
    match forgotten {
        0 => {}
        1 => detail += " 1 has had no consumer for a day.",
        _ => detail += &format!(" {forgotten} have had no consumer for a day."),
    }
    let shown_late = cluster.late().take(LATE_MAX).map(|group| {
        let cause = group.cause.as_ref();
        Late {
            title: match cause {
                Some(cause) => format!("{} {}", group.name, cause.summary),
                None => format!("{} is lagging", group.name),
            },
            detail: cause.map(Prose::detail_of).unwrap_or_default(),
            link: context.link("groups", &group.name),
            name: group.name.to_string(),
            step: match cause.and_then(|cause| cause.message.as_ref()) {
                Some((queue, offset)) => Some(("Open the message", context.place(queue, *offset))),
                None => context.step(cause),
            },
            figures: Figures::of(group),
            chart: trace(context, group),
        }
    });
    let (at, arrived, sent) = context.visitor.watch.rates();
    let line = |name: &str, tone, values| Line { name: name.to_owned(), tone, values };
    let lines = vec![line("in", "first", arrived), line("out", "second", sent)];
    let page = Page {
        f: context.frame(&headline, "cluster status").with_charts(),
        headline,
        detail: detail.trim().to_owned(),
        late: shown_late.collect(),
        more: late.saturating_sub(LATE_MAX),
        is_empty: is_empty && !is_partial,
        program: context.app.config.command.clone(),
        rates: Chart::rates("rates", "Messages per second", &at, lines),
        notes: attention::notes(context),
        shows_brokers: cluster.sees.brokers,
        brokers: brokers(context),
        groups: groups(context),
        all: text::count(cluster.groups.len() as u64),
    };
    shown(&page)
}

fn brokers(context: &Context<'_>) -> Table {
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
    let mut table = Table::new("brokers", &heads);
    let none = || Cell::quiet("–");
    let unusual = context.cluster.unusual_shard();
    for broker in &context.cluster.brokers {
        let link = format!("{}brokers", context.ask.root);
        let slowest = broker.shards.iter().map(|shard| shard.status.flush_p99).max();
        let busiest = broker.shards.iter().map(|shard| shard.busy).max_by(f64::total_cmp);
        let is_unusual = unusual.is_some_and(|(name, ..)| name == broker.name);
        let busy = busiest.map_or_else(none, |busy| {
            Cell::from(format!("{:.0}%", busy * 100.0)).tone(if is_unusual { "warn" } else { "" })
        });
        let disk = attention::disk(broker).map_or_else(none, |(full, limit, _)| Cell {
            bar: Some(Bar::new(full, limit)),
            ..Cell::from(format!("{full}%"))
        });
        let row = vec![
            Cell::link(&*broker.name, link),
            Cell::quiet("master"),
            text::rate(broker.arrived()).into(),
            text::rate(broker.sent()).into(),
            busy,
            slowest.map_or_else(none, |slowest| latency(slowest).into()),
            disk,
            state(broker),
        ];
        let row =
            if broker.silent_since.is_some() { row.into_iter().map(greyed).collect() } else { row };
        table.push(&*broker.name, row);
        for (number, state) in replica_states(&context.cluster.health, &broker.name) {
            let name = format!("{}, replica {number}", broker.name);
            let mut row = vec![Cell::from(&*name), Cell::quiet("replica")];
            row.extend(std::iter::repeat_with(none).take(5));
            row.push(state);
            table.push(name, row);
        }
    }
    table
}

/// The slaves of a replica set, online or not, by number.
fn replica_states(health: &Health, set: &str) -> Vec<(u32, Cell)> {
    let numbers = health.roster.slaves(set).filter_map(|slave| slave.broker_id.checked_sub(1));
    let online = numbers.map(|number| {
        let state = match health.replication(set, number) {
            Replication::InSync => return (number, Cell::quiet("in sync")),
            Replication::Behind(lacks) => format!("{} behind", text::bytes(lacks)),
            Replication::Detached | Replication::NoMaster => "not replicating".to_owned(),
            Replication::Unknown(_) => "unknown".to_owned(),
        };
        (number, Cell::from(state).tone("warn"))
    });
    let offline = health.roster.offline.iter().filter(|broker| broker.set == set);
    let offline = offline.filter_map(|it| Some((it.number?, Cell::from("offline").tone("late"))));
    let mut states: Vec<_> = online.chain(offline).collect();
    states.sort_by_key(|(number, _)| *number);
    states
}

/// The replicas of a broker. Each shard has the same ones: the one that is furthest behind counts.
pub(super) fn replicas(broker: &BrokerRow) -> Vec<&SlaveStatus> {
    let mut slaves: Vec<_> = broker.shards.iter().flat_map(|shard| &shard.status.slaves).collect();
    slaves.sort_by_key(|slave| (slave.number, std::cmp::Reverse(slave.behind)));
    slaves.dedup_by_key(|slave| slave.number);
    slaves
}

/// A broker that is away has its last figures in grey.
fn greyed(cell: Cell) -> Cell {
    if cell.tone.is_empty() { cell.tone("quiet") } else { cell }
}

pub(super) fn latency(of: std::time::Duration) -> String {
    format!("{:.1}ms", of.as_secs_f64() * 1000.0)
}

/// When the disk is full, or what is wrong already.
fn state(broker: &BrokerRow) -> Cell {
    let statuses = || broker.shards.iter().map(|shard| &shard.status);
    if let Some(since) = broker.silent_since {
        return Cell::from(format!("no response since {}", text::time(since))).tone("late");
    }
    if statuses().any(|status| status.failed.is_some() || status.refuses.is_some()) {
        return Cell::from("rejects messages").tone("late");
    }
    if statuses().any(|status| status.drained) {
        return Cell::from("drained").tone("warn");
    }
    match broker.full_in {
        Some(left) if left < DISK_FULL_IN => Cell::from(text::about(left)).tone("warn"),
        Some(left) => Cell::quiet(text::about(left)),
        // It does not fill.
        None => Cell::quiet("–"),
    }
}

fn groups(context: &Context<'_>) -> Table {
    let heads = [
        ("Group", ""),
        ("Reads", "opt"),
        ("Queues", "opt"),
        ("Oldest waiting", "n"),
        ("Waiting", "n"),
        ("Out/s", "n min"),
    ];
    let mut table = Table::new("groups", &heads);
    let used = context.cluster.groups.iter().filter(|group| group.state != State::Forgotten);
    for group in used.take(SLOWEST) {
        let row = vec![
            Cell::link(&*group.name, context.link("groups", &group.name)),
            Cell::quiet(reads(group)),
            super::groups::strip(context, group),
            delay(group),
            text::count(group.waiting).into(),
            text::rate(group.finished).into(),
        ];
        table.push(&*group.name, row);
    }
    table.empty = "No groups yet. A consumer creates its group when it connects.".to_owned();
    table
}
