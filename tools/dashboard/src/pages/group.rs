//! The page of one consumer group: why it is lagging, its queues and its consumers.

use super::delayed::{client_addresses, client_library};
use super::overview::LagSummary;
use super::{
    PageContext, PageError, PageLayout, PageResponse, Pager, PropertyList, Result, page_response,
};
use crate::chart::{Chart, ChartLine};
use crate::cluster::{GroupQueueRow, GroupRow};
use crate::rich_text::RichText;
use crate::strip::QueueLagStrip;
use crate::table::{HtmlCell, HtmlTable, ROWS_PER_PAGE};
use crate::text;
use askama::Template;
use ringmq::{ConnectedClient, GroupDescription, RetryPauses};
use ringmq_inspect::cause;
use std::collections::{BTreeMap, HashMap, HashSet};

/// Maximum number of queues with their own line in the chart.
const NAMED_LINES_MAX: usize = 5;

#[derive(Template)]
#[template(path = "group.html")]
struct GroupPage {
    f: PageLayout,
    name: String,
    /// URL of this page, the prefix of its subpages.
    link: String,
    /// Describes the last offset reset, if it can be undone.
    undo: Option<String>,
    consumes: bool,
    title: String,
    detail: RichText,
    message: Option<String>,
    /// Text and URL of the link to the remedy.
    remedy: Option<(&'static str, String)>,
    needs_attention: bool,
    lag: LagSummary,
    strip: QueueLagStrip,
    has_queues: bool,
    delays: Chart,
    topics: Vec<TopicSection>,
    pager: Pager,
    consumers: HtmlTable,
    facts: PropertyList,
}

/// The section of a group's page that lists the queues of one topic.
struct TopicSection {
    name: String,
    link: String,
    count: String,
    table: HtmlTable,
}

pub(super) async fn show(context: &PageContext<'_>, name: &str) -> Result<PageResponse> {
    let admin = context.admin()?;
    let description = admin.describe_group(name).await;
    let known = context.cluster.group(name);
    let group = match (&description, known) {
        (_, Some(group)) => group.clone(),
        // It was created a moment ago.
        (Ok(_), None) => GroupRow { name: name.into(), ..GroupRow::default() },
        (Err(error), None) if error.kind() == ringmq::ErrorKind::NotFound => {
            if !context.cluster.offline_masters().is_empty() {
                let title = format!("No broker that is online has the group {name}");
                return Err(PageError::unavailable(title, "An offline one may have it."));
            }
            return Err(PageError::not_found(
                format!("There is no group {name}"),
                "It may have been deleted. A consumer creates its group when it connects.",
            ));
        }
        (Err(_), None) => {
            return Err(description.err().map(PageError::from).unwrap_or_else(brokers_unavailable));
        }
    };
    let description = description.ok();
    let lag_threshold = context.app.config.lag_threshold;
    let needs_attention = group.is_lagging() || group.is_failing() || group.has_unread_retries();
    // The snapshot has the causes of only a few groups.
    let cause = match group.cause.clone() {
        None if needs_attention => Some(
            cause::diagnose(&admin, &group, &context.cluster.offline_masters(), lag_threshold)
                .await,
        ),
        cause => cause,
    };
    let cause = cause.as_ref();
    let (topics, pager) = topic_sections(context, &group, description.as_ref());
    let page = GroupPage {
        f: context.layout(name, &format!("group describe {name}")).with_charts(),
        name: name.to_owned(),
        link: context.link("groups", name),
        undo: context.app.undos.last_reset(name).filter(|_| context.viewer.may_change).map(
            |undo| {
                let by = undo.reset_by_user.map_or_else(String::new, |user| format!(" by {user}"));
                format!("Its offsets were reset at {}{by}.", text::time(undo.at))
            },
        ),
        consumes: description.as_ref().is_none_or(|group| group.settings.consume_enabled),
        title: cause
            .map_or_else(|| "This group is lagging".to_owned(), |cause| cause.title.clone()),
        detail: cause.map(RichText::from_cause).unwrap_or_default(),
        message: cause
            .and_then(|cause| cause.message.as_ref())
            .map(|(queue, offset)| context.offset_link(queue, *offset)),
        remedy: context.remedy(cause),
        needs_attention,
        lag: LagSummary::from_group(&group),
        strip: QueueLagStrip::large(&group.delays(), lag_threshold),
        has_queues: !group.queues.is_empty(),
        delays: delay_chart(context, &group),
        topics,
        pager,
        consumers: consumer_table(context, &group, description.as_ref()),
        facts: PropertyList(group_properties(context, &group, description.as_ref())),
    };
    page_response(&page)
}

fn brokers_unavailable() -> PageError {
    PageError::unavailable("The brokers do not respond", "The page works again when they do.")
}

/// Charts the delay of each queue. Lagging queues get their own lines; the others are merged into
/// their maximum.
fn delay_chart(context: &PageContext<'_>, group: &GroupRow) -> Chart {
    let lag_threshold = context.app.config.lag_threshold;
    let series = context.viewer.poller.queue_lag_time_series(&group.name);
    let last = |values: &[f64]| values.last().copied().unwrap_or(0.0);
    let is_lagging = |values: &[f64]| last(values) > lag_threshold.as_secs_f64();
    let mut lines: Vec<(String, Vec<f64>)> = series.lines.into_iter().collect();
    lines.sort_by(|(_, a), (_, b)| last(b).total_cmp(&last(a)));
    let named =
        lines.iter().take(NAMED_LINES_MAX).take_while(|(_, values)| is_lagging(values)).count();
    let mut merged = vec![0.0_f64; series.at.len()];
    for (_, values) in lines.drain(named..) {
        merged.iter_mut().zip(values).for_each(|(max, value)| *max = max.max(value));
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
        drawn.push(ChartLine { name, tone, values: merged });
    }
    let hot = |(name, values): (String, _)| ChartLine { name: short(&name), tone: "hot", values };
    drawn.extend(lines.into_iter().map(hot));
    let title = "Age of the oldest waiting message, each queue";
    Chart::ages("delays", title, "low", &series.at, drawn, lag_threshold)
}

/// A page of the group's queues, by topic. The slowest topics and queues come first.
fn topic_sections(
    context: &PageContext<'_>,
    group: &GroupRow,
    description: Option<&GroupDescription>,
) -> (Vec<TopicSection>, Pager) {
    let members = description.iter().flat_map(|group| &group.members);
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
    let pager = Pager::paginate_ranked(context, ROWS_PER_PAGE, &mut rows, |row| {
        (row.topic, row.queue.map(|it| &it.queue))
    });
    let section =
        |rows: &[QueueListRow<'_>]| {
            let QueueListRow { topic: name, topic_queue_count: count, .. } = rows[0];
            let mut table = HtmlTable::new("queues", &heads);
            for queue in rows.iter().filter_map(|row| row.queue) {
                let is_lagging = queue.oldest_unconsumed_age > context.app.config.lag_threshold;
                let label = format!("{}/{}", queue.queue.broker, queue.queue.id);
                let owner = owners
                    .get(&queue.queue)
                    .map_or_else(|| HtmlCell::muted("–"), |name| (*name).into());
                let row =
                    vec![
                        HtmlCell::from(&*label),
                        HtmlCell::from(text::age(queue.oldest_unconsumed_age))
                            .tone(if is_lagging { "late" } else { "" }),
                        text::format_count(queue.waiting).into(),
                        text::rate(queue.consume_rate).into(),
                        queue.committed.to_string().into(),
                        queue.max_offset.to_string().into(),
                        owner,
                    ];
                table.push(format!("{name}/{label}"), row);
            }
            table.empty = "No message was stored or read yet.".to_owned();
            TopicSection {
                name: name.to_owned(),
                link: context.link("topics", name),
                count: text::pluralize(count as u64, "queue"),
                table,
            }
        };
    (rows.chunk_by(|a, b| a.topic == b.topic).map(section).collect(), pager)
}

/// A row of the list of queues.
#[derive(Clone, Copy)]
struct QueueListRow<'a> {
    topic: &'a str,
    /// How many queues of the topic the group has read.
    topic_queue_count: usize,
    /// `None` for a topic in which the group has read no queue.
    queue: Option<&'a GroupQueueRow>,
}

