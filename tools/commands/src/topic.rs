//! `topic`, except `produce`, `consume` and `request`.

use std::collections::HashMap;

use ringmq::{Admin, Flush, Permission, QueueStats, TopicDescription, TopicSpec};
use ringmq_args::{GlobalOptions, TopicCreateOrAlterArgs, TopicSettingsArgs, TopicVerb};
use ringmq_inspect::lists::TopicListEntry;
use ringmq_inspect::risks;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{
    self, ListColumn, OutputFormat, age_or_dash, bytes, epoch_ms, milliseconds, value_or_dash,
};
use serde::Serialize;

use super::offline::{self, OfflineBrokers};
use super::queues::{self, TopicQueueTable};
use super::{connect_admin, consume, grow, produce, purge, request, restore};

pub(super) async fn run(verb: &TopicVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = || connect_admin(global);
    match verb {
        TopicVerb::Create(args) => create(args, &admin().await?, global).await,
        TopicVerb::Alter(args) => alter(args, &admin().await?, global).await,
        TopicVerb::Grow { topic, factor, to } => {
            grow::run(topic, *factor, *to, &admin().await?, global).await
        }
        TopicVerb::Ls { prefix, all } => ls(prefix, *all, &admin().await?, global).await,
        TopicVerb::Describe { topic } => describe_with_queues(topic, &admin().await?, global).await,
        TopicVerb::Route { topic } => show_route(topic, &admin().await?, global).await,
        TopicVerb::Rm { topic, no_trash } => rm(topic, *no_trash, &admin().await?, global).await,
        TopicVerb::Purge { topic } => purge::run(topic, &admin().await?, global).await,
        TopicVerb::Restore(args) => restore::run(args, &admin().await?, global).await,
        TopicVerb::Stats { topic } => show_stats(topic, &admin().await?, global).await,
        TopicVerb::Produce(args) => produce::run(args, global).await,
        TopicVerb::Consume(args) => consume::run(args, global).await,
        TopicVerb::Request(args) => request::run(args, global).await,
    }
}

/// JMS has the priorities 0 to 9.
const JMS_PRIORITIES: u32 = 10;

/// The number of queues of a new topic whose settings name none.
pub(crate) fn default_queues(settings: &TopicSettingsArgs) -> u32 {
    match settings.kind {
        Some(ringmq_args::MessageTypeArg::Priority) => JMS_PRIORITIES,
        _ => ringmq_schema::limits::QUEUES_DEFAULT,
    }
}

/// Creates a topic, and returns whether it existed.
pub(crate) async fn create_topic(
    args: &TopicCreateOrAlterArgs,
    admin: &Admin,
) -> Result<bool, CommandError> {
    let mut spec = TopicSpec::new(args.topic.as_str());
    let existed = admin.topics(&args.topic).await?.contains(&args.topic);
    // An existing topic is compared only with the settings that the user has given.
    if !existed && args.settings.kind == Some(ringmq_args::MessageTypeArg::Priority) {
        spec = spec.queues(JMS_PRIORITIES);
    }
    spec = with_settings(spec, &args.settings, 0);
    if existed && args.settings.fixed && args.settings.brokers.is_empty() {
        // Creating the topic on more brokers first would move its message groups.
        let present = admin.describe_topic(&args.topic).await?.into_iter();
        let brokers = present.filter(|on| on.write_queues > 0).map(|on| on.broker);
        spec = brokers.fold(spec, TopicSpec::on_broker);
    }
    admin.create_topic(spec).await?;
    if args.settings.fixed {
        admin.fix_topic(&args.topic).await?;
    }
    Ok(existed)
}

async fn create(
    args: &TopicCreateOrAlterArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let existed = create_topic(args, admin).await?;
    if !global.quiet {
        if existed {
            eprintln!("{} exists already, with these settings", args.topic);
        } else {
            eprintln!("created {}", args.topic);
            // Whoever names a number has chosen it, and the queues of a priority topic are its levels.
            if args.settings.queues.is_none()
                && args.settings.kind != Some(ringmq_args::MessageTypeArg::Priority)
            {
                hint_at_idle_shards(&args.topic, admin).await;
            }
        }
    }
    show_settings(&args.topic, admin, global).await
}

