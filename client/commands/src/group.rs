//! `group`.

use std::collections::HashMap;
use std::time::Duration;

use ringmq::{
    Admin, ConnectedClient, ErrorKind, GroupLag, GroupSettings, GroupSpec, LagBounds, Queue,
    QueueLag, QueueReset, QueueStats, RetryPauses,
};
use ringmq_args::values::Place;
use ringmq_args::values::utc;
use ringmq_args::{Change, Consumption, Global, GroupVerb, Orderly, Reset};
use ringmq_inspect::lists::{self, GroupFigures};
use ringmq_inspect::text::quoted;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{Failure, note};
use ringmq_terminal::output::{self, Column, Form, age, age_or_dash, epoch_ms, line, milliseconds};
use serde::Serialize;

use super::away::{self, Away};
use super::clients::{TEXT_MAX, hosts, listed, or_dash};
use super::{admin, fixed, left};

pub(super) async fn run(verb: &GroupVerb, global: &Global) -> Result<(), Failure> {
    if let GroupVerb::Pop(args) = verb {
        return super::pop::run(args, global).await;
    }
    let admin = admin(global).await?;
    match verb {
        GroupVerb::Pop(_) => Ok(()),
        GroupVerb::Ls { prefix } => ls(prefix, &admin, global).await,
        GroupVerb::Create(args) => create(args, &admin, global).await,
        GroupVerb::Alter(args) => alter(args, &admin, global).await,
        GroupVerb::Settings { group } => settings(group, &admin, global).await,
        GroupVerb::Describe { group, at_most, late_after } => {
            describe(group, (*at_most, *late_after), &admin, global).await
        }
        GroupVerb::Members { group } => members(group, &admin, global).await,
        GroupVerb::Reset(args) => reset(args, &admin, global).await,
        GroupVerb::OffsetDelete { group, topic } => {
            delete_offsets(group, topic, &admin, global).await
        }
        GroupVerb::Rm { group } => rm(group, &admin, global).await,
    }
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
    topics: Vec<String>,
    queue_delays_ms: Vec<u64>,
    oldest_ms: u64,
    waiting_messages: u64,
    /// `null`: unknown.
    consumers: Option<u64>,
    retrying_messages: u64,
    dead_letters: u64,
    /// A broker is offline or did not respond: there may be more, and older ones.
    lag_is_at_least: bool,
}

const LIST_COLUMNS: &[Column<ListRow>] = &[
    Column::text("GROUP", |row: &ListRow| row.name.clone()),
    // Every row is as wide as the widest, so all topics of one group would cost groups times topics.
    Column::text("TOPICS", |row: &ListRow| figure(row, |of| fixed::named(&of.topics))).wide(),
    Column::text("QUEUES", |row: &ListRow| figure(row, |of| strip(&of.queue_delays_ms))).wide(),
    Column::number("OLDEST", |row: &ListRow| {
        lower_bound(row, |of| age(Duration::from_millis(of.oldest_ms)))
    })
    .wide(),
    Column::number("LAG", |row: &ListRow| lower_bound(row, |of| of.waiting_messages.to_string()))
        .wide(),
    Column::number("CONSUMERS", |row: &ListRow| {
        figure(row, |of| of.consumers.map(|count| count.to_string()).unwrap_or_default())
    })
    .wide(),
    Column::number("RETRYING", |row: &ListRow| {
        lower_bound(row, |of| of.retrying_messages.to_string())
    })
    .wide(),
    Column::number("DEAD", |row: &ListRow| lower_bound(row, |of| of.dead_letters.to_string()))
        .wide(),
];

