//! `topic`, except `produce`, `consume` and `request`.

use std::collections::HashMap;
use std::time::Duration;

use ringmq::{Admin, Flush, Permission, QueueStats, TopicDescription, TopicSpec};
use ringmq_args::{Create, Global, Settings, TopicVerb};
use ringmq_inspect::lists::TopicFigures;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::{self, Column, Form, age_or_dash, bytes, epoch_ms, milliseconds};
use serde::Serialize;

use super::away::{self, Away};
use super::queues::{self, Queues};
use super::{admin, consume, produce, request};

/// How long brokers keep messages unless they are set otherwise.
const RETENTION: Duration = Duration::from_hours(72);

pub(super) async fn run(verb: &TopicVerb, global: &Global) -> Result<(), Failure> {
    match verb {
        TopicVerb::Create(args) => create(args, &admin(global).await?, global).await,
        TopicVerb::Alter(args) => alter(args, &admin(global).await?, global).await,
        TopicVerb::Grow { topic, factor } => {
            super::grow::run(topic, *factor, &admin(global).await?, global).await
        }
        TopicVerb::Ls { prefix, all } => ls(prefix, *all, &admin(global).await?, global).await,
        TopicVerb::Describe { topic } => with_queues(topic, &admin(global).await?, global).await,
        TopicVerb::Route { topic } => route(topic, &admin(global).await?, global).await,
        TopicVerb::Rm { topic, no_trash } => {
            rm(topic, *no_trash, &admin(global).await?, global).await
        }
        TopicVerb::Purge { topic } => super::purge::run(topic, &admin(global).await?, global).await,
        TopicVerb::Stats { topic } => stats(topic, &admin(global).await?, global).await,
        TopicVerb::Produce(args) => produce::run(args, global).await,
        TopicVerb::Consume(args) => consume::run(args, global).await,
        TopicVerb::Request(args) => request::run(args, global).await,
    }
}

/// JMS has the priorities 0 to 9.
const JMS_PRIORITIES: u32 = 10;

async fn create(args: &Create, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let mut spec = TopicSpec::new(args.topic.as_str());
    let was_there = admin.topics(&args.topic).await?.contains(&args.topic);
    // An existing topic is compared only with what the user has named.
    if !was_there && args.settings.kind == Some(ringmq_args::Kind::Priority) {
        spec = spec.queues(JMS_PRIORITIES);
    }
    spec = with_settings(spec, &args.settings, 0);
    if was_there && args.settings.fixed && args.settings.brokers.is_empty() {
        // Bringing the topic to further brokers first would move its message groups.
        let present = admin.describe_topic(&args.topic).await?.into_iter();
        let brokers = present.filter(|on| on.write_queues > 0).map(|on| on.broker);
        spec = brokers.fold(spec, TopicSpec::on_broker);
    }
    admin.create_topic(spec).await?;
    if args.settings.fixed {
        admin.fix_topic(&args.topic).await?;
    }
    if !global.quiet {
        if was_there {
            eprintln!("{} exists already, with these settings", args.topic);
        } else {
            eprintln!("created {}", args.topic);
        }
    }
    describe(&args.topic, admin, global).await
}

async fn alter(args: &Create, admin: &Admin, global: &Global) -> Result<(), Failure> {
    // Even a change of nothing would give an older, offline broker the others' number of queues.
    if args.settings != (Settings { fixed: true, ..Settings::default() }) {
        change_settings(args, admin, global).await?;
    }
    if args.settings.fixed {
        admin.fix_topic(&args.topic).await?;
    }
    if !global.quiet {
        eprintln!("changed {}", args.topic);
    }
    describe(&args.topic, admin, global).await
}

