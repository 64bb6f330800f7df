//! `group`: lists, creates, describes, resets and deletes consumer groups.

mod offsets;

use std::collections::HashMap;
use std::time::Duration;

use ringmq::{
    Admin, ConnectedClient, ErrorKind, GroupLag, GroupSettings, GroupSpec, LagBounds, QueueLag,
    QueueStats, RetryPauses,
};
use ringmq_args::values::format_utc;
use ringmq_args::{ConsumeSwitch, GlobalOptions, GroupSettingsArgs, GroupVerb, OrderlySwitch};
use ringmq_inspect::lists::{self, GroupListEntry};
use ringmq_inspect::text::{format_names, shell_quote};
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{CommandError, print_note};
use ringmq_terminal::output::{
    self, ListColumn, OutputFormat, age, age_or_dash, epoch_ms, line_or_dash, milliseconds,
    sanitize_line, value_or_dash,
};
use serde::Serialize;

use super::clients::{TEXT_MAX, format_hosts, format_list};
use super::offline::{self, OfflineBrokers};
use super::{connect_admin, unstarted_backlog};

pub(super) async fn run(verb: &GroupVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    if let GroupVerb::Pop(args) = verb {
        return super::pop::run(args, global).await;
    }
    let admin = connect_admin(global).await?;
    match verb {
        GroupVerb::Pop(_) => Ok(()),
        GroupVerb::Ls { prefix } => ls(prefix, &admin, global).await,
        GroupVerb::Create(args) => create(args, &admin, global).await,
        GroupVerb::Alter(args) => alter(args, &admin, global).await,
        GroupVerb::Settings { group } => show_settings(group, &admin, global).await,
        GroupVerb::Describe { group, at_most, late_after } => {
            describe(group, *at_most, *late_after, &admin, global).await
        }
        GroupVerb::Members { group } => show_members(group, &admin, global).await,
        GroupVerb::Reset(args) => offsets::reset(args, &admin, global).await,
        GroupVerb::OffsetDelete { group, topic } => {
            offsets::delete_offsets(group, topic, &admin, global).await
        }
        GroupVerb::Rm { group } => rm(group, &admin, global).await,
    }
}

#[derive(Serialize)]
struct GroupListRow {
    name: String,
    #[serde(flatten)]
    stats: Option<GroupStatsRow>,
}

/// A group's statistics, as in the dashboard's list.
#[derive(Serialize)]
struct GroupStatsRow {
    topics: Vec<String>,
    queue_delays_ms: Vec<u64>,
    oldest_ms: u64,
    waiting_messages: u64,
    /// Number of consumers; `null` if unknown.
    consumers: Option<u64>,
    retrying_messages: u64,
    dead_letters: u64,
    /// A broker is offline or did not respond: the lag may be larger and older.
    lag_is_at_least: bool,
}

const LIST_COLUMNS: &[ListColumn<GroupListRow>] = &[
    ListColumn::text("GROUP", |row: &GroupListRow| row.name.clone()),
    // The list is abbreviated: rows are padded to the widest, so the output would grow with groups
    // times topics.
    ListColumn::text("TOPICS", |row: &GroupListRow| {
        value_or_dash(row.stats.as_ref().map(|stats| format_names(&stats.topics)))
    })
    .wide(),
    ListColumn::text("QUEUES", |row: &GroupListRow| {
        value_or_dash(row.stats.as_ref().map(|stats| delay_sparkline(&stats.queue_delays_ms)))
    })
    .wide(),
    ListColumn::number("OLDEST", |row: &GroupListRow| {
        lower_bound_cell(row, |stats| age(Duration::from_millis(stats.oldest_ms)))
    })
    .wide(),
    ListColumn::number("LAG", |row: &GroupListRow| {
        lower_bound_cell(row, |stats| stats.waiting_messages.to_string())
    })
    .wide(),
    ListColumn::number("CONSUMERS", |row: &GroupListRow| {
        value_or_dash(row.stats.as_ref().and_then(|stats| stats.consumers))
    })
    .wide(),
    ListColumn::number("RETRYING", |row: &GroupListRow| {
        lower_bound_cell(row, |stats| stats.retrying_messages.to_string())
    })
    .wide(),
    ListColumn::number("DEAD", |row: &GroupListRow| {
        lower_bound_cell(row, |stats| stats.dead_letters.to_string())
    })
    .wide(),
];

