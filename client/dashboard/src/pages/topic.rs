//! One topic: who reads it, its last messages, and what is stored.

use super::{Context, Facts, Frame, Pager, Result, Shown, Trouble, records, shown};
use crate::chart::{Chart, Line};
use crate::cluster::GroupRow;
use crate::prose::Prose;
use crate::strip::Strip;
use crate::table::{Cell, Table};
use crate::text;
use askama::Template;
use std::time::Duration;

const MESSAGES: usize = 20;

#[derive(Template)]
#[template(path = "topic.html")]
struct Page {
    f: Frame,
    name: String,
    /// This page, for pages below it.
    link: String,
    rates: Chart,
    groups: Table,
    messages: Table,
    gaps: Vec<String>,
    search: String,
    facts: Facts,
    stored: Facts,
}

pub(super) async fn show(context: &Context<'_>, name: &str) -> Result<Shown> {
    let admin = context.admin()?;
    let described = admin.describe_topic(name).await;
    let known = context.cluster.topic(name).cloned();
    if let (Err(error), None) = (&described, &known) {
        return Err(match error.kind() {
            ringmq::ErrorKind::NotFound => Trouble::missing(
                format!("There is no topic {name}"),
                "It may have been deleted. The list of topics shows what exists.",
            ),
            _ => Trouble::away(error.to_string(), "The page works again when a broker responds."),
        });
    }
    let (described, known) = (described.unwrap_or_default(), known.unwrap_or_default());
    // The page works without messages, if their brokers are away.
    let (found, gaps) = match records::last(&admin, name, MESSAGES, context.app.config.limits).await
    {
        Ok(last) => last,
        Err(trouble) => (Vec::new(), vec![trouble.title]),
    };
    let mut messages = records::table(context, found);
    messages.grows = true;
    if gaps.is_empty() {
        let program = &context.app.config.command;
        messages.empty = "No messages.".to_owned();
        messages.hint =
            Prose::advice(&format!("`echo hello | {program} topic produce {name}` sends one."));
    }
    let (at, values) = context.visitor.watch.topic(name);
    let line = Line { name: "in".to_owned(), tone: "first", values };
    let mut facts = Vec::new();
    if let Some(first) = described.first() {
        let queues: u32 = described.iter().map(|on| on.read_queues).sum();
        let brokers = described.iter().filter(|on| on.read_queues > 0).count();
        let brokers = text::counted(brokers as u64, "broker");
        let fixed = if first.fixed { ", fixed" } else { "" };
        let usual = context.cluster.usual_retention();
        let retention = first.retention.or(usual);
        let retention = match retention {
            _ if first.latest_per_key => "compacted: the latest of each key".to_owned(),
            Some(retention) => text::span(retention),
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
        vec![("Messages", text::count(known.messages)), ("Size", text::bytes(known.bytes))];
    if let Some(average) = known.bytes.checked_div(known.messages) {
        stored.push(("Average size", text::bytes(average)));
    }
    if let Some(last) = known.last_stored_at {
        stored.push(("Last message", format!("{} UTC", text::time(last))));
    }
    let page = Page {
        f: context.frame(name, &format!("topic describe {name}")).with_charts(),
        name: name.to_owned(),
        link: context.link("topics", name),
        rates: Chart::rates("rates", "Messages per second", &at, vec![line]),
        groups: groups(context, name),
        messages,
        gaps,
        search: format!("{}messages?q={}", context.ask.root, text::encoded(name)),
        facts: Facts(facts),
        stored: Facts(stored),
    };
    shown(&page)
}

fn groups(context: &Context<'_>, topic: &str) -> Table {
    let heads = [
        ("Group", ""),
        ("Queues", "opt"),
        ("Oldest waiting", "n"),
        ("Waiting", "n"),
        ("Out/s", "n min"),
        ("Filter", "opt"),
    ];
    let mut table = Table::new("groups", &heads);
    let limit = context.app.config.late_after;
    let mut readers: Vec<&GroupRow> =
        context.cluster.groups.iter().filter(|group| group.topics.contains_key(topic)).collect();
    table.pager = Pager::cut(context, &mut readers);
    for group in readers {
        let Some(filter) = group.topics.get(topic) else { continue };
        let queues = || group.queues.iter().filter(|queue| *queue.queue.topic == *topic);
        let delays: Vec<Duration> = queues().map(|queue| queue.delay).collect();
        let oldest = delays.iter().max().copied().unwrap_or_default();
        let is_late = group.is_late() && oldest > limit;
        let row = vec![
            Cell::link(&*group.name, context.link("groups", &group.name)),
            if delays.is_empty() {
                Cell::quiet("–")
            } else {
                Cell::strip(Strip::small(&delays, limit))
            },
            Cell::from(text::age(oldest)).tone(if is_late { "late" } else { "" }),
            text::count(queues().map(|queue| queue.waiting).sum()).into(),
            text::rate(queues().map(|queue| queue.finished).sum()).into(),
            Cell::quiet(filter.as_deref().unwrap_or("none")),
        ];
        table.push(&*group.name, row);
    }
    table.empty = "No group reads this topic.".to_owned();
    table
}