fn figure(row: &ListRow, of: impl Fn(&FiguresRow) -> String) -> String {
    row.figures.as_ref().map(of).filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

fn lower_bound(row: &ListRow, of: impl Fn(&FiguresRow) -> String) -> String {
    figure(row, |figures| format!("{}{}", at_least(figures.lag_is_at_least), of(figures)))
}

/// Most queues of a strip: those with the longest delays are among them.
const STRIP_MAX: usize = 32;
/// A bar has full height from this delay on.
const STRIP_FULL_MS: f64 = 60_000.0;

/// A bar for each queue, as tall as its delay on a logarithmic scale: one tall bar is one stuck queue,
/// many are consumers that are too slow.
fn strip(delays_ms: &[u64]) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let mut shown: Vec<(usize, u64)> = delays_ms.iter().copied().enumerate().collect();
    shown.sort_by_key(|(at, delay)| (std::cmp::Reverse(*delay), *at));
    shown.truncate(STRIP_MAX);
    shown.sort_unstable();
    let bar = |(_, delay): (usize, u64)| {
        let share = (delay as f64).ln_1p() / STRIP_FULL_MS.ln_1p();
        BARS[((share * 7.0) as usize).min(7)]
    };
    shown.into_iter().map(bar).collect()
}

async fn ls(prefix: &str, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let names = away::ask(admin, global, async || admin.groups(prefix).await).await?.into_iter();
    // Names alone are there at once. Brokers of older versions do not know the rest.
    let known = match global.output {
        Form::Table => Vec::new(),
        _ => lists::list(admin).await.map(|(groups, _)| groups).unwrap_or_default(),
    };
    let mut known: HashMap<String, GroupFigures> =
        known.into_iter().map(|group| (group.name.clone(), group)).collect();
    let row = |name: String| ListRow { figures: known.remove(&name).map(figures_row), name };
    let rows: Vec<ListRow> = names.map(row).collect();
    let away = Away::anywhere(admin).await?;
    away.warn("groups that exist only there are not shown, and messages there are not counted");
    match global.output {
        Form::Json => output::json_beside("groups", &rows, away.names(), []),
        form => output::list(form, "groups", &rows, LIST_COLUMNS),
    }
}

fn figures_row(group: GroupFigures) -> FiguresRow {
    FiguresRow {
        topics: group.reads,
        queue_delays_ms: group.delays.into_iter().map(milliseconds).collect(),
        oldest_ms: milliseconds(group.oldest),
        waiting_messages: group.waiting,
        consumers: group.consumers,
        retrying_messages: group.retrying,
        dead_letters: group.dead_letters,
        lag_is_at_least: group.is_partial,
    }
}

async fn create(args: &Change, admin: &Admin, global: &Global) -> Result<(), Failure> {
    // Errors are ignored here: a silent broker does not keep the others from creating the group.
    let known = admin.groups(&args.group).await;
    let was_there = known.is_ok_and(|names| names.contains(&args.group));
    admin.create_group(spec_of(args)).await.map_err(|error| {
        let exists = error.kind() == ErrorKind::Exists;
        let mut failure = Failure::from(error);
        if exists {
            failure.advice =
                "`ringmq group settings` shows its settings, `ringmq group alter` changes them"
                    .to_owned();
        }
        failure
    })?;
    if !global.quiet {
        if was_there {
            eprintln!("{} exists already, with these settings", args.group);
        } else {
            eprintln!("created {}", args.group);
        }
    }
    settings(&args.group, admin, global).await
}

async fn alter(args: &Change, admin: &Admin, global: &Global) -> Result<(), Failure> {
    admin.update_group(spec_of(args)).await?;
    if !global.quiet {
        eprintln!("changed {}", args.group);
    }
    settings(&args.group, admin, global).await
}

