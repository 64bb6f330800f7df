//! One group: why it is late, its queues and its consumers.

use super::delayed::{addresses, library};
use super::overview::Figures;
use super::{Context, Facts, Frame, Pager, Result, Shown, Trouble, shown};
use crate::chart::{Chart, Line};
use crate::cluster::{GroupRow, QueueRow};
use crate::prose::Prose;
use crate::strip::Strip;
use crate::table::{Cell, ROWS, Table};
use crate::text;
use askama::Template;
use ringmq::{ConnectedClient, GroupDescription, RetryPauses};
use ringmq_inspect::cause;
use std::collections::{BTreeMap, HashMap, HashSet};

/// Most lines of the chart with a name.
const LINES: usize = 5;

#[derive(Template)]
#[template(path = "group.html")]
struct Page {
    f: Frame,
    name: String,
    /// This page, for pages below it.
    link: String,
    /// A reset that can be taken back.
    undo: Option<String>,
    consumes: bool,
    title: String,
    detail: Prose,
    message: Option<String>,
    /// The text of a link, and where it leads.
    step: Option<(&'static str, String)>,
    needs_attention: bool,
    figures: Figures,
    strip: Strip,
    has_queues: bool,
    delays: Chart,
    topics: Vec<Part>,
    pager: Pager,
    consumers: Table,
    facts: Facts,
}

/// The queues of a topic.
struct Part {
    name: String,
    link: String,
    count: String,
    table: Table,
}

pub(super) async fn show(context: &Context<'_>, name: &str) -> Result<Shown> {
    let admin = context.admin()?;
    let described = admin.describe_group(name).await;
    let known = context.cluster.group(name);
    let group = match (&described, known) {
        (_, Some(group)) => group.clone(),
        // It was created a moment ago.
        (Ok(_), None) => GroupRow { name: name.into(), ..GroupRow::default() },
        (Err(error), None) if error.kind() == ringmq::ErrorKind::NotFound => {
            if !context.cluster.away().is_empty() {
                let title = format!("No broker that is online has the group {name}");
                return Err(Trouble::away(title, "An offline one may have it."));
            }
            return Err(Trouble::missing(
                format!("There is no group {name}"),
                "It may have been deleted. A consumer creates its group when it connects.",
            ));
        }
        (Err(_), None) => return Err(described.err().map(Trouble::from).unwrap_or_else(gone)),
    };
    let described = described.ok();
    let limit = context.app.config.late_after;
    let needs_attention = group.is_late() || group.is_failing();
    // The snapshot has the causes of only a few groups.
    let cause = match group.cause.clone() {
        None if needs_attention => {
            Some(cause::of(&admin, &group, &context.cluster.away(), limit).await)
        }
        cause => cause,
    };
    let cause = cause.as_ref();
    let (topics, pager) = topics(context, &group, described.as_ref());
    let page = Page {
        f: context.frame(name, &format!("group describe {name}")).with_charts(),
        name: name.to_owned(),
        link: context.link("groups", name),
        undo: context.app.undos.of(name).filter(|_| context.visitor.may_change).map(|undo| {
            let by = undo.by.map_or_else(String::new, |user| format!(" by {user}"));
            format!("Its offsets were reset at {}{by}.", text::time(undo.at))
        }),
        consumes: described.as_ref().is_none_or(|group| group.settings.consume_enabled),
        title: cause
            .map_or_else(|| "This group is lagging".to_owned(), |cause| cause.title.clone()),
        detail: cause.map(Prose::detail_of).unwrap_or_default(),
        message: cause
            .and_then(|cause| cause.message.as_ref())
            .map(|(queue, offset)| context.place(queue, *offset)),
        step: context.step(cause),
        needs_attention,
        figures: Figures::of(&group),
        strip: Strip::large(&group.delays(), limit),
        has_queues: !group.queues.is_empty(),
        delays: delays(context, &group),
        topics,
        pager,
        consumers: consumers(context, &group, described.as_ref()),
        facts: Facts(facts(context, &group, described.as_ref())),
    };
    shown(&page)
}

fn gone() -> Trouble {
    Trouble::away("The brokers do not respond", "The page works again when they do.")
}

/// The delay of each queue: late ones have a name and a colour, the others are one line.
fn delays(context: &Context<'_>, group: &GroupRow) -> Chart {
    let limit = context.app.config.late_after;
    let series = context.visitor.watch.delays(&group.name);
    let last = |values: &[f64]| values.last().copied().unwrap_or(0.0);
    let is_late = |values: &[f64]| last(values) > limit.as_secs_f64();
    let mut lines: Vec<(String, Vec<f64>)> = series.lines.into_iter().collect();
    lines.sort_by(|(_, a), (_, b)| last(b).total_cmp(&last(a)));
    let named = lines.iter().take(LINES).take_while(|(_, values)| is_late(values)).count();
    let mut merged = vec![0.0_f64; series.at.len()];
    for (_, values) in lines.drain(named..) {
        merged.iter_mut().zip(values).for_each(|(most, value)| *most = most.max(value));
    }
    let others = group.queues.len().saturating_sub(named);
    // The topic is named only where there are several.
    let short = |name: &str| match group.topics.len() {
        1 => name.split_once('/').map_or(name, |(_, queue)| queue).to_owned(),
        _ => name.to_owned(),
    };
    let mut drawn = Vec::new();
    if others > 0 {
        let name = match (others, named) {
            (1, 0) => "1 queue".to_owned(),
            (1, _) => "1 other".to_owned(),
            (_, 0) => format!("slowest of {others}"),
            _ => format!("{others} others"),
        };
        let tone = if named == 0 { "first" } else { "many" };
        drawn.push(Line { name, tone, values: merged });
    }
    let hot = |(name, values): (String, _)| Line { name: short(&name), tone: "hot", values };
    drawn.extend(lines.into_iter().map(hot));
    let title = "Age of the oldest waiting message, each queue";
    Chart::ages("delays", title, "low", &series.at, drawn, limit)
}

/// A page of the group's queues, by topic. The slowest topics and queues come first.
fn topics(
    context: &Context<'_>,
    group: &GroupRow,
    described: Option<&GroupDescription>,
) -> (Vec<Part>, Pager) {
    let members = described.iter().flat_map(|group| &group.members);
    let owners: HashMap<_, _> = members
        .flat_map(|member| member.queues.iter().map(move |owned| (&owned.queue, &*member.client)))
        .collect();
    let heads = [
        ("Queue", ""),
        ("Oldest waiting", "n"),
        ("Waiting", "n"),
        ("Out/s", "n min"),
        ("Committed", "n opt"),
        ("Next", "n opt"),
        ("Consumer", "min"),
    ];
    let mut rows = queue_rows(group);
    let pager = Pager::cut(context, &mut rows);
    let part = |rows: &[Listed<'_>]| {
        let Listed { topic: name, queues: count, .. } = rows[0];
        let mut table = Table::new("queues", &heads);
        for queue in rows.iter().filter_map(|row| row.queue) {
            let is_late = queue.delay > context.app.config.late_after;
            let place = format!("{}/{}", queue.queue.broker, queue.queue.id);
            let owner =
                owners.get(&queue.queue).map_or_else(|| Cell::quiet("–"), |name| (*name).into());
            let row = vec![
                Cell::from(&*place),
                Cell::from(text::age(queue.delay)).tone(if is_late { "late" } else { "" }),
                text::count(queue.waiting).into(),
                text::rate(queue.finished).into(),
                queue.committed.to_string().into(),
                queue.next.to_string().into(),
                owner,
            ];
            table.push(format!("{name}/{place}"), row);
        }
        table.empty = "No message was stored or read yet.".to_owned();
        Part {
            name: name.to_owned(),
            link: context.link("topics", name),
            count: text::counted(count as u64, "queue"),
            table,
        }
    };
    (rows.chunk_by(|a, b| a.topic == b.topic).map(part).collect(), pager)
}

/// A row of the list of queues.
#[derive(Clone, Copy)]
struct Listed<'a> {
    topic: &'a str,
    /// How many queues of the topic the group has read.
    queues: usize,
    /// `None` stands for a topic without any.
    queue: Option<&'a QueueRow>,
}

