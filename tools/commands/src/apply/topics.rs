//! Compares a topic with its table.
//!
//! A table without `broker` means all brokers, as `topic create` does. Exempt are drained brokers,
//! which accept no new topic, and fixed topics, whose layout names their brokers.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use ringmq::{Admin, Flush, MessageType, Permission, TopicDescription, TopicRoute, TopicSpec};
use ringmq_args::{MessageTypeArg, TopicCreateOrAlterArgs, TopicSettingsArgs};
use ringmq_inspect::risks::{self, missing_brokers};
use ringmq_service::settings::{ByteSize, SettingValue as _};
use ringmq_terminal::failure::{CommandError, CommandExit};

use super::file::Table;
use super::plan::{Change, ClusterState, Copies, Step, show_limit};
use crate::topic::{default_queues, with_settings};

type TopicTable = Table<TopicCreateOrAlterArgs>;

pub(super) async fn plan(
    table: &TopicTable,
    state: &ClusterState,
    admin: &Admin,
) -> Result<Option<Change>, CommandError> {
    let name = &table.args.topic;
    let mut settings = table.args.settings.clone();
    let mut copies = state.copies(|on| on.topics.get(name));
    let is_fixed = copies.iter().any(|(_, on)| on.fixed);
    let route = if is_fixed { Some(admin.route(name).await?) } else { None };
    if let Some(route) = &route {
        settings.brokers = hosts_of_named_brokers(table, route)?;
    }
    check_brokers_exist(table, &settings.brokers, state)?;
    if copies.is_empty() {
        check_new_topic(table)?;
        let step = Step::CreateTopic(TopicCreateOrAlterArgs { topic: name.clone(), settings });
        return Ok(Some(Change::create("topic", name, &table.location, step)));
    }
    let missing =
        if is_fixed { Vec::new() } else { brokers_to_add(&settings, &copies, state, admin).await };
    let is_named = |broker: &str| {
        settings.brokers.is_empty() || settings.brokers.iter().any(|it| it == broker)
    };
    let mut change = Change::alter("topic", name, &table.location);
    let needs_fixing =
        change.compare("fixed", settings.fixed.then(|| true.to_string()), &copies, |on| {
            on.fixed.to_string()
        });
    if settings.latest_per_key && copies.iter().any(|(_, on)| !on.latest_per_key) {
        return Err(impossible(table, "latest_per_key", "only a new topic can be compacted"));
    }
    if needs_fixing {
        check_can_be_fixed(table, copies.iter().map(|(_, on)| on.permission))?;
        change.risks.push(format!("makes {name} fixed, which cannot be undone"));
    }
    let for_missing = with_present_values(&settings, &copies);
    // A broker outside the layout knows a fixed topic, but stores none of it.
    copies.retain(|(broker, on)| is_named(broker) && on.read_queues > 0);
    let resizes = compare_queues(table, &mut change, &copies, route.as_ref())?;
    let has_other_settings = compare_settings(&settings, &mut change, &copies, admin).await;
    change.add_missing_brokers(&missing);
    if resizes || !missing.is_empty() {
        change.risks.push(format!(
            "changes the queues of {name}, so message groups and keys may change their queue"
        ));
    }
    // Brokers that have the topic must agree with a creation on the others.
    let names_queues = resizes || !missing.is_empty() && settings.queues.is_some();
    if (has_other_settings || names_queues) && !copies.is_empty() {
        let mut update = settings.clone();
        update.brokers.retain(|broker| !missing.contains(broker));
        if !names_queues {
            (update.queues, update.read_queues) = (None, None);
        }
        // With 0, the number of read queues is exact. Otherwise brokers close the surplus ones.
        let readable = copies.iter().map(|(_, on)| on.read_queues).max();
        let readable = readable.filter(|_| update.read_queues.is_none()).unwrap_or(0);
        change.steps.push(Step::UpdateTopic(with_settings(
            TopicSpec::new(name),
            &update,
            readable,
        )));
    }
    if !missing.is_empty() {
        let brokers = if settings.brokers.is_empty() { Vec::new() } else { missing };
        let settings = TopicSettingsArgs { brokers, fixed: false, ..for_missing };
        change
            .steps
            .push(Step::CreateTopic(TopicCreateOrAlterArgs { topic: name.clone(), settings }));
    }
    change.steps.extend(needs_fixing.then_some(Step::FixTopic));
    Ok(change.if_needed())
}