fn lower_bound_cell(row: &GroupListRow, format: impl Fn(&GroupStatsRow) -> String) -> String {
    value_or_dash(
        row.stats
            .as_ref()
            .map(|stats| format!("{}{}", at_least_prefix(stats.lag_is_at_least), format(stats))),
    )
}

/// Maximum number of queues in a sparkline. Those with the longest delays are shown.
const SPARKLINE_QUEUES_MAX: usize = 32;
/// A bar has full height from this delay on.
const SPARKLINE_FULL_MS: f64 = 60_000.0;

/// A bar for each queue, as tall as its delay on a logarithmic scale: one tall bar is one stuck queue,
/// many are consumers that are too slow.
fn delay_sparkline(delays_ms: &[u64]) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let mut shown: Vec<(usize, u64)> = delays_ms.iter().copied().enumerate().collect();
    shown.sort_by_key(|(at, delay)| (std::cmp::Reverse(*delay), *at));
    shown.truncate(SPARKLINE_QUEUES_MAX);
    shown.sort_unstable();
    let bar = |(_, delay): (usize, u64)| {
        let share = (delay as f64).ln_1p() / SPARKLINE_FULL_MS.ln_1p();
        BARS[((share * 7.0) as usize).min(7)]
    };
    shown.into_iter().map(bar).collect()
}

async fn ls(prefix: &str, admin: &Admin, global: &GlobalOptions) -> Result<(), CommandError> {
    let names = offline::query_waiting_out_silent_brokers(admin, global, async || {
        admin.groups(prefix).await
    })
    .await?
    .into_iter();
    // The plain table needs only the names.
    let known = match global.output {
        OutputFormat::Table => Vec::new(),
        _ => {
            lists::list_groups_and_topics(admin).await.map(|(groups, _)| groups).unwrap_or_default()
        }
    };
    let mut known: HashMap<String, GroupListEntry> =
        known.into_iter().map(|group| (group.name.clone(), group)).collect();
    let row = |name: String| GroupListRow { stats: known.remove(&name).map(stats_row), name };
    let rows: Vec<GroupListRow> = names.map(row).collect();
    let offline = OfflineBrokers::in_cluster(admin).await?;
    offline.warn("groups that exist only there are not shown, and messages there are not counted");
    match global.output {
        OutputFormat::Json => output::json_with_offline("groups", &rows, offline.names(), []),
        form => output::list(form, "groups", &rows, LIST_COLUMNS),
    }
}

fn stats_row(group: GroupListEntry) -> GroupStatsRow {
    GroupStatsRow {
        topics: group.topics,
        queue_delays_ms: group.delays.into_iter().map(milliseconds).collect(),
        oldest_ms: milliseconds(group.oldest),
        waiting_messages: group.waiting,
        consumers: group.consumers,
        retrying_messages: group.retrying,
        dead_letters: group.dead_letters,
        lag_is_at_least: group.is_partial,
    }
}

async fn create(
    args: &GroupSettingsArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    // Errors are ignored here: a silent broker does not keep the others from creating the group.
    let known = admin.groups(&args.group).await;
    let existed = known.is_ok_and(|names| names.contains(&args.group));
    admin.create_group(spec_from_args(args)).await.map_err(|error| {
        let exists = error.kind() == ErrorKind::Exists;
        let mut failure = CommandError::from(error);
        if exists {
            failure.advice =
                "`ringmq group settings` shows its settings, `ringmq group alter` changes them"
                    .to_owned();
        }
        failure
    })?;
    if existed {
        global.print_status(format_args!("{} exists already, with these settings", args.group));
    } else {
        global.print_status(format_args!("created {}", args.group));
    }
    show_settings(&args.group, admin, global).await
}

async fn alter(
    args: &GroupSettingsArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    admin.update_group(spec_from_args(args)).await?;
    global.print_status(format_args!("changed {}", args.group));
    show_settings(&args.group, admin, global).await
}

pub(crate) fn spec_from_args(args: &GroupSettingsArgs) -> GroupSpec {
    let mut spec = GroupSpec::new(args.group.as_str());
    if let Some(consume) = args.consume {
        spec = spec.consume_enabled(consume == ConsumeSwitch::On);
    }
    if let Some(rate) = args.max_consume_rate {
        spec = spec.max_consume_rate(rate);
    }
    if let Some(orderly) = args.orderly {
        spec = spec.orderly(orderly == OrderlySwitch::On);
    }
    if let Some(attempts) = args.max_attempts {
        spec =
            if attempts == 0 { spec.default_max_attempts() } else { spec.max_attempts(attempts) };
    }
    if let Some(time) = args.shortest_invisible {
        spec = spec.shortest_invisible(time);
    }
    if !args.retry_pauses.is_empty() {
        spec = spec.retry_pauses(args.retry_pauses.iter().copied());
    }
    if let (Some(first), Some(longest)) = (args.retry_first, args.retry_longest) {
        spec = spec.retry_growing(first, args.retry_factor, longest);
    }
    spec
}

