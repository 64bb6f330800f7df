//! `cluster forget`.
//!
//! Invariant: nothing that may hold the only copy of a message is forgotten in silence. An offline
//! broker cannot say what is left on it, so only one that had no topics counts as empty.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use ringmq::{Admin, BrokerStatus, ErrorKind, TopicRoute};
use ringmq_args::Global;
use ringmq_gateway_base::homes;
use ringmq_inspect::cluster::Roster;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::count;

use super::super::fixed;
use super::no_broker;

/// Number of routes that are queried at a time.
const AT_ONCE: usize = 16;

/// Forgets one replica of a replica set.
pub(super) async fn replica(
    set: &str,
    number: u32,
    admin: &Admin,
    global: &Global,
) -> Result<(), Failure> {
    let roster = Roster::of(admin).await?;
    let is_offline = roster.offline.iter().any(|it| it.set == set && it.number == Some(number));
    if is_offline && roster.master(set).is_none() {
        let risk =
            format!("{set} has no master, so replica {number} may have the only copy of messages");
        warn_and_ask(&risk, &format!("forgets replica {number} of {set}"), global)?;
    }
    admin.forget_replica(set, number).await.map_err(no_broker)?;
    if !global.quiet {
        eprintln!("replica {number} of {set} is forgotten until it connects again");
    }
    Ok(())
}

/// Forgets a whole replica set.
pub(super) async fn set(
    broker: &str,
    (force, delete_topics): (bool, bool),
    admin: &Admin,
    global: &Global,
) -> Result<(), Failure> {
    let of_gateways = homes::topics_on(admin, broker).await;
    if !of_gateways.is_empty() && !force {
        let message = format!("{broker} has the gateways' state: {}", of_gateways.join(", "));
        let advice = "start it again, or move its data directory to another host; with --force, \
                      MQTT sessions and retained messages are lost, and gateways start anew";
        return Err(Failure::new(message, advice));
    }
    let lost = if delete_topics { fixed::only_on(admin, broker).await } else { Vec::new() };
    let risk = risk(broker, admin).await?;
    if !lost.is_empty() {
        risk.iter().for_each(|risk| eprintln!("warning: {risk}"));
        let topics = fixed::named(&lost);
        let effect = format!("permanently deletes {topics}, also on {broker} if it returns");
        confirm::destructive(&effect, global.yes)?;
    } else if let Some(risk) = risk {
        warn_and_ask(&risk, &format!("makes clients continue without {broker}"), global)?;
    }
    forget(broker, &of_gateways, &lost, admin).await?;
    if !global.quiet {
        eprintln!("{broker} is forgotten until it connects again");
        if !lost.is_empty() {
            eprintln!("deleted {}", fixed::named(&lost));
        }
        if let Some(topics) = fixed::Survey::of(admin).await.missing.get(broker) {
            let (topics, advice) = (fixed::named(topics), fixed::advice(broker));
            eprintln!("sends to its queues of fixed topics still fail ({topics}): {advice}");
        }
    }
    Ok(())
}

/// Scripts get only the warning: the command never needed `--yes`, and a restart of the broker undoes it.
fn warn_and_ask(risk: &str, effect: &str, global: &Global) -> Result<(), Failure> {
    eprintln!("warning: {risk}");
    confirm::at_terminal(effect, global.yes)
}

/// Also gives up the gateways' topics there, and deletes the topics in `lost`.
async fn forget(
    broker: &str,
    of_gateways: &[&str],
    lost: &[String],
    admin: &Admin,
) -> Result<(), Failure> {
    let is_remembered = !of_gateways.is_empty() || !lost.is_empty();
    match admin.forget_broker(broker).await {
        // Name servers also forget by themselves, and gateways and layouts do not.
        Err(error) if error.kind() == ErrorKind::NotFound && is_remembered => {}
        forgotten => forgotten.map_err(no_broker)?,
    }
    // Without a master nothing can be changed, and a broker that takes this name has no such topics.
    if !of_gateways.is_empty() && admin.brokers().await?.iter().any(|other| other.broker_id == 0) {
        homes::give_up(admin, of_gateways).await?;
    }
    for topic in lost {
        admin.delete_topic(topic).await?;
    }
    Ok(())
}

/// What may be left on a replica set. `None`: nothing, or the name servers will refuse to forget it.
async fn risk(set: &str, admin: &Admin) -> Result<Option<String>, Failure> {
    let roster = Roster::of(admin).await?;
    if !roster.without_master().contains(set) {
        return Ok(None);
    }
    let master = roster.offline.iter().find(|it| it.set == set && it.number.is_none());
    let master = master.and_then(|it| it.listed.as_ref()).filter(|master| master.shards > 0);
    let topics = match master.map(|master| master.topics) {
        Some(0) => return Ok(None),
        Some(topics) => format!("had {}", count(topics.into(), "topic")),
        None => "may have any topic".to_owned(),
    };
    let mut risk = format!(
        "{set} {topics}, and cannot say what is left of them while it is offline. Its unconsumed \
         and delayed messages are not delivered unless it returns"
    );
    let (compacted, nowhere_else) = topics_at_risk(set, &roster, admin).await;
    if !compacted.is_empty() {
        risk += &format!(". Compacted topics lose its keys: {}", fixed::named(&compacted));
    }
    if !nowhere_else.is_empty() {
        risk += &format!(". No online broker has these topics: {}", fixed::named(&nowhere_else));
    }
    if roster.slaves(set).next().is_some() {
        risk += ". It has a running slave, which could become its master instead";
    }
    Ok(Some(risk))
}

/// The compacted topics with queues on an offline set, and the topics that no online master has. Topics
/// of brokers that do not respond count as the latter.
async fn topics_at_risk(set: &str, roster: &Roster, admin: &Admin) -> (Vec<String>, Vec<String>) {
    let masters: Vec<&BrokerStatus> =
        roster.connected.iter().filter(|broker| broker.broker_id == 0).collect();
    let lists = join_all(masters.iter().map(|master| admin.topics_of(&master.broker))).await;
    let (mut online, mut compacted) = (BTreeSet::new(), BTreeSet::new());
    for topic in lists.into_iter().flatten().flatten() {
        if topic.latest_per_key {
            compacted.insert(topic.name.clone());
        }
        if topic.read_queues > 0 {
            online.insert(topic.name);
        }
    }
    let asking = compacted.into_iter().map(async |topic| {
        let is_there = |route: TopicRoute| {
            route.away.iter().any(|on| *on.broker == *set && on.read_queues > 0)
        };
        admin.route(&topic).await.map_or(true, is_there).then_some(topic)
    });
    let compacted: Vec<_> = stream::iter(asking).buffered(AT_ONCE).collect().await;
    let mut all = admin.topics("").await.unwrap_or_default();
    all.retain(|topic| !online.contains(topic));
    (compacted.into_iter().flatten().collect(), all)
}