/// Adds the settings that the file does not name, and on which the topic's brokers agree. Otherwise
/// further brokers would get defaults, such as another type or a shorter retention.
fn with_present_values(
    named: &TopicSettingsArgs,
    copies: &Copies<'_, TopicDescription>,
) -> TopicSettingsArgs {
    fn agreed<T: PartialEq>(
        copies: &Copies<'_, TopicDescription>,
        value_of: fn(&TopicDescription) -> Option<T>,
    ) -> Option<T> {
        let mut values = copies.iter().map(|(_, on)| value_of(on));
        let first = values.next()?;
        if values.all(|it| it == first) { first } else { None }
    }
    fn flag_value<A: ValueEnum + Copy + Into<T>, T: PartialEq>(value: T) -> Option<A> {
        A::value_variants().iter().copied().find(|it| (*it).into() == value)
    }
    let read_queues = agreed(copies, |on| Some(on.read_queues)).filter(|_| named.queues.is_none());
    let retention_bytes = agreed(copies, |on| Some(on.retention_bytes).filter(|it| *it > 0));
    TopicSettingsArgs {
        queues: named.queues.or(agreed(copies, |on| Some(on.write_queues).filter(|it| *it > 0))),
        read_queues: named.read_queues.or(read_queues.filter(|it| *it > 0)),
        kind: named.kind.or(agreed(copies, |on| flag_value(on.message_type))),
        permission: named.permission.or(agreed(copies, |on| flag_value(on.permission))),
        retention: named.retention.or(agreed(copies, |on| on.retention)),
        retention_bytes: named.retention_bytes.or(retention_bytes),
        flush: named.flush.or(agreed(copies, |on| flag_value(on.flush))),
        max_send_rate: named.max_send_rate.or(agreed(copies, |on| on.max_send_rate)),
        max_consume_rate: named.max_consume_rate.or(agreed(copies, |on| on.max_consume_rate)),
        latest_per_key: copies.iter().any(|(_, on)| on.latest_per_key),
        ..named.clone()
    }
}

fn impossible(table: &TopicTable, key: &str, reason: impl fmt::Display) -> CommandError {
    let name = &table.args.topic;
    let advice = format!("change the file; `ringmq topic describe {name}` shows the topic");
    table.location_of(key).error(format!("{key} of {name}: {reason}"), &advice)
}

/// The brokers that have a fixed topic's queues of the named brokers. Queues may have moved.
fn hosts_of_named_brokers(
    table: &TopicTable,
    route: &TopicRoute,
) -> Result<Vec<String>, CommandError> {
    if let [offline, ..] = &missing_brokers(route)[..] {
        let text = format!("{} has queues on {offline}, which is offline", table.args.topic);
        let failure = table.location.error(text, "repeat the command when the broker is back");
        return Err(CommandError { exit: CommandExit::Unreachable, ..failure });
    }
    let queues = route.queues();
    let mut hosts = BTreeSet::new();
    for named in &table.args.settings.brokers {
        let mut own =
            queues.iter().filter(|it| *it.broker == **named || **it.host() == **named).peekable();
        if own.peek().is_none() {
            let reason = format!("the topic is fixed, and cannot get queues on {named}");
            return Err(impossible(table, "broker", reason));
        }
        hosts.extend(own.map(|queue| queue.host().to_string()));
    }
    Ok(Vec::from_iter(hosts))
}