#[derive(Default, Serialize)]
struct GroupSettingsRow {
    group: String,
    consume_enabled: bool,
    max_attempts: u16,
    shortest_invisible_ms: u64,
    /// The backoff of each retry. Empty for the default or an exponential backoff.
    retry_pauses_ms: Vec<u64>,
    retry_first_ms: Option<u64>,
    retry_factor_percent: Option<u32>,
    retry_longest_ms: Option<u64>,
    max_consume_rate: Option<u32>,
    orderly: bool,
}

const SETTINGS_COLUMNS: &[ListColumn<GroupSettingsRow>] = &[
    ListColumn::text("GROUP", |row: &GroupSettingsRow| row.group.clone()),
    ListColumn::text("CONSUME", |row: &GroupSettingsRow| {
        let state = if row.consume_enabled { "on" } else { "off" };
        let order = if row.orderly { ", orderly" } else { "" };
        let rate = row.max_consume_rate.map(|rate| format!(", {rate}/s")).unwrap_or_default();
        format!("{state}{order}{rate}")
    }),
    ListColumn::number("ATTEMPTS", |row: &GroupSettingsRow| row.max_attempts.to_string()),
    ListColumn::text("INVISIBLE", |row: &GroupSettingsRow| {
        format!("{} or more", age(Duration::from_millis(row.shortest_invisible_ms)))
    }),
    ListColumn::text("BACKOFF", |row: &GroupSettingsRow| {
        let shown = |ms: u64| age(Duration::from_millis(ms));
        match (row.retry_first_ms, row.retry_factor_percent, row.retry_longest_ms) {
            (Some(first), Some(factor), Some(longest)) => {
                format!("{}, then {factor} % each, up to {}", shown(first), shown(longest))
            }
            _ if row.retry_pauses_ms.is_empty() => "10s, 30s, 1m 0s, ... 2h 0m".to_owned(),
            _ => row.retry_pauses_ms.iter().copied().map(shown).collect::<Vec<_>>().join(", "),
        }
    }),
];

async fn show_settings(
    group: &str,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let GroupSettings {
        consume_enabled,
        max_attempts,
        retry,
        shortest_invisible,
        max_consume_rate,
        orderly,
        ..
    } = admin.describe_group(group).await?.settings;
    let mut row = GroupSettingsRow {
        group: group.to_owned(),
        consume_enabled,
        max_attempts,
        shortest_invisible_ms: milliseconds(shortest_invisible),
        max_consume_rate,
        orderly,
        ..GroupSettingsRow::default()
    };
    match retry {
        RetryPauses::List(pauses) => {
            row.retry_pauses_ms = pauses.into_iter().map(milliseconds).collect();
        }
        RetryPauses::Growing { first, factor_percent, longest } => {
            row.retry_first_ms = Some(milliseconds(first));
            row.retry_factor_percent = Some(factor_percent);
            row.retry_longest_ms = Some(milliseconds(longest));
        }
        _ => {}
    }
    output::list(global.output, "group", &[row], SETTINGS_COLUMNS)
}

#[derive(Default, Serialize)]
struct QueueLagRow {
    topic: String,
    broker: String,
    queue: u32,
    committed_offset: Option<u64>,
    min_offset: u64,
    max_offset: u64,
    lag_messages: u64,
    ready_messages: u64,
    in_flight_messages: u64,
    delayed_messages: u64,
    unreadable_messages: u64,
    /// Counting with the group's filter stopped at its limit: there may be more.
    lag_is_at_least: bool,
    filter: Option<String>,
    lag_ms: Option<u64>,
    committed_ms: Option<u64>,
    owner: Option<String>,
}