/// Names the largest broker if it has more shards than the topic has queues there. A user who may
/// not see the brokers gets no hint.
async fn hint_at_idle_shards(topic: &str, admin: &Admin) {
    let (Ok(brokers), Ok(described)) = (admin.brokers().await, admin.describe_topic(topic).await)
    else {
        return;
    };
    let with_idle_shards = described.iter().filter_map(|on| {
        let shards = brokers.iter().find(|it| it.broker == on.broker)?.shards;
        (on.write_queues < u32::from(shards)).then_some((shards, on.write_queues, &on.broker))
    });
    if let Some((shards, queues, broker)) = with_idle_shards.max() {
        eprintln!(
            "its {queues} queues use {queues} of the {shards} shards of {broker}; with `--queues \
             {shards}`, a busy topic uses all"
        );
    }
}

async fn alter(
    args: &TopicCreateOrAlterArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    // Even an empty update would give an older, offline broker the others' number of queues.
    if args.settings != (TopicSettingsArgs { fixed: true, ..TopicSettingsArgs::default() }) {
        change_settings(args, admin, global).await?;
    }
    if args.settings.fixed {
        admin.fix_topic(&args.topic).await?;
    }
    global.print_status(format_args!("changed {}", args.topic));
    show_settings(&args.topic, admin, global).await
}

async fn change_settings(
    args: &TopicCreateOrAlterArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let requested = &args.settings.brokers;
    let mut present = admin.describe_topic(&args.topic).await?;
    if let Some(missing) = requested.iter().find(|name| !present.iter().any(|d| d.broker == **name))
    {
        return Err(CommandError::not_found(
            format!("{} is not on the broker {missing}", args.topic),
            format!("`ringmq topic route {}` shows its brokers", args.topic),
        ));
    }
    present.retain(|d| requested.is_empty() || requested.contains(&d.broker));
    let TopicSettingsArgs { retention, retention_bytes, queues, read_queues, .. } = args.settings;
    let mut effects = Vec::new();
    // With --yes, there is no reason to query the brokers' settings.
    if let Some(retention) = retention.filter(|_| !global.yes) {
        effects.extend(risks::retention_cut_warning(admin, &present, retention).await);
    }
    effects.extend(retention_bytes.and_then(|it| risks::retention_size_warning(&present, it)));
    effects.extend(queues.and_then(|it| risks::removed_queues_warning(&present, it)));
    effects.extend(read_queues.and_then(|it| risks::hidden_queues_warning(&present, it)));
    if !effects.is_empty() {
        confirm::require_confirmation(&effects.join("; it "), global.yes)?;
    }
    let readable = present.iter().map(|d| d.read_queues).max().unwrap_or(0);
    let spec = with_settings(TopicSpec::new(args.topic.as_str()), &args.settings, readable);
    admin.update_topic(spec).await?;
    Ok(())
}