fn check_brokers_exist(
    table: &TopicTable,
    named: &[String],
    state: &ClusterState,
) -> Result<(), CommandError> {
    let known = Vec::from_iter(state.brokers.iter().map(|on| &*on.broker));
    let Some(unknown) = named.iter().find(|name| !known.contains(&name.as_str())) else {
        return Ok(());
    };
    let text = format!("there is no broker {unknown:?}; the brokers are {}", known.join(", "));
    Err(table.location_of("broker").error(text, ""))
}

fn check_new_topic(table: &TopicTable) -> Result<(), CommandError> {
    let settings = &table.args.settings;
    check_read_queues(table, settings.queues.unwrap_or(default_queues(settings)))?;
    let is_fixed_at_creation =
        settings.latest_per_key || settings.kind == Some(MessageTypeArg::Fifo);
    if settings.fixed && !is_fixed_at_creation {
        check_can_be_fixed(table, [Permission::default()].into_iter())?;
    }
    Ok(())
}

fn check_read_queues(table: &TopicTable, write_queues: u32) -> Result<(), CommandError> {
    if table.args.settings.read_queues.is_some_and(|read| read < write_queues) {
        let reason = format!("{write_queues} queues accept messages, and all must be readable");
        return Err(impossible(table, "read_queues", reason));
    }
    Ok(())
}

/// A topic is fixed with the queues that accept messages, so a read-only broker would lose its own.
fn check_can_be_fixed(
    table: &TopicTable,
    mut present: impl Iterator<Item = Permission>,
) -> Result<(), CommandError> {
    let wanted = table.args.settings.permission.map(Permission::from);
    if present.all(|it| matches!(wanted.unwrap_or(it), Permission::Write | Permission::ReadWrite)) {
        return Ok(());
    }
    Err(impossible(table, "fixed", "only a topic with the permission to write can become fixed"))
}

/// The brokers that should have a topic that is not fixed, and lack it.
async fn brokers_to_add(
    settings: &TopicSettingsArgs,
    copies: &Copies<'_, TopicDescription>,
    state: &ClusterState,
    admin: &Admin,
) -> Vec<String> {
    let mut missing = Vec::new();
    for broker in state.brokers_without(copies) {
        // For a user who may not ask, the broker counts as not drained, and the difference is reported.
        let is_drained =
            async || admin.shards(&broker).await.is_ok_and(|all| all.iter().any(|it| it.drained));
        // More brokers just before a topic becomes fixed would move its message groups.
        let is_wanted = settings.brokers.contains(&broker)
            || settings.brokers.is_empty() && !settings.fixed && !is_drained().await;
        if is_wanted {
            missing.push(broker);
        }
    }
    missing
}

/// Compares the numbers of queues, and returns whether they change. A fixed topic has a `route`.
fn compare_queues(
    table: &TopicTable,
    change: &mut Change,
    copies: &Copies<'_, TopicDescription>,
    route: Option<&TopicRoute>,
) -> Result<bool, CommandError> {
    let TopicSettingsArgs { queues, read_queues, .. } = table.args.settings;
    let layout = route.and_then(TopicRoute::layout);
    let counts: Vec<_> = match route.zip(layout) {
        // Moves change what a broker hosts, but not the layout.
        Some((route, layout)) => {
            let mut queues = route.queues();
            queues.retain(|queue| copies.iter().any(|(broker, _)| **queue.host() == **broker));
            let compared =
                layout.iter().filter(|(name, _)| queues.iter().any(|it| it.broker == *name));
            compared.map(|(name, count)| (&**name, count)).collect()
        }
        None => copies.iter().map(|(broker, on)| (*broker, &on.write_queues)).collect(),
    };
    let present = counts.iter().map(|(_, count)| **count).max();
    check_read_queues(table, queues.or(present).unwrap_or(default_queues(&table.args.settings)))?;
    let writes = change.compare("queues", queues.map(show_limit), &counts, |it| show_limit(*it));
    let wanted = read_queues.map(show_limit);
    let reads = change.compare("read_queues", wanted, copies, |on| show_limit(on.read_queues));
    if !writes && !reads {
        return Ok(false);
    }
    let key = if writes { "queues" } else { "read_queues" };
    let difference = change.differences.iter().find(|it| it.key == key);
    let present = difference.map_or("", |it| &it.present);
    if copies.iter().any(|(_, on)| on.latest_per_key) {
        return Err(impossible(
            table,
            key,
            format!("the topic is compacted, so it keeps {present}"),
        ));
    }
    if layout.is_some() {
        let reason =
            format!("the topic is fixed with {present}; only `ringmq topic grow` adds queues");
        return Err(impossible(table, key, reason));
    }
    let present = descriptions(copies);
    change.risks.extend(read_queues.and_then(|it| risks::hidden_queues_warning(&present, it)));
    Ok(true)
}

