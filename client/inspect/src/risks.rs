//! What a change would do that its author may not expect. The command line and the dashboard ask
//! before they make it.

use crate::record_json::DEAD_LETTER_PREFIX;
use ringmq::{Admin, Record, SeekTo, TopicDescription, TopicRoute};
use ringmq_schema::names;
use ringmq_units::{DisplayPrecision, format_age};
use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, SystemTime};

/// A time that is at most this far ahead may be the present by another clock.
const CLOCK_LEAD_MAX: Duration = Duration::from_secs(60);

/// Whether a reset to this time would skip every message, although it was not asked to go to the end.
pub fn is_in_future(time: SystemTime) -> bool {
    time.duration_since(SystemTime::now()).is_ok_and(|ahead| ahead > CLOCK_LEAD_MAX)
}

/// The retention time of a broker on which nobody has set one.
pub const DEFAULT_RETENTION: Duration = Duration::from_secs(72 * 3600);

/// The effect of a new retention size, if it may be lower. Zero means the broker's setting, which may
/// be smaller or larger.
pub fn retention_size_warning(present: &[TopicDescription], requested: u64) -> Option<String> {
    let may_shrink = |present| present != requested && !(1..requested).contains(&present);
    let name = &present.iter().find(|on| may_shrink(on.retention_bytes))?.name;
    Some(format!("may delete messages of {name}: it changes the retention size"))
}

/// The effect of fewer readable queues.
pub fn hidden_queues_warning(present: &[TopicDescription], read_queues: u32) -> Option<String> {
    let name = &present.iter().find(|on| read_queues < on.read_queues)?.name;
    Some(format!("hides the messages in the last queues of {name}"))
}

/// The effect of fewer queues, if message groups are hashed to those that are removed.
pub fn removed_queues_warning(present: &[TopicDescription], queues: u32) -> Option<String> {
    let is_affected = |on: &&TopicDescription| {
        on.message_group_queues.is_some_and(|hashed| queues < hashed.min(on.write_queues))
    };
    let name = &present.iter().find(is_affected)?.name;
    Some(format!("makes the sends of some message groups of {name} fail, until the queues return"))
}

/// The effect of a new retention time, if it may be shorter. Zero means the broker's setting.
pub async fn retention_cut_warning(
    admin: &Admin,
    present: &[TopicDescription],
    requested: Duration,
) -> Option<String> {
    let age = |time| format_age(time, DisplayPrecision::Fixed);
    let requested = (!requested.is_zero()).then_some(requested);
    for TopicDescription { name, broker, retention, .. } in present {
        if *retention == requested {
            continue;
        }
        let inherited = match retention.and(requested) {
            Some(_) => None,
            None => broker_retention(admin, broker).await,
        };
        let keeps_unread = requested.is_none() && inherited.is_some_and(|it| it.keeps_unread);
        let inherited = inherited.map(|it| it.time);
        let Some((before, after)) = retention.or(inherited).zip(requested.or(inherited)) else {
            return Some(format!(
                "may delete messages of {name}: the retention of {broker} is unknown"
            ));
        };
        if after < before {
            let after = age(after);
            let before = if before == Duration::MAX { "forever".to_owned() } else { age(before) };
            let messages = if keeps_unread { "consumed messages" } else { "messages" };
            return Some(format!(
                "deletes {messages} of {name}: they are kept for {after} instead of {before}"
            ));
        }
        if retention.is_none()
            && before == DEFAULT_RETENTION
            && let Some(effect) =
                held_messages_warning(admin, Some(broker.as_str()), Some(name.as_str()), after)
                    .await
        {
            return Some(effect);
        }
    }
    None
}

/// The effect of a retention time that replaces the default, which keeps unread messages of any age.
/// `None` stands for all brokers, or all topics.
pub async fn held_messages_warning(
    admin: &Admin,
    broker: Option<&str>,
    topic: Option<&str>,
    retention: Duration,
) -> Option<String> {
    match topic_with_held_messages(admin, broker, topic, retention).await {
        Ok(found) => found.map(|name| {
            format!("may delete unread messages of {name}, which the default retention keeps")
        }),
        Err(error) => Some(format!("may delete unread messages, whose age is unknown: {error}")),
    }
}