async fn change_settings(args: &Create, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let wanted = &args.settings.brokers;
    let mut present = admin.describe_topic(&args.topic).await?;
    if let Some(missing) = wanted.iter().find(|name| !present.iter().any(|d| d.broker == **name)) {
        return Err(Failure::not_found(
            format!("{} is not on the broker {missing}", args.topic),
            format!("`ringmq topic route {}` shows its brokers", args.topic),
        ));
    }
    let much_less = |kept: &TopicDescription| {
        let before = kept.retention.unwrap_or(RETENTION);
        args.settings
            .retention
            .filter(|wanted| *wanted < before / confirm::MUCH_LESS)
            .zip(Some(before))
    };
    present.retain(|d| wanted.is_empty() || wanted.contains(&d.broker));
    if let Some((after, before)) = present.iter().find_map(much_less) {
        let (after, before) = (output::age(after), output::age(before));
        let effect = format!(
            "deletes messages of {}: they are kept for {after} instead of {before}",
            args.topic
        );
        confirm::at_terminal(&effect, global.yes)?;
    }
    let readable = present.iter().map(|d| d.read_queues).max().unwrap_or(0);
    let spec = with_settings(TopicSpec::new(args.topic.as_str()), &args.settings, readable);
    Ok(admin.update_topic(spec).await?)
}

/// `present` is the number of queues that can be read so far.
fn with_settings(mut spec: TopicSpec, settings: &Settings, present: u32) -> TopicSpec {
    if let Some(queues) = settings.queues {
        spec = if queues < present { spec.shrink_to(queues) } else { spec.queues(queues) };
    }
    if let Some(queues) = settings.read_queues {
        spec = spec.read_queues(queues);
    }
    if let Some(kind) = settings.kind {
        spec = spec.message_type(kind.into());
    }
    if let Some(rights) = settings.permission {
        spec = spec.permission(rights.into());
    }
    if let Some(retention) = settings.retention {
        spec = spec.retention(retention);
    }
    if let Some(bytes) = settings.retention_bytes {
        spec = spec.retention_bytes(bytes);
    }
    if let Some(flush) = settings.flush {
        spec = spec.flush(flush.into());
    }
    if let Some(rate) = settings.max_send_rate {
        spec = spec.max_send_rate(rate);
    }
    if let Some(rate) = settings.max_consume_rate {
        spec = spec.max_consume_rate(rate);
    }
    if settings.latest_per_key {
        spec = spec.latest_per_key();
    }
    settings.brokers.iter().fold(spec, TopicSpec::on_broker)
}

#[derive(Serialize)]
struct ListRow {
    name: String,
    #[serde(flatten)]
    figures: Option<FiguresRow>,
}

/// What the dashboard's list shows, too.
#[derive(Serialize)]
struct FiguresRow {
    message_type: String,
    messages: u64,
    bytes: u64,
    /// `null`: as the brokers are set.
    retention_ms: Option<u64>,
    groups: u64,
    slowest_group: Option<String>,
    slowest_ms: Option<u64>,
    latest_per_key: bool,
}

const LIST_COLUMNS: &[Column<ListRow>] = &[
    Column::text("TOPIC", |row: &ListRow| row.name.clone()),
    Column::text("TYPE", |row: &ListRow| figure(row, |of| of.message_type.clone())).wide(),
    Column::number("MESSAGES", |row: &ListRow| figure(row, |of| of.messages.to_string())).wide(),
    Column::number("STORED", |row: &ListRow| figure(row, |of| bytes(of.bytes))).wide(),
    Column::number("RETENTION", |row: &ListRow| {
        let time = |ms| output::age(std::time::Duration::from_millis(ms));
        figure(row, |of| of.retention_ms.map_or_else(|| "broker's".to_owned(), time))
    })
    .wide(),
    Column::number("GROUPS", |row: &ListRow| figure(row, |of| of.groups.to_string())).wide(),
    Column::text("SLOWEST GROUP", |row: &ListRow| {
        figure(row, |of| {
            let delay = std::time::Duration::from_millis(of.slowest_ms.unwrap_or(0));
            let slowest = of.slowest_group.as_ref();
            slowest.map(|group| format!("{group} {}", output::age(delay))).unwrap_or_default()
        })
    })
    .wide(),
];