/// Applies the command's settings to `spec`. `read_queues` is the current number of readable
/// queues.
pub(crate) fn with_settings(
    mut spec: TopicSpec,
    settings: &TopicSettingsArgs,
    read_queues: u32,
) -> TopicSpec {
    if let Some(queues) = settings.queues {
        spec = if queues < read_queues { spec.shrink_to(queues) } else { spec.queues(queues) };
    }
    if let Some(queues) = settings.read_queues {
        spec = spec.read_queues(queues);
    }
    if let Some(kind) = settings.kind {
        spec = spec.message_type(kind.into());
    }
    if let Some(permission) = settings.permission {
        spec = spec.permission(permission.into());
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
struct TopicListRow {
    name: String,
    #[serde(flatten)]
    stats: Option<TopicStatsRow>,
}

/// A topic's statistics, as in the dashboard's list.
#[derive(Serialize)]
struct TopicStatsRow {
    message_type: String,
    messages: u64,
    bytes: u64,
    /// `null` means the brokers' retention setting.
    retention_ms: Option<u64>,
    groups: u64,
    slowest_group: Option<String>,
    slowest_ms: Option<u64>,
    latest_per_key: bool,
}

const LIST_COLUMNS: &[ListColumn<TopicListRow>] = &[
    ListColumn::text("TOPIC", |row: &TopicListRow| row.name.clone()),
    ListColumn::text("TYPE", |row: &TopicListRow| {
        value_or_dash(row.stats.as_ref().map(|stats| &stats.message_type))
    })
    .wide(),
    ListColumn::number("MESSAGES", |row: &TopicListRow| {
        value_or_dash(row.stats.as_ref().map(|stats| stats.messages))
    })
    .wide(),
    ListColumn::number("STORED", |row: &TopicListRow| {
        value_or_dash(row.stats.as_ref().map(|stats| bytes(stats.bytes)))
    })
    .wide(),
    ListColumn::number("RETENTION", |row: &TopicListRow| {
        let time = |ms| output::age(std::time::Duration::from_millis(ms));
        value_or_dash(
            row.stats
                .as_ref()
                .map(|stats| stats.retention_ms.map_or_else(|| "broker's".to_owned(), time)),
        )
    })
    .wide(),
    ListColumn::number("GROUPS", |row: &TopicListRow| {
        value_or_dash(row.stats.as_ref().map(|stats| stats.groups))
    })
    .wide(),
    ListColumn::text("SLOWEST GROUP", |row: &TopicListRow| {
        value_or_dash(row.stats.as_ref().map(|stats| {
            let delay = std::time::Duration::from_millis(stats.slowest_ms.unwrap_or(0));
            let slowest = stats.slowest_group.as_ref();
            slowest.map(|group| format!("{group} {}", output::age(delay))).unwrap_or_default()
        }))
    })
    .wide(),
];

async fn ls(
    prefix: &str,
    all: bool,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let internal = |name: &str| name.starts_with('%') || name.starts_with("RMQ_SYS_");
    let names = admin.topics(prefix).await?.into_iter();
    let unregistered = OfflineBrokers::never_registered(admin).await?;
    // The plain table needs only the names.
    let known = match global.output {
        OutputFormat::Table => Vec::new(),
        _ => ringmq_inspect::lists::list_groups_and_topics(admin)
            .await
            .map(|(_, topics)| topics)
            .unwrap_or_default(),
    };
    let mut known: HashMap<String, TopicListEntry> =
        known.into_iter().map(|topic| (topic.name.clone(), topic)).collect();
    let row = |name: String| TopicListRow { stats: known.remove(&name).map(topic_stats_row), name };
    let rows: Vec<TopicListRow> = names.filter(|name| all || !internal(name)).map(row).collect();
    if rows.is_empty() && !unregistered.names().is_empty() {
        return Err(unregistered
            .not_found_to_unreachable(CommandError::not_found("no topic was found", "")));
    }
    unregistered.warn("topics that exist only there are not shown");
    output::list(global.output, "topics", &rows, LIST_COLUMNS)
}

fn topic_stats_row(topic: TopicListEntry) -> TopicStatsRow {
    let (slowest_group, slowest) = topic.slowest_group.unzip();
    TopicStatsRow {
        message_type: topic.message_type.to_string(),
        messages: topic.messages,
        bytes: topic.bytes,
        retention_ms: topic.retention.map(output::milliseconds),
        groups: topic.groups,
        slowest_group,
        slowest_ms: slowest.map(output::milliseconds),
        latest_per_key: topic.is_compacted,
    }
}

#[derive(Serialize)]
struct TopicSettingsRow {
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
    /// The flush mode; `default` means the broker's setting.
    flush: &'static str,
    latest_per_key: bool,
    fixed: bool,
    max_send_rate: Option<u32>,
    max_consume_rate: Option<u32>,
}

const SETTINGS_COLUMNS: &[ListColumn<TopicSettingsRow>] = &[
    ListColumn::text("TOPIC", |row: &TopicSettingsRow| row.topic.clone()),
    ListColumn::text("BROKER", |row: &TopicSettingsRow| row.broker.clone()),
    ListColumn::text("TYPE", |row: &TopicSettingsRow| row.message_type.clone()),
    ListColumn::text("PERMISSION", |row: &TopicSettingsRow| {
        let limits = [("send", row.max_send_rate), ("consume", row.max_consume_rate)];
        let shown =
            limits.into_iter().filter_map(|(what, rate)| Some(format!(", {what} {}/s", rate?)));
        row.permission.clone() + &shown.collect::<String>()
    }),
    ListColumn::number("QUEUES", |row: &TopicSettingsRow| {
        format_queue_count(row.write_queues, row.fixed)
    }),
    ListColumn::text("RETENTION", |row: &TopicSettingsRow| {
        let time = row.retention_ms.map(std::time::Duration::from_millis).map(output::age);
        let size = row.retention_bytes.map(bytes);
        match (time, size) {
            _ if row.latest_per_key => "compacted".to_owned(),
            (None, None) => "broker's".to_owned(),
            (time, size) => [time, size].into_iter().flatten().collect::<Vec<_>>().join(", "),
        }
    }),
    ListColumn::text("FLUSH", |row: &TopicSettingsRow| {
        (if row.flush == "default" { "broker's" } else { row.flush }).to_owned()
    }),
    ListColumn::number("READ QUEUES", |row: &TopicSettingsRow| row.read_queues.to_string()).wide(),
    ListColumn::number("ID", |row: &TopicSettingsRow| row.topic_id.to_string()).wide(),
    ListColumn::number("VERSION", |row: &TopicSettingsRow| row.version.to_string()).wide(),
];

fn format_queue_count(count: u32, is_fixed: bool) -> String {
    format!("{count}{}", if is_fixed { " fixed" } else { "" })
}

async fn show_settings(
    topic: &str,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let rows: Vec<TopicSettingsRow> =
        admin.describe_topic(topic).await?.into_iter().map(settings_row).collect();
    output::list(global.output, "topic", &rows, SETTINGS_COLUMNS)
}

/// `topic describe`: the settings, and what each queue holds.
async fn describe_with_queues(
    topic: &str,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let described = offline::query_waiting_out_silent_brokers(admin, global, async || {
        admin.describe_topic(topic).await
    })
    .await?;
    let rows: Vec<TopicSettingsRow> = described.into_iter().map(settings_row).collect();
    let queues = TopicQueueTable::query(topic, admin, global).await?;
    if global.output == OutputFormat::Json {
        output::json_with_offline("topic", &rows, queues.offline.names(), queues.json_fields())?;
    } else {
        let settings = output::table(global.output, &rows, SETTINGS_COLUMNS);
        let is_compacted = rows.iter().any(|row| row.latest_per_key);
        output::print(&format!("{settings}\n{}", queues.render(global.output, is_compacted)))?;
    }
    queues.offline.warn("settings and queues there are unknown");
    Ok(())
}

fn settings_row(description: TopicDescription) -> TopicSettingsRow {
    TopicSettingsRow {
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
struct TopicRouteRow {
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

const ROUTE_COLUMNS: &[ListColumn<TopicRouteRow>] = &[
    ListColumn::text("BROKER", |row: &TopicRouteRow| row.broker.clone()),
    ListColumn::text("ROLE", |row: &TopicRouteRow| {
        (if row.broker_id == 0 { "master" } else { "slave" }).to_owned()
    }),
    ListColumn::text("ADDRESS", |row: &TopicRouteRow| row.address.clone()),
    ListColumn::number("QUEUES", |row: &TopicRouteRow| {
        format_queue_count(row.write_queues, row.fixed)
    }),
    ListColumn::number("SHARDS", |row: &TopicRouteRow| row.shards.to_string()),
    ListColumn::text("PERMISSION", |row: &TopicRouteRow| {
        let right = |is_given, name| if is_given { name } else { "" };
        format!("{}{}", right(row.readable, "R"), right(row.writable, "W"))
    }),
    ListColumn::text("CLUSTER", |row: &TopicRouteRow| row.cluster.clone()).wide(),
    ListColumn::number("READ QUEUES", |row: &TopicRouteRow| row.read_queues.to_string()).wide(),
    ListColumn::number("TOPIC ID", |row: &TopicRouteRow| row.topic_id.to_string()).wide(),
    ListColumn::text("INSTANCE", |row: &TopicRouteRow| format!("{:016x}", row.instance)).wide(),
];

async fn show_route(
    topic: &str,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let route = admin.route(topic).await?;
    if route.brokers.is_empty() {
        return Err(CommandError::not_found(
            format!("no broker has the topic {topic}"),
            format!("`ringmq topic create {topic}` creates it, `ringmq topic ls` lists all"),
        ));
    }
    let row = |broker: &ringmq::BrokerRoute| TopicRouteRow {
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
    let rows: Vec<TopicRouteRow> = route.brokers.iter().map(row).collect();
    output::list(global.output, "brokers", &rows, ROUTE_COLUMNS)?;
    OfflineBrokers::with_topic(topic, admin)
        .await?
        .warn(&format!("queues of {topic} there are not shown"));
    Ok(())
}

async fn rm(
    topic: &str,
    no_trash: bool,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    // A fixed topic can be deleted while all brokers with its queues are offline.
    let is_online = admin.route(topic).await?.brokers.iter().any(|on| on.read_queues > 0);
    let queues = if is_online { admin.topic_stats(topic).await? } else { Vec::new() };
    let messages: u64 = queues.iter().map(|q| q.messages()).sum();
    let effect = format!(
        "permanently deletes the topic {topic} with {} in {}",
        output::count(messages, "message"),
        output::count(queues.len() as u64, "queue")
    );
    let offline = OfflineBrokers::with_topic(topic, admin).await?;
    offline.warn("messages there are not counted, and are deleted later");
    let trash = super::trash::confirm_with_trash(topic, effect, admin, global).await?;
    if no_trash {
        admin.delete_topic_without_trash(topic).await?;
    } else {
        admin.delete_topic(topic).await?;
    }
    trash.free(admin).await?;
    global.print_status(format_args!("deleted {topic}"));
    Ok(())
}

#[derive(Serialize)]
struct QueueStatsRow {
    broker: String,
    /// The broker that hosts the queue. It differs from `broker` after a move.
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

const STATS_COLUMNS: &[ListColumn<QueueStatsRow>] = &[
    ListColumn::text("BROKER", |row: &QueueStatsRow| match row.host == row.broker {
        true => row.broker.clone(),
        false => format!("{} (on {})", row.broker, row.host),
    }),
    ListColumn::number("QUEUE", |row: &QueueStatsRow| row.queue.to_string()),
    ListColumn::number("FIRST", |row: &QueueStatsRow| row.min_offset.to_string()),
    ListColumn::number("NEXT", |row: &QueueStatsRow| row.max_offset.to_string()),
    ListColumn::number("MESSAGES", |row: &QueueStatsRow| row.messages.to_string()),
    ListColumn::number("LAST STORED", |row: &QueueStatsRow| {
        age_or_dash(row.last_stored_age_ms.map(std::time::Duration::from_millis))
    }),
    ListColumn::number("BYTES", |row: &QueueStatsRow| {
        queues::format_size(row.bytes, row.bytes_estimated)
    })
    .wide(),
    ListColumn::number("SHARD", |row: &QueueStatsRow| row.shard.to_string()).wide(),
];

async fn show_stats(
    topic: &str,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let mut queues = offline::query_waiting_out_silent_brokers(admin, global, async || {
        admin.topic_stats(topic).await
    })
    .await?;
    queues.sort_by(|a, b| a.queue.cmp(&b.queue));
    let rows: Vec<QueueStatsRow> = queues.iter().map(queue_stats_row).collect();
    let offline = OfflineBrokers::with_topic(topic, admin).await?;
    offline.list(global.output, "queues", &rows, STATS_COLUMNS)?;
    offline.warn(&format!("queues of {topic} there are not shown"));
    Ok(())
}

fn queue_stats_row(stats: &QueueStats) -> QueueStatsRow {
    QueueStatsRow {
        broker: stats.queue.broker.to_string(),
        host: stats.queue.host().to_string(),
        queue: stats.queue.id,
        shard: stats.shard,
        min_offset: stats.min_offset,
        max_offset: stats.max_offset,
        messages: stats.messages(),
        bytes: stats.bytes,
        bytes_estimated: queues::is_size_estimated(stats),
        last_stored_ms: stats.last_stored_at.map(epoch_ms),
        last_stored_age_ms: stats.last_stored_age.map(milliseconds),
    }
}