fn queue_rows(group: &GroupRow) -> Vec<Listed<'_>> {
    let mut topics: BTreeMap<&str, Vec<&QueueRow>> =
        group.topics.keys().map(|topic| (topic.as_str(), Vec::new())).collect();
    for queue in &group.queues {
        topics.entry(&*queue.queue.topic).or_default().push(queue);
    }
    let mut topics: Vec<(&str, Vec<&QueueRow>)> = topics.into_iter().collect();
    for (_, queues) in &mut topics {
        queues.sort_by(|a, b| b.delay.cmp(&a.delay).then_with(|| a.queue.cmp(&b.queue)));
    }
    topics.sort_by_key(|(_, queues)| std::cmp::Reverse(queues.first().map(|queue| queue.delay)));
    let mut rows = Vec::new();
    for (topic, queues) in topics {
        let row = |queue| Listed { topic, queues: queues.len(), queue };
        rows.extend((0..queues.len().max(1)).map(|at| row(queues.get(at).copied())));
    }
    rows
}

fn consumers(
    context: &Context<'_>,
    group: &GroupRow,
    described: Option<&GroupDescription>,
) -> Table {
    let heads = [
        ("Consumer", ""),
        ("Address", "opt"),
        ("Client", "opt"),
        ("Queues", "n"),
        ("In progress", "n min"),
        ("Longest", "n"),
        ("Finished/s", "n min"),
        ("Last seen", "n opt"),
    ];
    let mut table = Table::new("consumers", &heads);
    let none = || Cell::quiet("–");
    let clients = &context.cluster.clients;
    let about = |client: Option<&ConnectedClient>| {
        let address = client.map_or_else(none, |client| Cell::quiet(addresses(client)));
        [address, client.map_or_else(none, |client| Cell::quiet(library(client)))]
    };
    let mut members: Vec<_> = described.iter().flat_map(|group| &group.members).collect();
    table.pager = Pager::cut_by(context, "consumers", ROWS, &mut members);
    for member in members {
        let is_it = |client: &&ConnectedClient| {
            client.memberships.iter().any(|one| one.member == member.id)
        };
        let owned: HashSet<_> = member.queues.iter().map(|own| &own.queue).collect();
        let owns = |queue: &&QueueRow| owned.contains(&queue.queue);
        let own = || group.queues.iter().filter(owns);
        let longest = member.longest_running.as_ref().map_or_else(none, |running| {
            let tone = if group.is_late() { "late" } else { "" };
            let text = text::age(running.lasts + member.idle);
            let link = context.place(&running.queue, running.offset);
            Cell::link(text, link).tone(tone)
        });
        let [address, client] = about(clients.iter().find(is_it));
        let row = vec![
            Cell::from(&*member.client),
            address,
            client,
            text::count(member.queues.len() as u64).into(),
            Cell::count(own().map(|queue| queue.held).sum()),
            longest,
            text::rate(own().map(|queue| queue.finished).sum()).into(),
            format!("{} ago", text::age(member.idle)).into(),
        ];
        table.push(&*member.id, row);
    }
    // Simple consumers are no members: nobody assigns queues to them.
    if table.rows.is_empty() {
        let mut names: Vec<&String> = group.consumers.iter().collect();
        table.pager = Pager::cut_by(context, "consumers", ROWS, &mut names);
        for name in names {
            let [address, client] = about(
                clients.iter().find(|client| client.id.as_ref().unwrap_or(&client.name) == name),
            );
            let mut row = vec![Cell::from(&**name), address, client];
            row.extend(std::iter::repeat_with(none).take(5));
            table.push(&**name, row);
        }
    }
    table.empty = "No consumers. The group's offsets are kept.".to_owned();
    table
}