fn spec_of(args: &Change) -> GroupSpec {
    let mut spec = GroupSpec::new(args.group.as_str());
    if let Some(consume) = args.consume {
        spec = spec.consume_enabled(consume == Consumption::On);
    }
    if let Some(rate) = args.max_consume_rate {
        spec = spec.max_consume_rate(rate);
    }
    if let Some(orderly) = args.orderly {
        spec = spec.orderly(orderly == Orderly::On);
    }
    if let Some(attempts) = args.max_attempts {
        spec = spec.max_attempts(attempts);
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

#[derive(Serialize)]
struct SettingsRow {
    group: String,
    consume_enabled: bool,
    max_attempts: u16,
    shortest_invisible_ms: u64,
    /// Empty: the default pauses, or growing ones.
    retry_pauses_ms: Vec<u64>,
    retry_first_ms: Option<u64>,
    retry_factor_percent: Option<u32>,
    retry_longest_ms: Option<u64>,
    max_consume_rate: Option<u32>,
    orderly: bool,
}

const SETTINGS_COLUMNS: &[Column<SettingsRow>] = &[
    Column::text("GROUP", |row: &SettingsRow| row.group.clone()),
    Column::text("CONSUME", |row: &SettingsRow| {
        let state = if row.consume_enabled { "on" } else { "off" };
        let order = if row.orderly { ", orderly" } else { "" };
        let rate = row.max_consume_rate.map(|rate| format!(", {rate}/s")).unwrap_or_default();
        format!("{state}{order}{rate}")
    }),
    Column::number("ATTEMPTS", |row: &SettingsRow| row.max_attempts.to_string()),
    Column::text("INVISIBLE", |row: &SettingsRow| {
        format!("{} or more", age(Duration::from_millis(row.shortest_invisible_ms)))
    }),
    Column::text("BACKOFF", |row: &SettingsRow| {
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

async fn settings(group: &str, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let GroupSettings {
        consume_enabled,
        max_attempts,
        retry,
        shortest_invisible,
        max_consume_rate,
        orderly,
        ..
    } = admin.describe_group(group).await?.settings;
    let mut row = SettingsRow {
        group: group.to_owned(),
        consume_enabled,
        max_attempts,
        shortest_invisible_ms: milliseconds(shortest_invisible),
        retry_pauses_ms: Vec::new(),
        retry_first_ms: None,
        retry_factor_percent: None,
        retry_longest_ms: None,
        max_consume_rate,
        orderly,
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

#[derive(Serialize)]
struct LagRow {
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

const LAG_COLUMNS: &[Column<LagRow>] = &[
    Column::text("TOPIC", |row: &LagRow| row.topic.clone()),
    Column::text("BROKER", |row: &LagRow| row.broker.clone()),
    Column::number("QUEUE", |row: &LagRow| row.queue.to_string()),
    Column::number("COMMITTED", |row: &LagRow| {
        row.committed_offset.map_or_else(|| "-".to_owned(), |offset| offset.to_string())
    }),
    Column::number("NEXT", |row: &LagRow| row.max_offset.to_string()),
    Column::number("LAG", |row: &LagRow| {
        format!("{}{}", at_least(row.lag_is_at_least), row.lag_messages)
    }),
    Column::number("READY", |row: &LagRow| row.ready_messages.to_string()),
    Column::number("IN FLIGHT", |row: &LagRow| row.in_flight_messages.to_string()),
    Column::number("DELAYED", |row: &LagRow| row.delayed_messages.to_string()),
    Column::number("AGE", |row: &LagRow| age_or_dash(row.lag_ms.map(Duration::from_millis))),
    Column::text("OWNER", |row: &LagRow| row.owner.clone().unwrap_or_else(|| "-".to_owned())),
    Column::number("FIRST", |row: &LagRow| row.min_offset.to_string()).wide(),
    Column::number("UNREADABLE", |row: &LagRow| row.unreadable_messages.to_string()).wide(),
    Column::text("COMMITTED AT", |row: &LagRow| {
        row.committed_ms.map_or_else(|| "-".to_owned(), |at| utc(at as i64))
    })
    .wide(),
    Column::text("FILTER", |row: &LagRow| row.filter.clone().unwrap_or_else(|| "*".to_owned()))
        .wide(),
];

fn at_least(is_lower_bound: bool) -> &'static str {
    if is_lower_bound { "at least " } else { "" }
}

/// The sums over all queues.
#[derive(Serialize)]
struct TotalRow {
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
    (at_most, late_after): (Option<u64>, Duration),
    admin: &Admin,
    global: &Global,
) -> Result<(), Failure> {
    let bounds = LagBounds::default();
    let bounds = at_most.map_or(bounds, |messages| bounds.messages(messages));
    let asked = away::ask(admin, global, async || admin.lag_within(group, bounds).await).await;
    let away = Away::anywhere(admin).await?;
    let lag = asked.map_err(|failure| away.doubt(failure))?;
    let mut rows: Vec<LagRow> = lag.iter().map(lag_row).collect();
    let mut total = total_row(&GroupLag::of(group, &lag));
    total.lag_is_at_least |= !away.names().is_empty();
    // Brokers that do not answer are named below.
    for stats in left::unread(admin, &lag).await.unwrap_or_default() {
        let row = unread_row(stats);
        total.lag_messages += row.lag_messages;
        total.ready_messages += row.ready_messages;
        rows.push(row);
    }
    // The lag is known all the same if nobody says why there is one.
    let cause = ringmq_inspect::cause::explain(admin, group, late_after).await.unwrap_or_default();
    if global.output == Form::Json {
        let why = cause.map(|cause| cause.to_string());
        let total = serde_json::json!(total);
        away.warn("messages there are not counted");
        let more = [("total", total), ("cause", serde_json::json!(why))];
        return output::json_beside("queues", &rows, away.names(), more);
    }
    output::list(global.output, "queues", &rows, LAG_COLUMNS)?;
    away.warn("messages there are not counted");
    if !global.quiet {
        eprintln!(
            "{}{} behind ({} ready, {} in flight), {} delayed, {} retrying",
            at_least(total.lag_is_at_least),
            output::count(total.lag_messages, "message"),
            total.ready_messages,
            total.in_flight_messages,
            total.delayed_messages,
            total.retrying_messages
        );
        if let Some(cause) = cause {
            eprintln!("{cause}");
        }
    }
    Ok(())
}

fn total_row(all: &GroupLag) -> TotalRow {
    TotalRow {
        lag_messages: all.messages,
        ready_messages: all.ready,
        in_flight_messages: all.in_flight,
        delayed_messages: all.delayed,
        retrying_messages: all.retrying,
        lag_is_at_least: all.at_least,
        lag_ms: all.age.map(milliseconds),
    }
}

/// A queue that the group has not begun to read.
fn unread_row(stats: QueueStats) -> LagRow {
    let messages = stats.max_offset - stats.min_offset;
    LagRow {
        topic: stats.queue.topic.to_string(),
        broker: stats.queue.broker.to_string(),
        queue: stats.queue.id,
        committed_offset: None,
        min_offset: stats.min_offset,
        max_offset: stats.max_offset,
        lag_messages: messages,
        ready_messages: messages,
        in_flight_messages: 0,
        delayed_messages: 0,
        unreadable_messages: 0,
        lag_is_at_least: false,
        filter: None,
        lag_ms: None,
        committed_ms: None,
        owner: None,
    }
}

fn lag_row(lag: &QueueLag) -> LagRow {
    LagRow {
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
struct MemberRow {
    member: String,
    client: String,
    idle_ms: u64,
    subscriptions: Vec<SubscriptionRow>,
    queues: Vec<OwnedRow>,
    /// The message that its listeners have worked on for longest.
    longest_running: Option<RunningRow>,
    /// `null`: it is not connected, or its broker is older.
    client_id: Option<String>,
    language: Option<String>,
    version: Option<String>,
    addresses: Vec<String>,
    connected_ms: Option<u64>,
    producer_groups: Vec<String>,
}

#[derive(Serialize)]
struct RunningRow {
    topic: String,
    broker: String,
    queue: u32,
    offset: u64,
    running_ms: u64,
}

#[derive(Serialize)]
struct SubscriptionRow {
    topic: String,
    filter: String,
}

#[derive(Serialize)]
struct OwnedRow {
    topic: String,
    broker: String,
    queue: u32,
    generation: u32,
}

const MEMBER_COLUMNS: &[Column<MemberRow>] = &[
    Column::text("MEMBER", |row: &MemberRow| row.member.clone()),
    Column::text("CLIENT", |row: &MemberRow| line(&row.client, TEXT_MAX)),
    Column::text("SUBSCRIPTIONS", |row: &MemberRow| {
        let name = |s: &SubscriptionRow| match s.filter.as_str() {
            "*" => s.topic.clone(),
            filter => format!("{} ({filter})", s.topic),
        };
        row.subscriptions.iter().map(name).collect::<Vec<_>>().join(", ")
    }),
    Column::number("QUEUES", |row: &MemberRow| row.queues.len().to_string()),
    Column::number("SEEN", |row: &MemberRow| {
        format!("{} ago", age(Duration::from_millis(row.idle_ms)))
    }),
    Column::text("LONGEST MESSAGE", |row: &MemberRow| {
        row.longest_running.as_ref().map_or_else(
            || "-".to_owned(),
            |RunningRow { topic, broker, queue, offset, running_ms }| {
                let lasts = age(Duration::from_millis(*running_ms));
                format!("{lasts}, offset {offset} of {topic}/{broker}/{queue}")
            },
        )
    }),
    Column::text("ADDRESS", |row: &MemberRow| hosts(&row.addresses)).wide(),
    Column::number("CONNECTED", |row: &MemberRow| {
        age_or_dash(row.connected_ms.map(Duration::from_millis))
    })
    .wide(),
    Column::text("LANGUAGE", |row: &MemberRow| or_dash(row.language.as_deref())).wide(),
    Column::text("VERSION", |row: &MemberRow| or_dash(row.version.as_deref())).wide(),
    Column::text("PRODUCER GROUPS", |row: &MemberRow| listed(&row.producer_groups)).wide(),
    Column::text("OWNS", |row: &MemberRow| {
        let name = |q: &OwnedRow| format!("{}/{}/{}", q.topic, q.broker, q.queue);
        row.queues.iter().map(name).collect::<Vec<_>>().join(" ")
    })
    .wide(),
];

async fn members(group: &str, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let asked = away::ask(admin, global, async || admin.describe_group(group).await).await;
    let away = Away::anywhere(admin).await?;
    let description = asked.map_err(|failure| away.doubt(failure))?;
    away.warn("members and queues there are not shown");
    // Brokers of older versions do not know this, and their members are shown all the same.
    let clients = admin.clients().await.unwrap_or_default();
    let client_of: HashMap<&str, &ConnectedClient> = clients
        .iter()
        .flat_map(|client| client.memberships.iter().map(move |one| (&*one.member, client)))
        .collect();
    let row = |member: ringmq::GroupMember| {
        let client = client_of.get(&*member.id).copied().cloned();
        let connected_ms = client.as_ref().map(|client| milliseconds(client.connected));
        let client = client.unwrap_or_default();
        MemberRow {
            client_id: client.id,
            language: client.language,
            version: client.version,
            addresses: client.addresses.iter().map(ToString::to_string).collect(),
            connected_ms,
            producer_groups: client.producer_groups.into_iter().collect(),
            longest_running: member.longest_running.map(|running| RunningRow {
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
                .map(|(topic, filter)| SubscriptionRow { topic, filter })
                .collect(),
            queues: member
                .queues
                .into_iter()
                .map(|owned| OwnedRow {
                    topic: owned.queue.topic.to_string(),
                    broker: owned.queue.broker.to_string(),
                    queue: owned.queue.id,
                    generation: owned.generation,
                })
                .collect(),
        }
    };
    let rows: Vec<MemberRow> = description.members.into_iter().map(row).collect();
    let is_unlisted = |client: &&ConnectedClient| {
        client.subscriptions.iter().any(|it| it.group.as_deref() == Some(group))
            && client.memberships.iter().all(|it| it.group != group)
    };
    let unlisted = clients.iter().filter(is_unlisted).count();
    if unlisted > 0 && !global.quiet {
        note(&format!(
            "the group also has {} whose queues no broker assigns, as with pop or RocketMQ's \
             clients: see `ringmq cluster clients --group {}`",
            output::count(unlisted as u64, "consumer"),
            quoted(group)
        ));
    }
    let last_left = description.last_left;
    if global.output == Form::Json {
        let left = last_left.map(|left| {
            serde_json::json!({
                "client": left.client, "how": left.how.to_string(), "left_ms_ago": milliseconds(left.ago)
            })
        });
        let more = [("last_left", serde_json::json!(left))];
        return output::json_beside("members", &rows, away.names(), more);
    }
    output::list(global.output, "members", &rows, MEMBER_COLUMNS)?;
    if let (Some(left), false) = (last_left, global.quiet) {
        let client = line(&left.client, TEXT_MAX);
        eprintln!("the last member to leave, {client}, {} {} ago", left.how, age(left.ago));
    }
    Ok(())
}

#[derive(Serialize)]
struct ResetRow {
    topic: String,
    broker: String,
    queue: u32,
    /// The next offset that the group consumes after the reset, and before it.
    offset: u64,
    from_offset: Option<u64>,
    again_messages: u64,
    skipped_messages: u64,
}

const RESET_COLUMNS: &[Column<ResetRow>] = &[
    Column::text("TOPIC", |row: &ResetRow| row.topic.clone()),
    Column::text("BROKER", |row: &ResetRow| row.broker.clone()),
    Column::number("QUEUE", |row: &ResetRow| row.queue.to_string()),
    Column::number("OFFSET", |row: &ResetRow| row.offset.to_string()),
    Column::number("BEFORE", |row: &ResetRow| {
        row.from_offset.map_or_else(|| "-".to_owned(), |offset| offset.to_string())
    }),
    Column::number("AGAIN", |row: &ResetRow| row.again_messages.to_string()),
    Column::number("SKIPPED", |row: &ResetRow| row.skipped_messages.to_string()),
];

async fn reset(args: &Reset, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let place = match args.to {
        Place::First => "the first message that is stored".to_owned(),
        Place::Last => "the end, and skips all messages that are stored".to_owned(),
        Place::Ago(ago) => format!("the messages of the last {}", age(ago)),
        Place::Time(time) => format!("the messages stored from {} on", utc(epoch_ms(time) as i64)),
        Place::Offset(offset) => format!("offset {offset} of each queue"),
    };
    let mut on = args.topic.clone().unwrap_or_else(|| "every topic that it consumes".to_owned());
    if !args.queues.is_empty() {
        let numbers: Vec<String> = args.queues.iter().map(u32::to_string).collect();
        on = format!("{on}, queue {}", numbers.join(", "));
    }
    if let Some(broker) = &args.broker {
        on = format!("{on}, on {broker}");
    }
    let queues = match &args.topic {
        Some(topic) if !args.queues.is_empty() || args.broker.is_some() => {
            Some(chosen(args, topic, admin).await?)
        }
        _ => None,
    };
    let preview = admin.preview_reset(&args.group, args.topic.as_deref(), args.to.seek()).await;
    // A reset also works where only this cannot be found out.
    let mut preview = if args.dry_run { preview? } else { preview.unwrap_or_default() };
    preview.retain(|reset| queues.as_ref().is_none_or(|queues| queues.contains(&reset.queue)));
    if let Place::Offset(offset) = args.to
        && let Some(end) =
            preview.iter().map(|reset| reset.max_offset).max().filter(|end| offset > *end)
    {
        note(&format!("{offset} is read as an offset, and no queue goes beyond {end}"));
    }
    let away = offline_for(args, admin).await?;
    away.warn("the group's offsets there are unchanged by this reset");
    if args.dry_run {
        let row = |reset: &QueueReset| reset_row(&reset.queue, reset.to_offset, Some(reset));
        let rows: Vec<ResetRow> = preview.iter().map(row).collect();
        return show_reset(&rows, &away, global);
    }
    let sum = |of: fn(&QueueReset) -> u64| preview.iter().map(of).sum::<u64>();
    let effect = format!(
        "moves the group {} on {on} to {place}: it gets {} again and skips {}",
        args.group,
        output::count(sum(QueueReset::again), "message"),
        sum(QueueReset::skipped)
    );
    confirm::destructive(&effect, global.yes)?;
    let moved = match (&args.topic, &queues) {
        (None, _) => admin.reset_group(&args.group, args.to.seek()).await?,
        (Some(topic), None) => admin.reset_offsets(&args.group, topic, args.to.seek()).await?,
        (Some(_), Some(queues)) => admin.reset_queues(&args.group, queues, args.to.seek()).await?,
    };
    if moved.is_empty() && args.topic.is_none() {
        note(
            "nothing was reset: the group has consumed no topic that you may see. Name one with --topic",
        );
    }
    let before: HashMap<&Queue, &QueueReset> =
        preview.iter().map(|reset| (&reset.queue, reset)).collect();
    let row = |(queue, to): &(Queue, u64)| reset_row(queue, *to, before.get(queue).copied());
    let rows: Vec<ResetRow> = moved.iter().map(row).collect();
    let afterwards = offline_for(args, admin).await?;
    if afterwards.names() != away.names() {
        afterwards.warn("the group's offsets there are unchanged");
    }
    show_reset(&rows, &afterwards, global)
}

fn show_reset(rows: &[ResetRow], away: &Away, global: &Global) -> Result<(), Failure> {
    match global.output {
        Form::Json => output::json_beside("queues", &rows, away.names(), None),
        form => output::list(form, "queues", rows, RESET_COLUMNS),
    }
}

/// The offline brokers that a reset concerns.
async fn offline_for(args: &Reset, admin: &Admin) -> Result<Away, Failure> {
    let mut away = match &args.topic {
        Some(topic) => Away::with(topic, admin).await?,
        None => Away::anywhere(admin).await?,
    };
    if let Some(broker) = &args.broker {
        away.only(broker);
    }
    Ok(away)
}

/// A queue that moves to this offset. `known` says where the group is before.
fn reset_row(queue: &Queue, to: u64, known: Option<&QueueReset>) -> ResetRow {
    let before = known.map(|reset| reset.from_offset);
    let done = known.cloned().map(|mut reset| {
        reset.to_offset = to;
        reset
    });
    ResetRow {
        topic: queue.topic.to_string(),
        broker: queue.broker.to_string(),
        queue: queue.id,
        offset: to,
        from_offset: before,
        again_messages: done.as_ref().map_or(0, QueueReset::again),
        skipped_messages: done.as_ref().map_or(0, QueueReset::skipped),
    }
}

/// Returns the queues that --queue and --broker choose.
async fn chosen(args: &Reset, topic: &str, admin: &Admin) -> Result<Vec<Queue>, Failure> {
    let stats = admin.topic_stats(topic).await?;
    let mut queues: Vec<Queue> = stats.into_iter().map(|stats| stats.queue).collect();
    queues.retain(|queue| {
        (args.queues.is_empty() || args.queues.contains(&queue.id))
            && args.broker.as_ref().is_none_or(|broker| **broker == *queue.broker)
    });
    let missing = args.queues.iter().find(|id| queues.iter().all(|queue| queue.id != **id));
    if queues.is_empty() || missing.is_some() {
        let what = missing.map_or_else(String::new, |id| format!("queue {id} of "));
        let broker = args.broker.as_deref().unwrap_or("no broker");
        let has = if args.broker.is_some() { "does not have" } else { "has" };
        return Err(Failure::not_found(
            format!("{broker} {has} {what}the topic {topic}"),
            format!("`ringmq topic route {}` shows its brokers and queues", quoted(topic)),
        ));
    }
    Ok(queues)
}

async fn delete_offsets(
    group: &str,
    topic: &str,
    admin: &Admin,
    global: &Global,
) -> Result<(), Failure> {
    let positions = admin.positions(group, Some(topic)).await?;
    let lag = positions.iter().map(|it| it.max_offset.saturating_sub(it.next_offset)).sum();
    let offsets = format!("the offsets of the group {group} in {topic}");
    let effect = format!("deletes {offsets}, where it lags by {}", output::count(lag, "message"));
    confirm::destructive(&effect, global.yes)?;
    admin.delete_offsets(group, topic).await?;
    if !global.quiet {
        eprintln!("deleted {offsets}");
    }
    Ok(())
}

async fn rm(group: &str, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let description = admin.describe_group(group).await?;
    let effect = format!(
        "deletes the group {group}, which has {}, and its committed offsets",
        output::count(description.members.len() as u64, "member")
    );
    confirm::destructive(&effect, global.yes)?;
    admin.delete_group(group).await?;
    if !global.quiet {
        eprintln!("deleted {group}");
    }
    Ok(())
}