/// A topic without its own retention that has unread messages older than `age`, or unhandled dead
/// letters. Brokers do not report the age of those. In a topic without groups, all are unread.
async fn topic_with_held_messages(
    admin: &Admin,
    broker: Option<&str>,
    topic: Option<&str>,
    age: Duration,
) -> ringmq::Result<Option<String>> {
    let mut masters = admin.brokers().await?;
    // Gateways register without shards.
    masters.retain(|it| it.broker_id == 0 && it.shards > 0);
    masters.retain(|it| broker.is_none_or(|name| it.broker == name));
    for master in &masters {
        let progress = admin.progress(master, None).await?;
        let topics = admin.topic_figures(master).await?;
        let consumed: HashSet<&str> = progress.iter().map(|it| &*it.queue.topic).collect();
        let old: HashSet<&str> =
            progress.iter().filter(|it| it.age > Some(age)).map(|it| &*it.queue.topic).collect();
        for it in topics {
            let name = it.topic.as_str();
            if topic.is_some_and(|topic| topic != name)
                || it.retention.is_some()
                || it.latest_per_key
            {
                continue;
            }
            let has_dead_letters = name.starts_with(DEAD_LETTER_PREFIX) && it.messages > it.handled;
            let awaits_group =
                it.messages > 0 && !consumed.contains(name) && !names::is_reserved(name);
            if has_dead_letters
                || old.contains(name)
                || awaits_group && has_older_messages(admin, &master.broker, name, age).await?
            {
                return Ok(Some(it.topic));
            }
        }
    }
    Ok(None)
}

/// Whether a broker has messages of a topic that are older than `age`.
async fn has_older_messages(
    admin: &Admin,
    broker: &str,
    topic: &str,
    age: Duration,
) -> ringmq::Result<bool> {
    let time = SystemTime::now().checked_sub(age).filter(|it| *it > SystemTime::UNIX_EPOCH);
    let Some(time) = time else { return Ok(false) };
    for stats in admin.topic_stats(topic).await? {
        if **stats.queue.host() == *broker {
            let first_younger = admin.find_offset(&stats.queue, SeekTo::Time(time)).await?;
            if stats.jumps.count(stats.min_offset..first_younger) > 0 {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// The retention of a master's topics that have none of their own.
#[derive(Clone, Copy)]
struct BrokerRetention {
    /// `Duration::MAX` for unlimited.
    time: Duration,
    keeps_unread: bool,
}

/// A master's retention. `None` if it is unknown: not every user who may alter a topic may read the
/// broker's settings.
async fn broker_retention(admin: &Admin, name: &str) -> Option<BrokerRetention> {
    let brokers = admin.brokers().await.ok()?;
    let master = brokers.iter().find(|it| it.broker == name && it.broker_id == 0)?;
    let report = admin.broker_report(master).await.ok()?;
    let setting = report.settings.iter().find(|setting| setting.key == "retention")?;
    let time = ringmq_units::parse_duration(&setting.value).ok()?;
    Some(BrokerRetention {
        time: if time.is_zero() { Duration::MAX } else { time },
        keeps_unread: ringmq::gateway::keeps_unread(admin, name).await.unwrap_or(false),
    })
}

/// The other groups that consume the topics which these dead letters came from.
pub async fn other_groups_of_origin_topics(
    admin: &Admin,
    group: &str,
    dead_letters: &[Record],
) -> ringmq::Result<BTreeSet<String>> {
    let topics: HashSet<_> =
        dead_letters.iter().filter_map(|it| Some(it.origin()?.queue.topic)).collect();
    let mut groups = BTreeSet::new();
    for master in admin.brokers().await?.iter().filter(|broker| broker.broker_id == 0) {
        let all = admin.progress(master, None).await?.into_iter();
        let reading = all.filter(|it| *it.group != *group && topics.contains(&it.queue.topic));
        groups.extend(reading.map(|progress| progress.group.to_string()));
    }
    Ok(groups)
}

/// The masters that are offline and have the topic, or may have it.
pub async fn offline_brokers_with_topic(admin: &Admin, topic: &str) -> ringmq::Result<Vec<String>> {
    let route = admin.route(topic).await?;
    let masters = route.away.iter().filter(|broker| broker.broker_id == 0);
    let mut names: Vec<String> = masters.map(|broker| broker.broker.to_string()).collect();
    names.extend(missing_brokers(&route));
    // The layout of a fixed topic names all its brokers.
    if route.layout().is_none() {
        names.extend(never_registered_brokers(admin).await?);
    }
    Ok(names)
}

/// Replica sets that have had no master since the name servers started, so their topics are not
/// known.
pub async fn never_registered_brokers(admin: &Admin) -> ringmq::Result<Vec<String>> {
    let offline = admin.brokers_away().await?.into_iter();
    Ok(offline.filter(|broker| broker.shards == 0).map(|broker| broker.broker).collect())
}

/// Brokers of a topic's layout that the name servers know neither as online nor as offline.
pub fn missing_brokers(route: &TopicRoute) -> Vec<String> {
    let all = || route.brokers.iter().chain(&route.away);
    let queues = if route.layout().is_some() { route.queues() } else { Vec::new() };
    let hosts: BTreeSet<_> = queues.iter().map(|queue| queue.host()).collect();
    let missing =
        hosts.into_iter().filter(|name| !all().any(|on| on.broker_id == 0 && on.broker == **name));
    missing.map(ToString::to_string).collect()
}
