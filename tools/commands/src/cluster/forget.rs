//! `cluster forget`: removes an offline replica or replica set from the cluster's metadata, or
//! the other data directory of a running broker.
//!
//! Invariant: nothing that may hold the only copy of a message is forgotten without a warning. An
//! offline broker cannot report what is left on it, so only one that had no topics counts as empty.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use ringmq::{Admin, BrokerStatus, ErrorKind, TopicRoute};
use ringmq_args::GlobalOptions;
use ringmq_gateway_base::table_locations;
use ringmq_inspect::cluster::BrokerRoster;
use ringmq_inspect::text::format_names;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::count;

use super::super::fixed_topics;
use super::with_unknown_broker_advice;

/// Number of routes that are queried at a time.
const CONCURRENT_QUERIES: usize = 16;

/// Forgets one replica of a replica set.
pub(super) async fn forget_replica(
    set: &str,
    number: u32,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let roster = BrokerRoster::fetch(admin).await?;
    let is_offline =
        roster.offline.iter().any(|it| it.replica_set == set && it.slave_number == Some(number));
    let effect = format!("forgets replica {number} of {set}");
    let master = roster.master(set);
    if is_offline && master.is_none() {
        let risk =
            format!("{set} has no master, so replica {number} may have the only copy of messages");
        warn_and_confirm(&risk, &effect, global)?;
    } else if let Some(master) = master
        && roster.slaves(set).next().is_none()
        && may_drop_to_one_copy(master, admin).await
    {
        let risk = format!(
            "no slave of {set} is online. When all are forgotten, it acknowledges messages with a \
             single copy"
        );
        warn_and_confirm(&risk, &effect, global)?;
    }
    admin.forget_replica(set, number).await.map_err(with_unknown_broker_advice)?;
    if !global.quiet {
        eprintln!("replica {number} of {set} is forgotten until it connects again");
        if master.is_none() {
            eprintln!("a master may still expect it: repeat the command when {set} has one");
        }
    }
    Ok(())
}

/// Whether the copies that a master needs depend on the slaves that it expects. One that does not
/// report its settings may have the defaults.
async fn may_drop_to_one_copy(master: &BrokerStatus, admin: &Admin) -> bool {
    let Ok(report) = admin.broker_report(master).await else { return true };
    !report.settings.iter().any(|it| {
        matches!(
            (it.key.as_str(), it.value.as_str()),
            ("role", "async_master" | "sync_master") | ("min_in_sync", "1")
        )
    })
}

/// Forgets a whole replica set.
pub(super) async fn forget_replica_set(
    broker: &str,
    force: bool,
    delete_topics: bool,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let is_in_doubt =
        |it: &BrokerStatus| it.broker == broker && (it.is_unconfirmed || it.had_other_directory);
    if !delete_topics && admin.brokers().await?.iter().any(is_in_doubt) {
        return forget_other_directory(broker, force, admin, global).await;
    }
    let is_unconfirmed = check_unconfirmed_master(broker, force, admin).await?;
    let gateway_topics = table_locations::compacted_topics_on(admin, broker).await;
    if !gateway_topics.is_empty() && !force {
        let message = format!("{broker} has the gateways' state: {}", gateway_topics.join(", "));
        let advice = "start it again, or move its data directory to another host; with --force, \
                      MQTT sessions and retained messages are lost, and gateways start anew";
        return Err(CommandError::new(message, advice));
    }
    let lost =
        if delete_topics { fixed_topics::topics_only_on(admin, broker).await } else { Vec::new() };
    let (risk, effect) = if is_unconfirmed {
        let effect = format!("confirms the current data directory of {broker}");
        (Some(other_directory_risk(broker)), effect)
    } else {
        let effect = format!("makes clients continue without {broker}");
        (describe_data_at_risk(broker, admin).await?, effect)
    };
    if !lost.is_empty() {
        risk.iter().for_each(|risk| eprintln!("warning: {risk}"));
        let topics = format_names(&lost);
        let effect = format!("permanently deletes {topics}, also on {broker} if it returns");
        confirm::require_confirmation(&effect, global.yes)?;
    } else if let Some(risk) = risk {
        warn_and_confirm(&risk, &effect, global)?;
    }
    forget_and_clean_up(broker, &gateway_topics, &lost, admin).await?;
    if !global.quiet {
        if is_unconfirmed {
            eprintln!("{broker} is confirmed with its current data directory");
        } else {
            eprintln!("{broker} is forgotten until it connects again");
        }
        if !lost.is_empty() {
            eprintln!("deleted {}", format_names(&lost));
        }
        if let Some(topics) = fixed_topics::OrderedTopicSurvey::collect(admin)
            .await
            .topics_by_missing_broker
            .get(broker)
        {
            let topics = format_names(topics);
            let advice = fixed_topics::missing_broker_advice(broker);
            eprintln!("sends to its queues of fixed topics still fail ({topics}): {advice}");
        }
    }
    Ok(())
}

/// Returns whether a master with another directory waits for the name. That needs `force`, and fails
/// while a slave runs: the master would begin a second log, and lock out the slave with the messages.
async fn check_unconfirmed_master(
    set: &str,
    force: bool,
    admin: &Admin,
) -> Result<bool, CommandError> {
    let roster = BrokerRoster::fetch(admin).await?;
    let waits = roster.offline.iter().any(|it| it.replica_set == set && it.unconfirmed().is_some());
    if !waits {
        return Ok(false);
    }
    if roster.slaves(set).next().is_none() {
        let advice = "restart it with its own directory; add --force if that is lost for good";
        return if force {
            Ok(true)
        } else {
            Err(CommandError::new(other_directory_risk(set), advice))
        };
    }
    let message = format!(
        "the master of {set} runs with a different data directory, and a slave may have its messages"
    );
    let advice = format!(
        "stop that master, and run `ringmq cluster promote {set}`; to give up the messages, stop \
         the slaves first"
    );
    Err(CommandError::new(message, advice))
}

