//! The list of consumer groups, with filtering, sorting and pagination.

use super::{PageContext, PageLayout, PageResponse, Result, page_response};
use crate::cluster::{GroupLagState, GroupRow};
use crate::strip::QueueLagStrip;
use crate::table::{HtmlCell, HtmlTable, ROWS_PER_PAGE};
use crate::text;
use askama::Template;
use std::cmp::Ordering;

pub(super) use super::Pager;

#[derive(Template)]
#[template(path = "list.html")]
pub(super) struct ListPage {
    pub(super) f: PageLayout,
    pub(super) section: &'static str,
    /// Hint in the filter box, naming what is matched.
    pub(super) hint: &'static str,
    pub(super) q: String,
    /// Query parameters that are preserved when the filter changes.
    pub(super) preserved_params: Vec<(&'static str, String)>,
    pub(super) tabs: Vec<ListTab>,
    pub(super) table: HtmlTable,
    pub(super) pager: Pager,
}

pub(super) struct ListTab {
    pub(super) name: String,
    pub(super) count: String,
    pub(super) link: String,
    pub(super) is_here: bool,
    pub(super) is_lagging: bool,
}

/// Maximum number of tabs on each side of the chosen one.
const TABS_PER_SIDE: usize = 6;

/// The tabs around the chosen one. Choosing the first or the last shows further ones.
pub(super) fn nearby(tabs: &[ListTab]) -> &[ListTab] {
    let here = tabs.iter().position(|tab| tab.is_here).unwrap_or(0);
    let end = (here.max(TABS_PER_SIDE) + TABS_PER_SIDE + 1).min(tabs.len());
    &tabs[end.saturating_sub(2 * TABS_PER_SIDE + 1)..end]
}

/// Makes the headings of sortable columns links, and marks the one that sorts. `names` are the
/// values of `sort`, empty for columns that do not sort.
pub(super) fn add_sort_links(
    context: &PageContext<'_>,
    table: &mut HtmlTable,
    names: &[&str],
    default: &str,
) -> String {
    let requested = context.request.param("sort");
    let sort =
        if names.contains(&requested) && !requested.is_empty() { requested } else { default };
    for (head, name) in table.heads.iter_mut().zip(names) {
        if !name.is_empty() {
            head.link = Some(
                context.request.link_with_param("sort", if *name == default { "" } else { name }),
            );
            head.is_sorted = *name == sort;
        }
    }
    sort.to_owned()
}

/// A short summary of the topics that a group consumes.
pub(super) fn topics_summary(group: &GroupRow) -> String {
    let topics: Vec<&str> = group.topics.keys().map(String::as_str).collect();
    match topics.as_slice() {
        [] => "–".to_owned(),
        [a, b] if a.len() + b.len() < 24 => format!("{a}, {b}"),
        [one] => (*one).to_owned(),
        [one, more @ ..] => format!("{one} + {}", more.len()),
    }
}

/// A cell with the age of the group's oldest unconsumed message.
pub(super) fn delay_cell(group: &GroupRow) -> HtmlCell {
    let tone = if group.is_lagging() { "late" } else { "" };
    HtmlCell { trend: group.trend, ..HtmlCell::from(text::age(group.oldest)).tone(tone) }
}

pub(super) fn queue_lag_strip_cell(context: &PageContext<'_>, group: &GroupRow) -> HtmlCell {
    match group.queues.is_empty() {
        true => HtmlCell::muted("–"),
        false => {
            HtmlCell::strip(QueueLagStrip::small(&group.delays(), context.app.config.lag_threshold))
        }
    }
}

fn matches_filter(group: &GroupRow, filter: &str) -> bool {
    let contains = |text: &str| text.to_lowercase().contains(filter);
    contains(&group.name) || group.topics.keys().any(|topic| contains(topic))
}

pub(super) fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    let request = context.request;
    let cluster = &context.cluster;
    let q = request.param("q");
    let filter = q.to_lowercase();
    let found: Vec<&GroupRow> = cluster
        .groups
        .iter()
        .filter(|group| filter.is_empty() || matches_filter(group, &filter))
        .collect();
    let chosen = match request.param("show") {
        "late" => Some(GroupLagState::Lagging),
        "on-time" => Some(GroupLagState::KeepingUp),
        "unused" => Some(GroupLagState::Unused),
        _ => None,
    };
    let tab = |(name, value, state): (&str, &str, Option<GroupLagState>)| {
        let count =
            found.iter().filter(|group| state.is_none_or(|state| group.state == state)).count();
        ListTab {
            name: name.to_owned(),
            count: text::format_count(count as u64),
            link: request.link_with_param("show", value),
            is_here: state == chosen,
            is_lagging: state == Some(GroupLagState::Lagging) && count > 0,
        }
    };
    let tabs = [
        ("All", "", None),
        ("Lagging", "late", Some(GroupLagState::Lagging)),
        ("Keeping up", "on-time", Some(GroupLagState::KeepingUp)),
        ("No consumer", "unused", Some(GroupLagState::Unused)),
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
    let mut table = HtmlTable::new("groups", &heads);
    let names = ["name", "", "", "age", "waiting", "out", "consumers", "retrying", "dead"];
    let sort = add_sort_links(context, &mut table, &names, "age");
    rows.sort_by(|a, b| compare_groups(&sort, a, b));
    let pager = Pager::paginate_ranked(context, ROWS_PER_PAGE, &mut rows, |group| &group.name);
    for group in rows {
        let row = vec![
            HtmlCell::link(&*group.name, context.link("groups", &group.name)),
            HtmlCell::muted(topics_summary(group)),
            queue_lag_strip_cell(context, group),
            delay_cell(group),
            text::format_count(group.waiting).into(),
            text::rate(group.consume_rate).into(),
            HtmlCell::count(group.consumers.len() as u64),
            HtmlCell::count(group.retrying),
            HtmlCell {
                link: (group.dead_letters > 0).then(|| {
                    format!("{}dead-letters?group={}", request.root, text::url_encode(&group.name))
                }),
                ..HtmlCell::count(group.dead_letters)
            },
        ];
        table.push(&*group.name, row);
    }
    table.empty = match (q, cluster.groups.is_empty()) {
        (_, true) => "No groups yet. A consumer creates its group when it connects.".to_owned(),
        ("", _) => "No such group.".to_owned(),
        _ => format!("No group or topic contains “{q}”."),
    };
    let command = cli_command_with_grep("group ls", q);
    let page = ListPage {
        f: context.layout("Groups", &command),
        section: "groups",
        hint: "Filter by group or topic",
        q: q.to_owned(),
        preserved_params: preserved_params(context, &["show", "sort"]),
        tabs,
        table,
        pager,
    };
    page_response(&page)
}

/// The CLI command that prints a list with the same filter.
pub(super) fn cli_command_with_grep(list: &str, q: &str) -> String {
    match q {
        "" => list.to_owned(),
        _ => format!("{list} | grep -i -e {} || true", text::shell_quote(q)),
    }
}

/// The query parameters to preserve when the filter changes.
pub(super) fn preserved_params(
    context: &PageContext<'_>,
    names: &[&'static str],
) -> Vec<(&'static str, String)> {
    let param = |name: &&'static str| (*name, context.request.param(name).to_owned());
    names.iter().map(param).filter(|(_, value)| !value.is_empty()).collect()
}

/// Orders groups by the `sort` column: numbers descending, names ascending.
fn compare_groups(sort: &str, a: &GroupRow, b: &GroupRow) -> Ordering {
    let by_name = || a.name.cmp(&b.name);
    let descending = match sort {
        "name" => Ordering::Equal,
        "waiting" => b.waiting.cmp(&a.waiting),
        "out" => b.consume_rate.total_cmp(&a.consume_rate),
        "consumers" => b.consumers.len().cmp(&a.consumers.len()),
        "retrying" => b.retrying.cmp(&a.retrying),
        "dead" => b.dead_letters.cmp(&a.dead_letters),
        _ => b.oldest.cmp(&a.oldest),
    };
    descending.then_with(by_name)
}