const LAG_COLUMNS: &[ListColumn<QueueLagRow>] = &[
    ListColumn::text("TOPIC", |row: &QueueLagRow| row.topic.clone()),
    ListColumn::text("BROKER", |row: &QueueLagRow| row.broker.clone()),
    ListColumn::number("QUEUE", |row: &QueueLagRow| row.queue.to_string()),
    ListColumn::number("COMMITTED", |row: &QueueLagRow| value_or_dash(row.committed_offset)),
    ListColumn::number("NEXT", |row: &QueueLagRow| row.max_offset.to_string()),
    ListColumn::number("LAG", |row: &QueueLagRow| {
        format!("{}{}", at_least_prefix(row.lag_is_at_least), row.lag_messages)
    }),
    ListColumn::number("READY", |row: &QueueLagRow| row.ready_messages.to_string()),
    ListColumn::number("IN FLIGHT", |row: &QueueLagRow| row.in_flight_messages.to_string()),
    ListColumn::number("DELAYED", |row: &QueueLagRow| row.delayed_messages.to_string()),
    ListColumn::number("AGE", |row: &QueueLagRow| {
        age_or_dash(row.lag_ms.map(Duration::from_millis))
    }),
    ListColumn::text("OWNER", |row: &QueueLagRow| value_or_dash(row.owner.as_ref())),
    ListColumn::number("FIRST", |row: &QueueLagRow| row.min_offset.to_string()).wide(),
    ListColumn::number("UNREADABLE", |row: &QueueLagRow| row.unreadable_messages.to_string())
        .wide(),
    ListColumn::text("COMMITTED AT", |row: &QueueLagRow| {
        value_or_dash(row.committed_ms.map(|at| format_utc(at as i64)))
    })
    .wide(),
    ListColumn::text("FILTER", |row: &QueueLagRow| {
        row.filter.clone().unwrap_or_else(|| "*".to_owned())
    })
    .wide(),
];

fn at_least_prefix(is_lower_bound: bool) -> &'static str {
    if is_lower_bound { "at least " } else { "" }
}

/// The sums over all queues.
#[derive(Serialize)]
struct LagTotalRow {
    lag_messages: u64,
    ready_messages: u64,
    in_flight_messages: u64,
    delayed_messages: u64,
    retrying_messages: u64,
    lag_is_at_least: bool,
    lag_ms: Option<u64>,
}

async fn describe(
    group: &str,
    at_most: Option<u64>,
    late_after: Duration,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let bounds = LagBounds::default();
    let bounds = at_most.map_or(bounds, |messages| bounds.messages(messages));
    let response = offline::query_waiting_out_silent_brokers(admin, global, async || {
        admin.lag_within(group, bounds).await
    })
    .await;
    let offline = OfflineBrokers::in_cluster(admin).await?;
    let lag = response.map_err(|failure| offline.not_found_to_unreachable(failure))?;
    let mut rows: Vec<QueueLagRow> = lag.iter().map(lag_row).collect();
    let mut total = total_row(&GroupLag::of(group, &lag));
    total.lag_is_at_least |= !offline.names().is_empty();
    // Errors are ignored: offline brokers are reported below.
    for stats in unstarted_backlog::queues_missing_from_lag(admin, &lag).await.unwrap_or_default() {
        let row = never_consumed_queue_row(stats);
        total.lag_messages += row.lag_messages;
        total.ready_messages += row.ready_messages;
        rows.push(row);
    }
    // The lag is shown even if its cause cannot be determined.
    let cause = ringmq_inspect::cause::explain_group_lag(admin, group, late_after)
        .await
        .unwrap_or_default();
    let canary = admin.describe_group(group).await.ok().and_then(|it| it.canary);
    if global.output == OutputFormat::Json {
        let canary = serde_json::json!(canary.map(super::canary::CanaryRow::from));
        let cause_text = cause.map(|cause| cause.to_string());
        let total = serde_json::json!(total);
        offline.warn("messages there are not counted");
        let extra =
            [("total", total), ("cause", serde_json::json!(cause_text)), ("canary", canary)];
        return output::json_with_offline("queues", &rows, offline.names(), extra);
    }
    output::list(global.output, "queues", &rows, LAG_COLUMNS)?;
    offline.warn("messages there are not counted");
    if !global.quiet {
        eprintln!(
            "{}{} behind ({} ready, {} in flight), {} delayed, {} retrying",
            at_least_prefix(total.lag_is_at_least),
            output::count(total.lag_messages, "message"),
            total.ready_messages,
            total.in_flight_messages,
            total.delayed_messages,
            total.retrying_messages
        );
        if let Some(cause) = cause {
            eprintln!("{cause}");
        }
        if let Some(canary) = canary {
            eprintln!("{}", sanitize_line(&ringmq_inspect::canary::describe(&canary), 1000));
        }
    }
    Ok(())
}