fn other_directory_risk(broker: &str) -> String {
    format!("{broker} has had another data directory, whose messages it does not have")
}

/// Confirms the data directory of a running broker that has had two.
async fn forget_other_directory(
    broker: &str,
    force: bool,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let risk = other_directory_risk(broker);
    if !force {
        let advice = "add --force if that directory is lost, or you have recovered its messages";
        return Err(CommandError::new(risk, advice));
    }
    warn_and_confirm(&risk, &format!("confirms the current data directory of {broker}"), global)?;
    admin.confirm_broker(broker).await.map_err(with_unknown_broker_advice)?;
    global.print_status(format_args!("{broker} is confirmed with its current data directory"));
    Ok(())
}

/// Warns even with `--yes`, so that the log of a script has the risk.
fn warn_and_confirm(risk: &str, effect: &str, global: &GlobalOptions) -> Result<(), CommandError> {
    eprintln!("warning: {risk}");
    confirm::require_confirmation(effect, global.yes)
}

/// Forgets the broker, abandons the gateways' topics on it, and deletes the topics in `topics_to_delete`.
async fn forget_and_clean_up(
    broker: &str,
    gateway_topics: &[&str],
    topics_to_delete: &[String],
    admin: &Admin,
) -> Result<(), CommandError> {
    let is_remembered = !gateway_topics.is_empty() || !topics_to_delete.is_empty();
    match admin.forget_broker(broker).await {
        // Name servers expire offline brokers by themselves, but gateways and fixed layouts still
        // refer to them.
        Err(error) if error.kind() == ErrorKind::NotFound && is_remembered => {}
        forgotten => forgotten.map_err(with_unknown_broker_advice)?,
    }
    // Without a master nothing can be changed, and a broker that takes this name has no such topics.
    if !gateway_topics.is_empty() && admin.brokers().await?.iter().any(|other| other.broker_id == 0)
    {
        table_locations::delete_topic_locations(admin, gateway_topics).await?;
    }
    for topic in topics_to_delete {
        admin.delete_topic(topic).await?;
    }
    Ok(())
}

/// Describes the data that may be left on a replica set. `None`: nothing, or the name servers will
/// refuse to forget it.
async fn describe_data_at_risk(set: &str, admin: &Admin) -> Result<Option<String>, CommandError> {
    let roster = BrokerRoster::fetch(admin).await?;
    if !roster.sets_without_master().contains(set) {
        return Ok(None);
    }
    let master =
        roster.offline.iter().find(|it| it.replica_set == set && it.slave_number.is_none());
    let master =
        master.and_then(|it| it.last_registration.as_ref()).filter(|master| master.shards > 0);
    let topics = match master.map(|master| master.topics) {
        Some(0) => return Ok(None),
        Some(topics) => format!("had {}", count(topics.into(), "topic")),
        None => "may have any topic".to_owned(),
    };
    let mut risk = format!(
        "{set} {topics}, and cannot say what is left of them while it is offline. Its unconsumed \
         and delayed messages are not delivered unless it returns"
    );
    let (compacted, nowhere_else) = compacted_and_sole_copy_topics(set, &roster, admin).await;
    if !compacted.is_empty() {
        risk += &format!(". Compacted topics lose its keys: {}", format_names(&compacted));
    }
    if !nowhere_else.is_empty() {
        risk += &format!(". No online broker has these topics: {}", format_names(&nowhere_else));
    }
    if roster.slaves(set).next().is_some() {
        risk += ". It has a running slave, which could become its master instead";
    }
    Ok(Some(risk))
}

/// The compacted topics with queues on an offline replica set, and the topics that no online master
/// has. Topics of brokers that do not respond count as the latter.
async fn compacted_and_sole_copy_topics(
    set: &str,
    roster: &BrokerRoster,
    admin: &Admin,
) -> (Vec<String>, Vec<String>) {
    let masters: Vec<&BrokerStatus> =
        roster.connected.iter().filter(|broker| broker.broker_id == 0).collect();
    let lists = join_all(masters.iter().map(|master| admin.topics_of(&master.broker))).await;
    let mut online = BTreeSet::new();
    let mut compacted = BTreeSet::new();
    for topic in lists.into_iter().flatten().flatten() {
        if topic.latest_per_key {
            compacted.insert(topic.name.clone());
        }
        if topic.read_queues > 0 {
            online.insert(topic.name);
        }
    }
    let queries = compacted.into_iter().map(async |topic| {
        let has_queues_on_set = |route: TopicRoute| {
            route.away.iter().any(|on| *on.broker == *set && on.read_queues > 0)
        };
        admin.route(&topic).await.map_or(true, has_queues_on_set).then_some(topic)
    });
    let compacted: Vec<_> = stream::iter(queries).buffered(CONCURRENT_QUERIES).collect().await;
    let mut all = admin.topics("").await.unwrap_or_default();
    all.retain(|topic| !online.contains(topic));
    (compacted.into_iter().flatten().collect(), all)
}