fn facts(
    context: &Context<'_>,
    group: &GroupRow,
    described: Option<&GroupDescription>,
) -> Vec<(&'static str, String)> {
    let mut facts = vec![
        ("Retrying", text::count(group.retrying)),
        ("Dead letters", text::count(group.dead_letters)),
        ("Lag threshold", text::span(context.app.config.late_after)),
    ];
    let Some(GroupDescription { settings, .. }) = described else { return facts };
    let pauses = match &settings.retry {
        RetryPauses::List(pauses) if pauses.is_empty() => "10s to 2h".to_owned(),
        RetryPauses::List(pauses) => {
            pauses.iter().map(|pause| text::span(*pause)).collect::<Vec<_>>().join(", ")
        }
        RetryPauses::Growing { first, longest, .. } => {
            format!("{} to {}", text::span(*first), text::span(*longest))
        }
        _ => "10s to 2h".to_owned(),
    };
    facts.push(("Consuming", if settings.consume_enabled { "on" } else { "off" }.to_owned()));
    if settings.orderly {
        facts.push(("Orderly", "on".to_owned()));
    }
    if let Some(rate) = settings.max_consume_rate {
        facts.push(("Rate limit", format!("{rate}/s on each broker")));
    }
    facts.push(("Attempts", settings.max_attempts.to_string()));
    facts.push(("Retry backoff", pauses));
    facts
}