fn queue_rows(group: &GroupRow) -> Vec<QueueListRow<'_>> {
    let mut topics: BTreeMap<&str, Vec<&GroupQueueRow>> =
        group.topics.keys().map(|topic| (topic.as_str(), Vec::new())).collect();
    for queue in &group.queues {
        topics.entry(&*queue.queue.topic).or_default().push(queue);
    }
    let mut topics: Vec<(&str, Vec<&GroupQueueRow>)> = topics.into_iter().collect();
    for (_, queues) in &mut topics {
        queues.sort_by(|a, b| {
            b.oldest_unconsumed_age
                .cmp(&a.oldest_unconsumed_age)
                .then_with(|| a.queue.cmp(&b.queue))
        });
    }
    topics.sort_by_key(|(_, queues)| {
        std::cmp::Reverse(queues.first().map(|queue| queue.oldest_unconsumed_age))
    });
    let mut rows = Vec::new();
    for (topic, queues) in topics {
        let row = |queue| QueueListRow { topic, topic_queue_count: queues.len(), queue };
        rows.extend((0..queues.len().max(1)).map(|at| row(queues.get(at).copied())));
    }
    rows
}

fn consumer_table(
    context: &PageContext<'_>,
    group: &GroupRow,
    description: Option<&GroupDescription>,
) -> HtmlTable {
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
    let mut table = HtmlTable::new("consumers", &heads);
    let none = || HtmlCell::muted("–");
    let clients = &context.cluster.clients;
    let client_cells = |client: Option<&ConnectedClient>| {
        let address = client.map_or_else(none, |client| HtmlCell::muted(client_addresses(client)));
        [address, client.map_or_else(none, |client| HtmlCell::muted(client_library(client)))]
    };
    let mut members: Vec<_> = description.iter().flat_map(|group| &group.members).collect();
    table.pager = Pager::paginate_by(context, "consumers", ROWS_PER_PAGE, &mut members);
    for member in members {
        let is_member = |client: &&ConnectedClient| {
            client.memberships.iter().any(|one| one.member == member.id)
        };
        let owned: HashSet<_> = member.queues.iter().map(|own| &own.queue).collect();
        let owns = |queue: &&GroupQueueRow| owned.contains(&queue.queue);
        let own = || group.queues.iter().filter(owns);
        let longest = member.longest_running.as_ref().map_or_else(none, |running| {
            let tone = if group.is_lagging() { "late" } else { "" };
            let text = text::age(running.lasts + member.idle);
            let link = context.offset_link(&running.queue, running.offset);
            HtmlCell::link(text, link).tone(tone)
        });
        let [address, client] = client_cells(clients.iter().find(is_member));
        let row = vec![
            HtmlCell::from(&*member.client),
            address,
            client,
            text::format_count(member.queues.len() as u64).into(),
            HtmlCell::count(own().map(|queue| queue.in_flight).sum()),
            longest,
            text::rate(own().map(|queue| queue.consume_rate).sum()).into(),
            format!("{} ago", text::age(member.idle)).into(),
        ];
        table.push(&*member.id, row);
    }
    // Simple consumers are not group members: no queues are assigned to them.
    if table.rows.is_empty() {
        let mut names: Vec<&String> = group.consumers.iter().collect();
        table.pager = Pager::paginate_by(context, "consumers", ROWS_PER_PAGE, &mut names);
        for name in names {
            let [address, client] = client_cells(
                clients.iter().find(|client| client.id.as_ref().unwrap_or(&client.name) == name),
            );
            let mut row = vec![HtmlCell::from(&**name), address, client];
            row.extend(std::iter::repeat_with(none).take(5));
            table.push(&**name, row);
        }
    }
    table.empty = "No consumers. The group's offsets are kept.".to_owned();
    table
}

fn group_properties(
    context: &PageContext<'_>,
    group: &GroupRow,
    description: Option<&GroupDescription>,
) -> Vec<(&'static str, String)> {
    let mut facts = vec![
        ("Retrying", text::format_count(group.retrying)),
        ("Dead letters", text::format_count(group.dead_letters)),
        ("Lag threshold", text::format_duration_setting(context.app.config.lag_threshold)),
    ];
    let Some(GroupDescription { settings, canary, .. }) = description else { return facts };
    facts.extend(canary.as_ref().map(|it| ("Canary", ringmq_inspect::canary::describe(it))));
    let backoff = match &settings.retry {
        RetryPauses::List(backoff) if backoff.is_empty() => "10s to 2h".to_owned(),
        RetryPauses::List(backoff) => backoff
            .iter()
            .map(|delay| text::format_duration_setting(*delay))
            .collect::<Vec<_>>()
            .join(", "),
        RetryPauses::Growing { first, longest, .. } => {
            format!(
                "{} to {}",
                text::format_duration_setting(*first),
                text::format_duration_setting(*longest)
            )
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
    facts.push(("Retry backoff", backoff));
    facts
}