fn figure(row: &ListRow, of: impl Fn(&FiguresRow) -> String) -> String {
    row.figures.as_ref().map(of).filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

async fn ls(prefix: &str, all: bool, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let internal = |name: &str| name.starts_with('%') || name.starts_with("RMQ_SYS_");
    let names = admin.topics(prefix).await?.into_iter();
    let unheard = Away::unheard(admin).await?;
    // Names alone are there at once. Brokers of older versions do not know the rest.
    let known = match global.output {
        Form::Table => Vec::new(),
        _ => ringmq_inspect::lists::list(admin).await.map(|(_, topics)| topics).unwrap_or_default(),
    };
    let mut known: HashMap<String, TopicFigures> =
        known.into_iter().map(|topic| (topic.name.clone(), topic)).collect();
    let row = |name: String| ListRow { figures: known.remove(&name).map(figures_row), name };
    let rows: Vec<ListRow> = names.filter(|name| all || !internal(name)).map(row).collect();
    if rows.is_empty() && !unheard.names().is_empty() {
        return Err(unheard.doubt(Failure::not_found("no topic was found", "")));
    }
    unheard.warn("topics that exist only there are not shown");
    output::list(global.output, "topics", &rows, LIST_COLUMNS)
}

fn figures_row(topic: TopicFigures) -> FiguresRow {
    let (slowest_group, slowest) = topic.slowest.unzip();
    FiguresRow {
        message_type: topic.message_type.to_string(),
        messages: topic.messages,
        bytes: topic.bytes,
        retention_ms: topic.retention.map(output::milliseconds),
        groups: topic.groups,
        slowest_group,
        slowest_ms: slowest.map(output::milliseconds),
        latest_per_key: topic.latest_per_key,
    }
}

#[derive(Serialize)]
struct DescriptionRow {
    topic: String,
    broker: String,
    topic_id: u32,
    version: u64,
    write_queues: u32,
    read_queues: u32,
    permission: String,
    readable: bool,
    writable: bool,
    message_type: String,
    retention_ms: Option<u64>,
    retention_bytes: Option<u64>,
    /// `default`: as the broker is set.
    flush: &'static str,
    latest_per_key: bool,
    fixed: bool,
    max_send_rate: Option<u32>,
    max_consume_rate: Option<u32>,
}

const DESCRIPTION_COLUMNS: &[Column<DescriptionRow>] = &[
    Column::text("TOPIC", |row: &DescriptionRow| row.topic.clone()),
    Column::text("BROKER", |row: &DescriptionRow| row.broker.clone()),
    Column::text("TYPE", |row: &DescriptionRow| row.message_type.clone()),
    Column::text("PERMISSION", |row: &DescriptionRow| {
        let limits = [("send", row.max_send_rate), ("consume", row.max_consume_rate)];
        let shown =
            limits.into_iter().filter_map(|(what, rate)| Some(format!(", {what} {}/s", rate?)));
        row.permission.clone() + &shown.collect::<String>()
    }),
    Column::number("QUEUES", |row: &DescriptionRow| queues(row.write_queues, row.fixed)),
    Column::text("RETENTION", |row: &DescriptionRow| {
        let time = row.retention_ms.map(std::time::Duration::from_millis).map(output::age);
        let size = row.retention_bytes.map(bytes);
        match (time, size) {
            _ if row.latest_per_key => "compacted".to_owned(),
            (None, None) => "broker's".to_owned(),
            (time, size) => [time, size].into_iter().flatten().collect::<Vec<_>>().join(", "),
        }
    }),
    Column::text("FLUSH", |row: &DescriptionRow| {
        (if row.flush == "default" { "broker's" } else { row.flush }).to_owned()
    }),
    Column::number("READ QUEUES", |row: &DescriptionRow| row.read_queues.to_string()).wide(),
    Column::number("ID", |row: &DescriptionRow| row.topic_id.to_string()).wide(),
    Column::number("VERSION", |row: &DescriptionRow| row.version.to_string()).wide(),
];

fn queues(count: u32, is_fixed: bool) -> String {
    format!("{count}{}", if is_fixed { " fixed" } else { "" })
}

async fn describe(topic: &str, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let rows: Vec<DescriptionRow> =
        admin.describe_topic(topic).await?.into_iter().map(description_row).collect();
    output::list(global.output, "topic", &rows, DESCRIPTION_COLUMNS)
}

/// `topic describe`: the settings, and what each queue holds.
async fn with_queues(topic: &str, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let described = away::ask(admin, global, async || admin.describe_topic(topic).await).await?;
    let rows: Vec<DescriptionRow> = described.into_iter().map(description_row).collect();
    let queues = Queues::of(topic, admin, global).await?;
    if global.output == Form::Json {
        output::json_beside("topic", &rows, queues.away.names(), queues.json())?;
    } else {
        let settings = output::table(global.output, &rows, DESCRIPTION_COLUMNS);
        let is_compacted = rows.iter().any(|row| row.latest_per_key);
        output::print(&format!("{settings}\n{}", queues.text(global.output, is_compacted)))?;
    }
    queues.away.warn("settings and queues there are unknown");
    Ok(())
}

fn description_row(description: TopicDescription) -> DescriptionRow {
    DescriptionRow {
        topic: description.name,
        broker: description.broker,
        topic_id: description.id,
        version: description.version,
        write_queues: description.write_queues,
        read_queues: description.read_queues,
        permission: description.permission.to_string(),
        readable: matches!(description.permission, Permission::Read | Permission::ReadWrite),
        writable: matches!(description.permission, Permission::Write | Permission::ReadWrite),
        message_type: description.message_type.to_string(),
        retention_ms: description.retention.map(milliseconds),
        retention_bytes: Some(description.retention_bytes).filter(|bytes| *bytes > 0),
        flush: match description.flush {
            Flush::Default => "default",
            Flush::Sync => "sync",
            Flush::Async => "async",
        },
        latest_per_key: description.latest_per_key,
        fixed: description.fixed,
        max_send_rate: description.max_send_rate,
        max_consume_rate: description.max_consume_rate,
    }
}

#[derive(Serialize)]
struct RouteRow {
    cluster: String,
    broker: String,
    broker_id: u32,
    address: String,
    shards: u16,
    topic_id: u32,
    write_queues: u32,
    read_queues: u32,
    permission: u8,
    readable: bool,
    writable: bool,
    instance: u64,
    fixed: bool,
}

const ROUTE_COLUMNS: &[Column<RouteRow>] = &[
    Column::text("BROKER", |row: &RouteRow| row.broker.clone()),
    Column::text("ROLE", |row: &RouteRow| {
        (if row.broker_id == 0 { "master" } else { "slave" }).to_owned()
    }),
    Column::text("ADDRESS", |row: &RouteRow| row.address.clone()),
    Column::number("QUEUES", |row: &RouteRow| queues(row.write_queues, row.fixed)),
    Column::number("SHARDS", |row: &RouteRow| row.shards.to_string()),
    Column::text("PERMISSION", |row: &RouteRow| {
        let right = |is_given, name| if is_given { name } else { "" };
        format!("{}{}", right(row.readable, "R"), right(row.writable, "W"))
    }),
    Column::text("CLUSTER", |row: &RouteRow| row.cluster.clone()).wide(),
    Column::number("READ QUEUES", |row: &RouteRow| row.read_queues.to_string()).wide(),
    Column::number("TOPIC ID", |row: &RouteRow| row.topic_id.to_string()).wide(),
    Column::text("INSTANCE", |row: &RouteRow| format!("{:016x}", row.instance)).wide(),
];

async fn route(topic: &str, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let route = admin.route(topic).await?;
    if route.brokers.is_empty() {
        return Err(Failure::not_found(
            format!("no broker has the topic {topic}"),
            format!("`ringmq topic create {topic}` creates it, `ringmq topic ls` lists all"),
        ));
    }
    let row = |broker: &ringmq::BrokerRoute| RouteRow {
        cluster: broker.cluster.clone(),
        broker: broker.broker.to_string(),
        broker_id: broker.broker_id,
        address: broker.address.to_string(),
        shards: broker.shards,
        topic_id: broker.topic_id,
        write_queues: if route.has_moves() {
            route.queues_on(broker).count() as u32
        } else {
            broker.write_queues
        },
        read_queues: route.queues_on(broker).count() as u32,
        permission: broker.permission,
        readable: broker.permission & 4 != 0,
        writable: broker.permission & 2 != 0,
        instance: broker.instance,
        fixed: route.layout().is_some(),
    };
    let rows: Vec<RouteRow> = route.brokers.iter().map(row).collect();
    output::list(global.output, "brokers", &rows, ROUTE_COLUMNS)?;
    Away::with(topic, admin).await?.warn(&format!("queues of {topic} there are not shown"));
    Ok(())
}

async fn rm(topic: &str, no_trash: bool, admin: &Admin, global: &Global) -> Result<(), Failure> {
    // A fixed topic can be deleted while all brokers with its queues are offline.
    let is_online = admin.route(topic).await?.brokers.iter().any(|on| on.read_queues > 0);
    let queues = if is_online { admin.topic_stats(topic).await? } else { Vec::new() };
    let messages: u64 = queues.iter().map(|q| q.max_offset.saturating_sub(q.min_offset)).sum();
    let effect = format!(
        "permanently deletes the topic {topic} with {} in {}",
        output::count(messages, "message"),
        output::count(queues.len() as u64, "queue")
    );
    Away::with(topic, admin).await?.warn("messages there are not counted, and are deleted later");
    let trash = super::trash::ChosenTrash::of_topic(topic, admin).await?;
    confirm::destructive(&trash.added_to(effect), global.yes)?;
    if no_trash {
        admin.delete_topic_without_trash(topic).await?;
    } else {
        admin.delete_topic(topic).await?;
    }
    trash.empty(admin).await?;
    if !global.quiet {
        eprintln!("deleted {topic}");
    }
    Ok(())
}

#[derive(Serialize)]
struct StatsRow {
    broker: String,
    /// Where the queue is. It differs from `broker` after a move.
    host: String,
    queue: u32,
    shard: u16,
    min_offset: u64,
    max_offset: u64,
    messages: u64,
    bytes: u64,
    bytes_estimated: bool,
    last_stored_ms: Option<u64>,
    last_stored_age_ms: Option<u64>,
}

const STATS_COLUMNS: &[Column<StatsRow>] = &[
    Column::text("BROKER", |row: &StatsRow| match row.host == row.broker {
        true => row.broker.clone(),
        false => format!("{} (on {})", row.broker, row.host),
    }),
    Column::number("QUEUE", |row: &StatsRow| row.queue.to_string()),
    Column::number("FIRST", |row: &StatsRow| row.min_offset.to_string()),
    Column::number("NEXT", |row: &StatsRow| row.max_offset.to_string()),
    Column::number("MESSAGES", |row: &StatsRow| row.messages.to_string()),
    Column::number("LAST STORED", |row: &StatsRow| {
        age_or_dash(row.last_stored_age_ms.map(std::time::Duration::from_millis))
    }),
    Column::number("BYTES", |row: &StatsRow| queues::size(row.bytes, row.bytes_estimated)).wide(),
    Column::number("SHARD", |row: &StatsRow| row.shard.to_string()).wide(),
];

async fn stats(topic: &str, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let mut queues = away::ask(admin, global, async || admin.topic_stats(topic).await).await?;
    queues.sort_by(|a, b| a.queue.cmp(&b.queue));
    let rows: Vec<StatsRow> = queues.iter().map(stats_row).collect();
    let away = Away::with(topic, admin).await?;
    if global.output == Form::Json {
        output::json_beside("queues", &rows, away.names(), None)?;
    } else {
        output::list(global.output, "queues", &rows, STATS_COLUMNS)?;
    }
    away.warn(&format!("queues of {topic} there are not shown"));
    Ok(())
}

fn stats_row(stats: &QueueStats) -> StatsRow {
    StatsRow {
        broker: stats.queue.broker.to_string(),
        host: stats.queue.host().to_string(),
        queue: stats.queue.id,
        shard: stats.shard,
        min_offset: stats.min_offset,
        max_offset: stats.max_offset,
        messages: stats.max_offset.saturating_sub(stats.min_offset),
        bytes: stats.bytes,
        bytes_estimated: queues::is_estimated(stats),
        last_stored_ms: stats.last_stored_at.map(epoch_ms),
        last_stored_age_ms: stats.last_stored_age.map(milliseconds),
    }
}