/// Compares the settings that any topic can change, and returns whether one differs.
async fn compare_settings(
    settings: &TopicSettingsArgs,
    change: &mut Change,
    copies: &Copies<'_, TopicDescription>,
    admin: &Admin,
) -> bool {
    // Without `..`, a new flag does not compile until it is compared.
    let &TopicSettingsArgs {
        queues: _,
        read_queues: _,
        latest_per_key: _,
        fixed: _,
        brokers: _,
        kind,
        permission,
        retention,
        retention_bytes,
        flush,
        max_send_rate,
        max_consume_rate,
    } = settings;
    let known_differences = change.differences.len();
    let mut compare = |key, wanted, value_of: fn(&TopicDescription) -> String| {
        change.compare(key, wanted, copies, value_of)
    };
    let kind = kind.map(|kind| MessageType::from(kind).to_string());
    let has_other_type = compare("type", kind, |on| on.message_type.to_string());
    let permission = permission.map(|it| show_permission(it.into()));
    compare("permission", permission, |on| show_permission(on.permission));
    let time = retention.map(show_retention);
    let has_other_time =
        compare("retention", time, |on| show_retention(on.retention.unwrap_or_default()));
    let size = retention_bytes.map(show_retention_bytes);
    compare("retention_bytes", size, |on| show_retention_bytes(on.retention_bytes));
    compare("flush", flush.map(|it| show_flush(it.into())), |on| show_flush(on.flush));
    let rate = max_send_rate.map(show_limit);
    compare("max_send_rate", rate, |on| show_limit(on.max_send_rate.unwrap_or(0)));
    let rate = max_consume_rate.map(show_limit);
    compare("max_consume_rate", rate, |on| show_limit(on.max_consume_rate.unwrap_or(0)));

    if let Some((_, on)) = copies.first().filter(|_| has_other_type) {
        change
            .risks
            .push(format!("changes the type of {}, so its producers may be rejected", on.name));
    }
    let present = descriptions(copies);
    if let Some(retention) = retention.filter(|_| has_other_time) {
        change.risks.extend(risks::retention_cut_warning(admin, &present, retention).await);
    }
    change.risks.extend(retention_bytes.and_then(|it| risks::retention_size_warning(&present, it)));
    change.differences.len() > known_differences
}

fn descriptions(copies: &Copies<'_, TopicDescription>) -> Vec<TopicDescription> {
    copies.iter().map(|(_, on)| (*on).clone()).collect()
}

fn show_permission(permission: Permission) -> String {
    match permission {
        Permission::ReadWrite => "read-write".to_owned(),
        other => format!("{other:?}").to_lowercase(),
    }
}

fn show_retention(time: Duration) -> String {
    if time.as_millis() == 0 { "broker".to_owned() } else { time.show() }
}

fn show_retention_bytes(bytes: u64) -> String {
    if bytes == 0 { "broker".to_owned() } else { ByteSize(bytes).show() }
}

fn show_flush(flush: Flush) -> String {
    match flush {
        Flush::Default => "broker",
        Flush::Sync => "sync",
        Flush::Async => "async",
    }
    .to_owned()
}
