//! All groups: filtered, sorted and in pages.

use super::{Context, Frame, Result, Shown, shown};
use crate::cluster::{GroupRow, State};
use crate::strip::Strip;
use crate::table::{Cell, Table};
use crate::text;
use askama::Template;
use std::cmp::Ordering;

pub(super) use super::Pager;

#[derive(Template)]
#[template(path = "list.html")]
pub(super) struct List {
    pub(super) f: Frame,
    pub(super) place: &'static str,
    /// What the filter looks at.
    pub(super) hint: &'static str,
    pub(super) q: String,
    /// Kept when the filter changes.
    pub(super) kept: Vec<(&'static str, String)>,
    pub(super) tabs: Vec<Tab>,
    pub(super) table: Table,
    pub(super) pager: Pager,
}

pub(super) struct Tab {
    pub(super) name: String,
    pub(super) count: String,
    pub(super) link: String,
    pub(super) is_here: bool,
    pub(super) is_late: bool,
}

/// Most tabs on each side of the chosen one.
const TABS_BESIDE: usize = 6;

/// The tabs around the chosen one. Choosing the first or the last shows further ones.
pub(super) fn nearby(tabs: &[Tab]) -> &[Tab] {
    let here = tabs.iter().position(|tab| tab.is_here).unwrap_or(0);
    let end = (here.max(TABS_BESIDE) + TABS_BESIDE + 1).min(tabs.len());
    &tabs[end.saturating_sub(2 * TABS_BESIDE + 1)..end]
}

/// Makes the headings of sortable columns links, and marks the one that sorts. `names` are the
/// values of `sort`, empty for columns that do not sort.
pub(super) fn sortable(
    context: &Context<'_>,
    table: &mut Table,
    names: &[&str],
    default: &str,
) -> String {
    let asked = context.ask.get("sort");
    let sort = if names.contains(&asked) && !asked.is_empty() { asked } else { default };
    for (head, name) in table.heads.iter_mut().zip(names) {
        if !name.is_empty() {
            head.link = Some(context.ask.with("sort", if *name == default { "" } else { name }));
            head.is_sorted = *name == sort;
        }
    }
    sort.to_owned()
}

/// What a group reads, in a few words.
pub(super) fn reads(group: &GroupRow) -> String {
    let topics: Vec<&str> = group.topics.keys().map(String::as_str).collect();
    match topics.as_slice() {
        [] => "–".to_owned(),
        [a, b] if a.len() + b.len() < 24 => format!("{a}, {b}"),
        [one] => (*one).to_owned(),
        [one, more @ ..] => format!("{one} + {}", more.len()),
    }
}

/// The age of the oldest message that waits.
pub(super) fn delay(group: &GroupRow) -> Cell {
    let tone = if group.is_late() { "late" } else { "" };
    Cell { trend: group.trend, ..Cell::from(text::age(group.oldest)).tone(tone) }
}

pub(super) fn strip(context: &Context<'_>, group: &GroupRow) -> Cell {
    match group.queues.is_empty() {
        true => Cell::quiet("–"),
        false => Cell::strip(Strip::small(&group.delays(), context.app.config.late_after)),
    }
}

fn has(group: &GroupRow, filter: &str) -> bool {
    let contains = |text: &str| text.to_lowercase().contains(filter);
    contains(&group.name) || group.topics.keys().any(|topic| contains(topic))
}

pub(super) fn show(context: &Context<'_>) -> Result<Shown> {
    let (ask, cluster) = (context.ask, &context.cluster);
    let q = ask.get("q");
    let filter = q.to_lowercase();
    let found: Vec<&GroupRow> =
        cluster.groups.iter().filter(|group| filter.is_empty() || has(group, &filter)).collect();
    let chosen = match ask.get("show") {
        "late" => Some(State::Late),
        "on-time" => Some(State::OnTime),
        "unused" => Some(State::Forgotten),
        _ => None,
    };
    let tab = |(name, value, state): (&str, &str, Option<State>)| {
        let of =
            found.iter().filter(|group| state.is_none_or(|state| group.state == state)).count();
        Tab {
            name: name.to_owned(),
            count: text::count(of as u64),
            link: ask.with("show", value),
            is_here: state == chosen,
            is_late: state == Some(State::Late) && of > 0,
        }
    };
    let tabs = [
        ("All", "", None),
        ("Lagging", "late", Some(State::Late)),
        ("Keeping up", "on-time", Some(State::OnTime)),
        ("No consumer", "unused", Some(State::Forgotten)),
    ];
    let tabs = tabs.map(tab).into();
    let mut rows = found;
    rows.retain(|group| chosen.is_none_or(|state| group.state == state));
    let heads = [
        ("Group", ""),
        ("Reads", "opt"),
        ("Queues", "opt"),
        ("Oldest waiting", "n"),
        ("Waiting", "n"),
        ("Out/s", "n min"),
        ("Consumers", "n opt"),
        ("Retrying", "n opt"),
        ("Dead letters", "n min"),
    ];
    let mut table = Table::new("groups", &heads);
    let names = ["name", "", "", "age", "waiting", "out", "consumers", "retrying", "dead"];
    let sort = sortable(context, &mut table, &names, "age");
    rows.sort_by(|a, b| order(&sort, a, b));
    let pager = Pager::cut(context, &mut rows);
    for group in rows {
        let row = vec![
            Cell::link(&*group.name, context.link("groups", &group.name)),
            Cell::quiet(reads(group)),
            strip(context, group),
            delay(group),
            text::count(group.waiting).into(),
            text::rate(group.finished).into(),
            Cell::count(group.consumers.len() as u64),
            Cell::count(group.retrying),
            Cell {
                link: (group.dead_letters > 0).then(|| {
                    format!("{}dead-letters?group={}", ask.root, text::encoded(&group.name))
                }),
                ..Cell::count(group.dead_letters)
            },
        ];
        table.push(&*group.name, row);
    }
    table.empty = match (q, cluster.groups.is_empty()) {
        (_, true) => "No groups yet. A consumer creates its group when it connects.".to_owned(),
        ("", _) => "No such group.".to_owned(),
        _ => format!("No group or topic contains “{q}”."),
    };
    let command = filtered("group ls", q);
    let page = List {
        f: context.frame("Groups", &command),
        place: "groups",
        hint: "Filter by group or topic",
        q: q.to_owned(),
        kept: kept(context, &["show", "sort"]),
        tabs,
        table,
        pager,
    };
    shown(&page)
}

/// The command that prints the same lines of a list.
pub(super) fn filtered(list: &str, q: &str) -> String {
    match q {
        "" => list.to_owned(),
        _ => format!("{list} | grep -i -e {} || true", text::quoted(q)),
    }
}

/// Parameters that stay when the filter changes.
pub(super) fn kept(context: &Context<'_>, names: &[&'static str]) -> Vec<(&'static str, String)> {
    let of = |name: &&'static str| (*name, context.ask.get(name).to_owned());
    names.iter().map(of).filter(|(_, value)| !value.is_empty()).collect()
}

/// Numbers fall, names rise.
fn order(sort: &str, a: &GroupRow, b: &GroupRow) -> Ordering {
    let by_name = || a.name.cmp(&b.name);
    let falling = match sort {
        "name" => Ordering::Equal,
        "waiting" => b.waiting.cmp(&a.waiting),
        "out" => b.finished.total_cmp(&a.finished),
        "consumers" => b.consumers.len().cmp(&a.consumers.len()),
        "retrying" => b.retrying.cmp(&a.retrying),
        "dead" => b.dead_letters.cmp(&a.dead_letters),
        _ => b.oldest.cmp(&a.oldest),
    };
    falling.then_with(by_name)
}
