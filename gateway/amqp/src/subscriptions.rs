//! Subscriptions that have a name. Each is a group, which keeps its messages while no consumer is there.
//!
//! The group's note says what the subscription is about, so that every gateway knows it. A group with any other note
//! was prepared or altered by an operator, and is adopted. No group is deleted under a consumer at any gateway.

use super::Amqp;
use super::links::Owner;
use super::refusal::{Condition, Refusal};
use super::terminus::{Terminus, group_of};
use super::value::{Value, ValueExt};
use ringmq::{ConnectedClient, ErrorKind, GroupSettings, GroupSpec};
use ringmq_access::{Action, Resource};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// Brokers list a consumer for a moment after it has closed, so one counts only if this many checks find it.
const IN_USE_CHECKS: u32 = 5;
const IN_USE_PAUSE: Duration = Duration::from_millis(200);

/// The consumers of each subscription, as far as they are at this gateway.
#[derive(Default)]
pub(super) struct Consumers(Mutex<HashMap<String, usize>>);

/// A consumer of a subscription, until it is dropped.
pub(super) struct Subscribed {
    consumers: Arc<Consumers>,
    pub(super) group: String,
    /// The subscription ends with its last consumer.
    pub(super) is_volatile: bool,
}

impl Consumers {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    fn count(&self, group: &str) -> usize {
        self.lock().get(group).copied().unwrap_or(0)
    }
}

impl Subscribed {
    pub(super) fn is_last(&self) -> bool {
        self.consumers.count(&self.group) == 1
    }
}

impl Drop for Subscribed {
    fn drop(&mut self) {
        let mut all = self.consumers.lock();
        if let Some(count) = all.get_mut(&self.group) {
            *count -= 1;
            if *count == 0 {
                all.remove(&self.group);
            }
        }
    }
}

/// The group of a subscription, and whether it ends with its last consumer. Clients name their links after
/// the subscription, with more after a bar if it is shared.
fn named(owner: &Owner, link: &str) -> Result<(String, bool), Refusal> {
    let (name, more) = link.split_once('|').unwrap_or((link, ""));
    let (client, is_volatile) = (client_of(owner, link), more.contains("volatile"));
    let ending = if is_volatile { "|volatile" } else { "" };
    Ok((group(client, name, ending)?, is_volatile))
}

/// No two subscriptions have the same group: the first dash after the client id ends that.
fn group(client: &str, name: &str, ending: &str) -> Result<String, Refusal> {
    let [client, name] = [client, name].map(|text| text.replace('%', "%25"));
    group_of(&format!("JMS-{}-{name}{ending}", client.replace('-', "%2D")))
}

/// The id of the client that has a subscription. It is empty if all clients have it together.
fn client_of<'a>(owner: &'a Owner, link: &str) -> &'a str {
    let is_global = link.split_once('|').is_some_and(|(_, more)| more.starts_with("global"));
    if is_global { "" } else { &owner.container }
}

/// What a subscription is about, for its group's note.
fn note(owner: &Owner, link: &str, source: &Terminus) -> String {
    let name = link.split_once('|').map_or(link, |(name, _)| name);
    let address = source.address.as_deref().unwrap_or_default();
    let note = serde_json::json!({
        "client": client_of(owner, link),
        "subscription": name,
        "topic": address,
        "selector": source.selector,
        "noLocal": source.no_local,
    });
    note.to_string()
}

/// The topic in a note that a gateway wrote.
fn topic_in(note: &str) -> Option<String> {
    let note: serde_json::Value = serde_json::from_str(note).ok()?;
    note.get("subscription").and(note["topic"].as_str()).map(str::to_owned)
}

/// Begins to consume a subscription. Creates it if it is new, or about something else than before.
pub(super) async fn subscribe(
    amqp: &Amqp,
    owner: &Owner,
    link: &str,
    source: &Terminus,
) -> Result<Subscribed, Refusal> {
    let (group, is_volatile) = named(owner, link)?;
    owner.require(amqp, Action::Subscribe, Resource::Group(&group)).await?;
    let consumers = Arc::clone(&amqp.consumers);
    let others = {
        let mut all = consumers.lock();
        let count = all.entry(group.clone()).or_default();
        *count += 1;
        *count - 1
    };
    let subscribed = Subscribed { consumers, group, is_volatile };
    if others > 0 && !source.is_shared {
        let text = "the subscription has a consumer already";
        return Err(Refusal::new(Condition::NotAllowed, text));
    }
    let (group, note) = (&subscribed.group, note(owner, link, source));
    match stored_note(amqp, group).await? {
        Some(stored) if stored == note => return Ok(subscribed),
        Some(stored) if topic_in(&stored).is_none() => {}
        Some(_) if others > 0 || stays_in_use_elsewhere(amqp, group).await? => {
            let text = "the subscription has consumers, with another topic or selector";
            return Err(Refusal::new(Condition::NotAllowed, text));
        }
        Some(_) => {
            let user = &*owner.identity.user;
            tracing::info!(group, user, "a changed subscription discards its backlog");
            end(amqp, group).await?;
        }
        None => {}
    }
    // The user creates it, so that brokers apply its limit on groups. It needs no right to alter it.
    owner.identity.agent.admin.create_group(GroupSpec::new(&**group)).await?;
    amqp.admin.update_group(GroupSpec::new(&**group).note(note)).await?;
    Ok(subscribed)
}

