//! All topics: filtered, sorted and in pages.

use super::groups::{List, Pager, Tab, filtered, kept, sortable};
use super::{Context, Result, Shown, shown};
use crate::cluster::TopicRow;
use crate::prose::Prose;
use crate::table::{Cell, Table};
use crate::text;
use std::cmp::Ordering;
use std::time::Duration;

pub(super) fn show(context: &Context<'_>) -> Result<Shown> {
    let (ask, cluster) = (context.ask, &context.cluster);
    let q = ask.get("q");
    let filter = q.to_lowercase();
    let wants_system = ask.get("show") == "system";
    let found = cluster.topics.iter().filter(|topic| topic.name.to_lowercase().contains(&filter));
    let (system, own): (Vec<&TopicRow>, Vec<_>) = found.partition(|topic| topic.is_of_system());
    let tab = |name: &str, value: &str, rows: &[&TopicRow]| Tab {
        name: name.to_owned(),
        count: text::count(rows.len() as u64),
        link: ask.with("show", value),
        is_here: wants_system != value.is_empty(),
        is_late: false,
    };
    let tabs = vec![tab("Topics", "", &own), tab("System", "system", &system)];
    let mut rows = if wants_system { system } else { own };
    let heads = [
        ("Topic", ""),
        ("Type", "opt"),
        ("In/s", "n"),
        ("Messages", "n opt"),
        ("Stored", "n min"),
        ("Retention", "n opt"),
        ("Groups", "n"),
        ("Slowest group", "n"),
    ];
    let mut table = Table::new("topics", &heads);
    let names = ["name", "", "in", "messages", "stored", "", "groups", "age"];
    let sort = sortable(context, &mut table, &names, "age");
    rows.sort_by(|a, b| order(&sort, a, b));
    let pager = Pager::cut(context, &mut rows);
    for topic in rows {
        let retention = match (topic.retention, cluster.usual_retention()) {
            (Some(own), _) => Cell::from(text::span(own)),
            (None, Some(usual)) => Cell::quiet(text::span(usual)),
            (None, None) => Cell::quiet("default"),
        };
        let is_late = delay(topic) > context.app.config.late_after;
        let slowest = topic.slowest.as_ref().map_or_else(
            || Cell::quiet("–"),
            |(group, delay)| {
                let text = format!("{group} {}", text::age(*delay));
                Cell::from(text).tone(if is_late { "late" } else { "" })
            },
        );
        let row = vec![
            Cell::link(&*topic.name, context.link("topics", &topic.name)),
            Cell::quiet(topic.message_type.to_string()),
            text::rate(topic.arrived).into(),
            text::count(topic.messages).into(),
            text::bytes(topic.bytes).into(),
            retention,
            Cell::count(topic.groups),
            slowest,
        ];
        table.push(&*topic.name, row);
    }
    if q.is_empty() {
        let program = &context.app.config.command;
        table.empty = "No topics yet.".to_owned();
        table.hint = Prose::advice(&format!("`{program} topic create demo` creates one."));
    } else {
        table.empty = format!("No topic contains “{q}”.");
    }
    let command = filtered("topic ls", q);
    let page = List {
        f: context.frame("Topics", &command),
        place: "topics",
        hint: "Filter by name",
        q: q.to_owned(),
        kept: kept(context, &["show", "sort"]),
        tabs,
        table,
        pager,
    };
    shown(&page)
}

fn delay(topic: &TopicRow) -> Duration {
    topic.slowest.as_ref().map_or(Duration::ZERO, |(_, delay)| *delay)
}

/// Numbers fall, names rise.
fn order(sort: &str, a: &TopicRow, b: &TopicRow) -> Ordering {
    let falling = match sort {
        "name" => Ordering::Equal,
        "in" => b.arrived.total_cmp(&a.arrived),
        "messages" => b.messages.cmp(&a.messages),
        "stored" => b.bytes.cmp(&a.bytes),
        "groups" => b.groups.cmp(&a.groups),
        _ => delay(b).cmp(&delay(a)),
    };
    falling.then_with(|| a.name.cmp(&b.name))
}
