//! The page of one topic: its consumer groups, its last messages, and its storage.

use super::{
    PageContext, PageError, PageLayout, PageResponse, Pager, PropertyList, Result, page_response,
    records,
};
use crate::chart::{Chart, ChartLine};
use crate::cluster::GroupRow;
use crate::rich_text::RichText;
use crate::strip::QueueLagStrip;
use crate::table::{HtmlCell, HtmlTable, ROWS_PER_PAGE};
use crate::text;
use askama::Template;
use std::time::Duration;

const MESSAGES_SHOWN: usize = 20;

#[derive(Template)]
#[template(path = "topic.html")]
struct TopicPage {
    f: PageLayout,
    name: String,
    /// URL of this page, the prefix of its subpages.
    link: String,
    rates: Chart,
    groups: HtmlTable,
    messages: HtmlTable,
    gaps: Vec<String>,
    search: String,
    facts: PropertyList,
    stored: PropertyList,
}

pub(super) async fn show(context: &PageContext<'_>, name: &str) -> Result<PageResponse> {
    let admin = context.admin()?;
    let descriptions = admin.describe_topic(name).await;
    let row = context.cluster.topic(name).cloned();
    if let (Err(error), None) = (&descriptions, &row) {
        return Err(match error.kind() {
            ringmq::ErrorKind::NotFound => PageError::not_found(
                format!("There is no topic {name}"),
                "It may have been deleted. The list of topics shows what exists.",
            ),
            _ => PageError::unavailable(
                error.to_string(),
                "The page works again when a broker responds.",
            ),
        });
    }
    let descriptions = descriptions.unwrap_or_default();
    let row = row.unwrap_or_default();
    // The page works without messages, if their brokers are offline.
    let (found, gaps) =
        match records::last_messages(&admin, name, MESSAGES_SHOWN, context.app.config.limits).await
        {
            Ok(last) => last,
            Err(error) => (Vec::new(), vec![error.title]),
        };
    let mut messages = records::message_table(context, found);
    messages.grows = true;
    if gaps.is_empty() {
        let program = &context.app.config.command;
        messages.empty = "No messages.".to_owned();
        messages.hint = RichText::with_commands(&format!(
            "`echo hello | {program} topic produce {name}` sends one."
        ));
    }
    let (at, values) = context.viewer.poller.topic_in_rate_series(name);
    let line = ChartLine { name: "in".to_owned(), tone: "first", values };
    let mut facts = Vec::new();
    if let Some(first) = descriptions.first() {
        let queues: u32 = descriptions.iter().map(|on| on.read_queues).sum();
        let brokers = descriptions.iter().filter(|on| on.read_queues > 0).count();
        let brokers = text::pluralize(brokers as u64, "broker");
        let fixed = if first.fixed { ", fixed" } else { "" };
        let default_retention = context.cluster.default_retention();
        let retention = first.retention.or(default_retention);
        let retention = match retention {
            _ if first.latest_per_key => "compacted: the latest of each key".to_owned(),
            Some(retention) => text::format_duration_setting(retention),
            None => "the broker's setting".to_owned(),
        };
        facts.push(("Type", first.message_type.to_string()));
        let limits =
            [("Send limit", first.max_send_rate), ("Consume limit", first.max_consume_rate)];
        for (name, rate) in limits {
            facts.extend(rate.map(|rate| (name, format!("{rate}/s on each broker"))));
        }
        facts.push(("Queues", format!("{queues} on {brokers}{fixed}")));
        facts.push(("Retention", retention));
        facts.push(("Flush", format!("{:?}", first.flush).to_lowercase()));
        facts.push(("Permission", first.permission.to_string()));
    }
    let mut stored =
        vec![("Messages", text::format_count(row.messages)), ("Size", text::bytes(row.bytes))];
    if let Some(average) = row.bytes.checked_div(row.messages) {
        stored.push(("Average size", text::bytes(average)));
    }
    if let Some(last) = row.last_stored_at {
        stored.push(("Last message", format!("{} UTC", text::time(last))));
    }
    let page = TopicPage {
        f: context.layout(name, &format!("topic describe {name}")).with_charts(),
        name: name.to_owned(),
        link: context.link("topics", name),
        rates: Chart::rates("rates", "Messages per second", &at, vec![line]),
        groups: group_table(context, name),
        messages,
        gaps,
        search: format!("{}messages?q={}", context.request.root, text::url_encode(name)),
        facts: PropertyList(facts),
        stored: PropertyList(stored),
    };
    page_response(&page)
}

fn group_table(context: &PageContext<'_>, topic: &str) -> HtmlTable {
    let heads = [
        ("Group", ""),
        ("Queues", "opt"),
        ("Oldest waiting", "n"),
        ("Waiting", "n"),
        ("Out/s", "n min"),
        ("Filter", "opt"),
    ];
    let mut table = HtmlTable::new("groups", &heads);
    let lag_threshold = context.app.config.lag_threshold;
    let mut readers: Vec<&GroupRow> =
        context.cluster.groups.iter().filter(|group| group.topics.contains_key(topic)).collect();
    table.pager = Pager::paginate_ranked(context, ROWS_PER_PAGE, &mut readers, |group| &group.name);
    for group in readers {
        let Some(filter) = group.topics.get(topic) else { continue };
        let queues = || group.queues.iter().filter(|queue| *queue.queue.topic == *topic);
        let delays: Vec<Duration> = queues().map(|queue| queue.oldest_unconsumed_age).collect();
        let oldest = delays.iter().max().copied().unwrap_or_default();
        let is_lagging = group.is_lagging() && oldest > lag_threshold;
        let row = vec![
            HtmlCell::link(&*group.name, context.link("groups", &group.name)),
            if delays.is_empty() {
                HtmlCell::muted("–")
            } else {
                HtmlCell::strip(QueueLagStrip::small(&delays, lag_threshold))
            },
            HtmlCell::from(text::age(oldest)).tone(if is_lagging { "late" } else { "" }),
            text::format_count(queues().map(|queue| queue.waiting).sum()).into(),
            text::rate(queues().map(|queue| queue.consume_rate).sum()).into(),
            HtmlCell::muted(filter.as_deref().unwrap_or("none")),
        ];
        table.push(&*group.name, row);
    }
    table.empty = "No group reads this topic.".to_owned();
    table
}
