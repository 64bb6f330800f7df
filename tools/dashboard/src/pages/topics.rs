//! The list of topics, with filtering, sorting and pagination.

use super::groups::{
    ListPage, ListTab, Pager, add_sort_links, cli_command_with_grep, preserved_params,
};
use super::{PageContext, PageResponse, Result, page_response};
use crate::cluster::TopicRow;
use crate::rich_text::RichText;
use crate::table::{HtmlCell, HtmlTable, ROWS_PER_PAGE};
use crate::text;
use std::cmp::Ordering;
use std::time::Duration;

pub(super) fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    let request = context.request;
    let cluster = &context.cluster;
    let q = request.param("q");
    let filter = q.to_lowercase();
    let wants_system = request.param("show") == "system";
    let found = cluster.topics.iter().filter(|topic| topic.name.to_lowercase().contains(&filter));
    let (system, own): (Vec<&TopicRow>, Vec<_>) = found.partition(|topic| topic.is_system());
    let tab = |name: &str, value: &str, rows: &[&TopicRow]| ListTab {
        name: name.to_owned(),
        count: text::format_count(rows.len() as u64),
        link: request.link_with_param("show", value),
        is_here: wants_system != value.is_empty(),
        is_lagging: false,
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
    let mut table = HtmlTable::new("topics", &heads);
    let names = ["name", "", "in", "messages", "stored", "", "groups", "age"];
    let sort = add_sort_links(context, &mut table, &names, "age");
    rows.sort_by(|a, b| compare_topics(&sort, a, b));
    let pager = Pager::paginate_ranked(context, ROWS_PER_PAGE, &mut rows, |topic| &topic.name);
    for topic in rows {
        let retention = match (topic.retention, cluster.default_retention()) {
            (Some(own), _) => HtmlCell::from(text::format_duration_setting(own)),
            (None, Some(usual)) => HtmlCell::muted(text::format_duration_setting(usual)),
            (None, None) => HtmlCell::muted("default"),
        };
        let is_lagging = slowest_group_delay(topic) > context.app.config.lag_threshold;
        let slowest = topic.slowest_group.as_ref().map_or_else(
            || HtmlCell::muted("–"),
            |(group, delay)| {
                let text = format!("{group} {}", text::age(*delay));
                HtmlCell::from(text).tone(if is_lagging { "late" } else { "" })
            },
        );
        let row = vec![
            HtmlCell::link(&*topic.name, context.link("topics", &topic.name)),
            HtmlCell::muted(topic.message_type.to_string()),
            text::rate(topic.in_rate).into(),
            text::format_count(topic.messages).into(),
            text::bytes(topic.bytes).into(),
            retention,
            HtmlCell::count(topic.groups),
            slowest,
        ];
        table.push(&*topic.name, row);
    }
    if q.is_empty() {
        let program = &context.app.config.command;
        table.empty = "No topics yet.".to_owned();
        table.hint =
            RichText::with_commands(&format!("`{program} topic create demo` creates one."));
    } else {
        table.empty = format!("No topic contains “{q}”.");
    }
    let command = cli_command_with_grep("topic ls", q);
    let page = ListPage {
        f: context.layout("Topics", &command),
        section: "topics",
        hint: "Filter by name",
        q: q.to_owned(),
        preserved_params: preserved_params(context, &["show", "sort"]),
        tabs,
        table,
        pager,
    };
    page_response(&page)
}

fn slowest_group_delay(topic: &TopicRow) -> Duration {
    topic.slowest_group.as_ref().map_or(Duration::ZERO, |(_, delay)| *delay)
}

/// Orders topics by the `sort` column: numbers descending, names ascending.
fn compare_topics(sort: &str, a: &TopicRow, b: &TopicRow) -> Ordering {
    let descending = match sort {
        "name" => Ordering::Equal,
        "in" => b.in_rate.total_cmp(&a.in_rate),
        "messages" => b.messages.cmp(&a.messages),
        "stored" => b.bytes.cmp(&a.bytes),
        "groups" => b.groups.cmp(&a.groups),
        _ => slowest_group_delay(b).cmp(&slowest_group_delay(a)),
    };
    descending.then_with(|| a.name.cmp(&b.name))
}