fn total_row(all: &GroupLag) -> LagTotalRow {
    LagTotalRow {
        lag_messages: all.messages,
        ready_messages: all.ready,
        in_flight_messages: all.in_flight,
        delayed_messages: all.delayed,
        retrying_messages: all.retrying,
        lag_is_at_least: all.at_least,
        lag_ms: all.age.map(milliseconds),
    }
}

/// The row of a queue that the group has not begun to read.
fn never_consumed_queue_row(stats: QueueStats) -> QueueLagRow {
    let messages = stats.messages();
    QueueLagRow {
        topic: stats.queue.topic.to_string(),
        broker: stats.queue.broker.to_string(),
        queue: stats.queue.id,
        min_offset: stats.min_offset,
        max_offset: stats.max_offset,
        lag_messages: messages,
        ready_messages: messages,
        ..QueueLagRow::default()
    }
}

fn lag_row(lag: &QueueLag) -> QueueLagRow {
    QueueLagRow {
        topic: lag.queue.topic.to_string(),
        broker: lag.queue.broker.to_string(),
        queue: lag.queue.id,
        committed_offset: lag.committed,
        min_offset: lag.min_offset,
        max_offset: lag.max_offset,
        lag_messages: lag.messages,
        ready_messages: lag.ready,
        in_flight_messages: lag.in_flight,
        delayed_messages: lag.delayed,
        unreadable_messages: lag.unreadable,
        lag_is_at_least: lag.at_least,
        filter: lag.filter.clone(),
        lag_ms: lag.age.map(milliseconds),
        committed_ms: lag.committed_at.map(epoch_ms),
        owner: lag.owner.clone(),
    }
}

#[derive(Serialize)]
struct GroupMemberRow {
    member: String,
    client: String,
    idle_ms: u64,
    subscriptions: Vec<MemberSubscriptionRow>,
    queues: Vec<OwnedQueueRow>,
    /// The message that the member's listeners have worked on for longest.
    longest_running: Option<RunningMessageRow>,
    /// `null` if the member's client is not connected.
    client_id: Option<String>,
    language: Option<String>,
    version: Option<String>,
    addresses: Vec<String>,
    connected_ms: Option<u64>,
    producer_groups: Vec<String>,
}

#[derive(Serialize)]
struct RunningMessageRow {
    topic: String,
    broker: String,
    queue: u32,
    offset: u64,
    running_ms: u64,
}

#[derive(Serialize)]
struct MemberSubscriptionRow {
    topic: String,
    filter: String,
}

#[derive(Serialize)]
struct OwnedQueueRow {
    topic: String,
    broker: String,
    queue: u32,
    generation: u32,
}

const MEMBER_COLUMNS: &[ListColumn<GroupMemberRow>] = &[
    ListColumn::text("MEMBER", |row: &GroupMemberRow| row.member.clone()),
    ListColumn::text("CLIENT", |row: &GroupMemberRow| sanitize_line(&row.client, TEXT_MAX)),
    ListColumn::text("SUBSCRIPTIONS", |row: &GroupMemberRow| {
        let name = |s: &MemberSubscriptionRow| match s.filter.as_str() {
            "*" => s.topic.clone(),
            filter => format!("{} ({filter})", s.topic),
        };
        row.subscriptions.iter().map(name).collect::<Vec<_>>().join(", ")
    }),
    ListColumn::number("QUEUES", |row: &GroupMemberRow| row.queues.len().to_string()),
    ListColumn::number("SEEN", |row: &GroupMemberRow| {
        format!("{} ago", age(Duration::from_millis(row.idle_ms)))
    }),
    ListColumn::text("LONGEST MESSAGE", |row: &GroupMemberRow| {
        value_or_dash(row.longest_running.as_ref().map(|message| {
            let RunningMessageRow { topic, broker, queue, offset, running_ms } = message;
            let lasts = age(Duration::from_millis(*running_ms));
            format!("{lasts}, offset {offset} of {topic}/{broker}/{queue}")
        }))
    }),
    ListColumn::text("ADDRESS", |row: &GroupMemberRow| format_hosts(&row.addresses)).wide(),
    ListColumn::number("CONNECTED", |row: &GroupMemberRow| {
        age_or_dash(row.connected_ms.map(Duration::from_millis))
    })
    .wide(),
    ListColumn::text("LANGUAGE", |row: &GroupMemberRow| {
        line_or_dash(row.language.as_deref(), TEXT_MAX)
    })
    .wide(),
    ListColumn::text("VERSION", |row: &GroupMemberRow| {
        line_or_dash(row.version.as_deref(), TEXT_MAX)
    })
    .wide(),
    ListColumn::text("PRODUCER GROUPS", |row: &GroupMemberRow| format_list(&row.producer_groups))
        .wide(),
    ListColumn::text("OWNS", |row: &GroupMemberRow| {
        let name = |q: &OwnedQueueRow| format!("{}/{}/{}", q.topic, q.broker, q.queue);
        row.queues.iter().map(name).collect::<Vec<_>>().join(" ")
    })
    .wide(),
];