async fn stored_note(amqp: &Amqp, group: &str) -> Result<Option<String>, Refusal> {
    let mut found = amqp.admin.group_settings(group).await?;
    Ok(found.remove(group).map(|settings| settings.note))
}

/// Finds a subscription that a client wants to end. Returns its group, and its source.
pub(super) async fn find(
    amqp: &Amqp,
    owner: &Owner,
    link: &str,
) -> Result<(String, Option<Box<fe2o3_amqp_types::messaging::Source>>), Refusal> {
    let (group, _) = named(owner, link)?;
    owner.require(amqp, Action::Subscribe, Resource::Group(&group)).await?;
    if amqp.consumers.count(&group) > 0 || stays_in_use_elsewhere(amqp, &group).await? {
        let text = "the subscription has a consumer: close it first";
        return Err(Refusal::new(Condition::NotAllowed, text));
    }
    let note = stored_note(amqp, &group).await?.ok_or_else(|| {
        Refusal::new(Condition::NotFound, format!("there is no subscription {link}"))
    })?;
    let topic = topic_in(&note).unwrap_or_default();
    let source = vec![
        Value::string(topic.as_str()),
        Value::Uint(2),
        Value::symbol("never"),
        Value::Null,
        Value::Null,
        Value::Null,
        Value::symbol("copy"),
    ];
    Ok((group, Value::composite(0x28, source).typed()?))
}

/// Ends a subscription without a consumer here, unless it has some at other gateways.
pub(super) async fn end_volatile(amqp: &Amqp, group: &str) -> Result<(), Refusal> {
    if is_in_use_elsewhere(amqp, group).await? { Ok(()) } else { end(amqp, group).await }
}

async fn stays_in_use_elsewhere(amqp: &Amqp, group: &str) -> Result<bool, Refusal> {
    for _ in 1..IN_USE_CHECKS {
        if !is_in_use_elsewhere(amqp, group).await? {
            return Ok(false);
        }
        tokio::time::sleep(IN_USE_PAUSE).await;
    }
    is_in_use_elsewhere(amqp, group).await
}

/// Whether the group has a consumer that is not at this gateway.
async fn is_in_use_elsewhere(amqp: &Amqp, group: &str) -> Result<bool, Refusal> {
    let clients = amqp.admin.clients().await?;
    let is_elsewhere = |client: &ConnectedClient| {
        let own = Some(amqp.client.id());
        client.id.as_deref() != own && client.through.as_deref() != own && client.belongs_to(group)
    };
    Ok(clients.iter().any(is_elsewhere))
}

/// Ends a subscription. An operator's restrictions outlive it, in an empty group.
pub(super) async fn end(amqp: &Amqp, group: &str) -> Result<(), Refusal> {
    let settings = amqp.admin.group_settings(group).await?.remove(group);
    match amqp.admin.delete_group(group).await {
        // Another consumer ended it.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        ended => ended?,
    }
    let restricts = |it: &GroupSettings| !it.consume_enabled || it.max_consume_rate > Some(0);
    let Some(settings) = settings.filter(restricts) else { return Ok(()) };
    let spec = GroupSpec::new(group).settings(settings).note("");
    match amqp.admin.create_group(spec.clone()).await {
        // A consumer has subscribed meanwhile.
        Err(error) if error.kind() == ErrorKind::Exists => {
            Ok(amqp.admin.update_group(spec).await?)
        }
        created => Ok(created?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_subscription_has_a_group_of_its_own() {
        let long = "ü".repeat(100);
        let (one, other) = (format!("{long}1"), format!("{long}2"));
        let all = [("a-b", "c"), ("a", "b-c"), ("a%2Db", "c"), ("a", "b.c"), ("a", "b%2Ec")];
        let all = all.into_iter().chain([("a", &*one), ("a", &*other)]);
        let groups: Vec<_> = all.map(|(client, name)| group(client, name, "").unwrap()).collect();
        assert_eq!(groups[..2], ["JMS-a%2Db-c", "JMS-a-b-c"]);
        assert_eq!(groups.iter().collect::<std::collections::HashSet<_>>().len(), 7, "{groups:?}");
    }
}