async fn show_members(
    group: &str,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let response = offline::query_waiting_out_silent_brokers(admin, global, async || {
        admin.describe_group(group).await
    })
    .await;
    let offline = OfflineBrokers::in_cluster(admin).await?;
    let description = response.map_err(|failure| offline.not_found_to_unreachable(failure))?;
    offline.warn("members and queues there are not shown");
    // If a broker does not list its clients, the members are shown without client details.
    let clients = admin.clients().await.unwrap_or_default();
    let client_of: HashMap<&str, &ConnectedClient> = clients
        .iter()
        .flat_map(|client| client.memberships.iter().map(move |one| (&*one.member, client)))
        .collect();
    let row = |member: ringmq::GroupMember| {
        let client = client_of.get(&*member.id).copied().cloned();
        let connected_ms = client.as_ref().map(|client| milliseconds(client.connected));
        let client = client.unwrap_or_default();
        GroupMemberRow {
            client_id: client.id,
            language: client.language,
            version: client.version,
            addresses: client.addresses.iter().map(ToString::to_string).collect(),
            connected_ms,
            producer_groups: client.producer_groups.into_iter().collect(),
            longest_running: member.longest_running.map(|running| RunningMessageRow {
                topic: running.queue.topic.to_string(),
                broker: running.queue.broker.to_string(),
                queue: running.queue.id,
                offset: running.offset,
                running_ms: milliseconds(running.lasts),
            }),
            member: member.id,
            client: member.client,
            idle_ms: milliseconds(member.idle),
            subscriptions: member
                .subscriptions
                .into_iter()
                .map(|(topic, filter)| MemberSubscriptionRow { topic, filter })
                .collect(),
            queues: member
                .queues
                .into_iter()
                .map(|owned| OwnedQueueRow {
                    topic: owned.queue.topic.to_string(),
                    broker: owned.queue.broker.to_string(),
                    queue: owned.queue.id,
                    generation: owned.generation,
                })
                .collect(),
        }
    };
    let rows: Vec<GroupMemberRow> = description.members.into_iter().map(row).collect();
    let is_unlisted = |client: &&ConnectedClient| {
        client.subscriptions.iter().any(|it| it.group.as_deref() == Some(group))
            && client.memberships.iter().all(|it| it.group != group)
    };
    let unlisted = clients.iter().filter(is_unlisted).count();
    if unlisted > 0 && !global.quiet {
        print_note(&format!(
            "the group also has {} whose queues no broker assigns, as with pop or RocketMQ's \
             clients: see `ringmq cluster clients --group {}`",
            output::count(unlisted as u64, "consumer"),
            shell_quote(group)
        ));
    }
    let last_left = description.last_left;
    if global.output == OutputFormat::Json {
        let left = last_left.map(|left| {
            serde_json::json!({
                "client": left.client, "how": left.how.to_string(), "left_ms_ago": milliseconds(left.ago)
            })
        });
        let more = [("last_left", serde_json::json!(left))];
        return output::json_with_offline("members", &rows, offline.names(), more);
    }
    output::list(global.output, "members", &rows, MEMBER_COLUMNS)?;
    if let (Some(left), false) = (last_left, global.quiet) {
        let client = sanitize_line(&left.client, TEXT_MAX);
        eprintln!("the last member to leave, {client}, {} {} ago", left.how, age(left.ago));
    }
    Ok(())
}

async fn rm(group: &str, admin: &Admin, global: &GlobalOptions) -> Result<(), CommandError> {
    let description = admin.describe_group(group).await?;
    let effect = format!(
        "deletes the group {group}, which has {}, and its committed offsets",
        output::count(description.members.len() as u64, "member")
    );
    confirm::require_confirmation(&effect, global.yes)?;
    admin.delete_group(group).await?;
    global.print_status(format_args!("deleted {group}"));
    Ok(())
}
