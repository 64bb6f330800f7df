//! Named JMS subscriptions. Each is a consumer group, which keeps its messages while no consumer is
//! attached.
//!
//! The group's note records the subscription's topic and selector, so that every gateway knows
//! them. A group with any other note was prepared or altered by an operator, and is adopted. No
//! group is deleted while it has a consumer at any gateway.

use super::AmqpState;
use super::attach::ConnectionOwner;
use super::error::{AmqpCondition, AmqpError};
use super::terminus::{Terminus, group_of};
use super::value::{AmqpValueExt, Value};
use ringmq::{ConnectedClient, ErrorKind, GroupSettings, GroupSpec};
use ringmq_access::{AclResource, Action};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// Brokers list a consumer for a moment after it has closed, so one counts only if this many checks find it.
const IN_USE_CHECKS: u32 = 5;
const IN_USE_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The number of consumers of each subscription at this gateway.
#[derive(Default)]
pub(super) struct SubscriberCounts(Mutex<HashMap<String, usize>>);

/// Counts as a consumer of a subscription until it is dropped.
pub(super) struct SubscriberGuard {
    consumers: Arc<SubscriberCounts>,
    pub(super) group: String,
    /// The subscription ends with its last consumer.
    pub(super) ends_with_last_consumer: bool,
}

impl SubscriberCounts {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    fn count(&self, group: &str) -> usize {
        self.lock().get(group).copied().unwrap_or(0)
    }
}

impl SubscriberGuard {
    pub(super) fn is_last(&self) -> bool {
        self.consumers.count(&self.group) == 1
    }
}

impl Drop for SubscriberGuard {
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

/// The group of a subscription, and whether it ends with its last consumer. Clients name their
/// links after the subscription, with a suffix after `|` if it is shared.
fn group_and_volatility_of_link(
    owner: &ConnectionOwner,
    link: &str,
) -> Result<(String, bool), AmqpError> {
    let (name, flags) = link.split_once('|').unwrap_or((link, ""));
    let client = owning_client_id(owner, link);
    let is_volatile = flags.contains("volatile");
    let suffix = if is_volatile { "|volatile" } else { "" };
    Ok((group_name(client, name, suffix)?, is_volatile))
}

/// Dashes in the client id are escaped, so group names cannot collide.
fn group_name(client: &str, name: &str, suffix: &str) -> Result<String, AmqpError> {
    let [client, name] = [client, name].map(|text| text.replace('%', "%25"));
    group_of(&format!("JMS-{}-{name}{suffix}", client.replace('-', "%2D")))
}

/// The id of the client that owns a subscription; empty for a global one.
fn owning_client_id<'a>(owner: &'a ConnectionOwner, link: &str) -> &'a str {
    let is_global = link.split_once('|').is_some_and(|(_, more)| more.starts_with("global"));
    if is_global { "" } else { &owner.container_id }
}

/// The definition of a subscription as JSON, for its group's note.
fn subscription_definition_json(owner: &ConnectionOwner, link: &str, source: &Terminus) -> String {
    let name = link.split_once('|').map_or(link, |(name, _)| name);
    let address = source.address.as_deref().unwrap_or_default();
    let note = serde_json::json!({
        "client": owning_client_id(owner, link),
        "subscription": name,
        "topic": address,
        "selector": source.selector,
        "noLocal": source.no_local,
    });
    note.to_string()
}

/// The topic in a note that a gateway wrote.
fn topic_in_definition(note: &str) -> Option<String> {
    let note: serde_json::Value = serde_json::from_str(note).ok()?;
    note.get("subscription").and(note["topic"].as_str()).map(str::to_owned)
}

/// Adds a consumer to a subscription. Creates the subscription if it is new, or if its topic or
/// selector changed.
pub(super) async fn subscribe(
    amqp: &AmqpState,
    owner: &ConnectionOwner,
    link: &str,
    source: &Terminus,
) -> Result<SubscriberGuard, AmqpError> {
    let (group, is_volatile) = group_and_volatility_of_link(owner, link)?;
    owner.authorize(amqp, Action::Subscribe, AclResource::Group(&group)).await?;
    let consumers = Arc::clone(&amqp.subscriber_counts);
    let others = {
        let mut all = consumers.lock();
        let count = all.entry(group.clone()).or_default();
        *count += 1;
        *count - 1
    };
    let guard = SubscriberGuard { consumers, group, ends_with_last_consumer: is_volatile };
    if others > 0 && !source.is_shared {
        let text = "the subscription has a consumer already";
        return Err(AmqpError::new(AmqpCondition::NotAllowed, text));
    }
    let group = &guard.group;
    let note = subscription_definition_json(owner, link, source);
    match stored_subscription_definition(amqp, group).await? {
        Some(stored) if stored == note => return Ok(guard),
        Some(stored) if topic_in_definition(&stored).is_none() => {}
        Some(_) if others > 0 || confirm_in_use_elsewhere(amqp, group).await? => {
            let text = "the subscription has consumers, with another topic or selector";
            return Err(AmqpError::new(AmqpCondition::NotAllowed, text));
        }
        Some(_) => {
            let user = &*owner.identity.user;
            tracing::info!(group, user, "a changed subscription discards its backlog");
            delete(amqp, group).await?;
        }
        None => {}
    }
    // The user creates the group, so that brokers apply its limit on groups. It needs no permission
    // to alter it.
    let admin = &owner.identity.user_client.admin;
    ringmq::gateway::create_subscription_group(admin, GroupSpec::new(&**group)).await?;
    amqp.admin.update_group(GroupSpec::new(&**group).note(note)).await?;
    Ok(guard)
}

async fn stored_subscription_definition(
    amqp: &AmqpState,
    group: &str,
) -> Result<Option<String>, AmqpError> {
    let mut found = amqp.admin.group_settings(group).await?;
    Ok(found.remove(group).map(|settings| settings.note))
}

/// Finds a subscription that a client wants to delete. Returns its group, and its source.
pub(super) async fn find_for_unsubscribe(
    amqp: &AmqpState,
    owner: &ConnectionOwner,
    link: &str,
) -> Result<(String, Option<Box<fe2o3_amqp_types::messaging::Source>>), AmqpError> {
    let (group, _) = group_and_volatility_of_link(owner, link)?;
    owner.authorize(amqp, Action::Subscribe, AclResource::Group(&group)).await?;
    if amqp.subscriber_counts.count(&group) > 0 || confirm_in_use_elsewhere(amqp, &group).await? {
        let text = "the subscription has a consumer: close it first";
        return Err(AmqpError::new(AmqpCondition::NotAllowed, text));
    }
    let note = stored_subscription_definition(amqp, &group).await?.ok_or_else(|| {
        AmqpError::new(AmqpCondition::NotFound, format!("there is no subscription {link}"))
    })?;
    let topic = topic_in_definition(&note).unwrap_or_default();
    let source = vec![
        Value::string(topic.as_str()),
        Value::Uint(2),
        Value::symbol("never"),
        Value::Null,
        Value::Null,
        Value::Null,
        Value::symbol("copy"),
    ];
    Ok((group, Value::composite(0x28, source).to_typed()?))
}

/// Deletes a volatile subscription whose last local consumer left, unless it has consumers at other
/// gateways.
pub(super) async fn delete_volatile_if_unused(
    amqp: &AmqpState,
    group: &str,
) -> Result<(), AmqpError> {
    if is_in_use_elsewhere(amqp, group).await? { Ok(()) } else { delete(amqp, group).await }
}

async fn confirm_in_use_elsewhere(amqp: &AmqpState, group: &str) -> Result<bool, AmqpError> {
    for _ in 1..IN_USE_CHECKS {
        if !is_in_use_elsewhere(amqp, group).await? {
            return Ok(false);
        }
        tokio::time::sleep(IN_USE_CHECK_INTERVAL).await;
    }
    is_in_use_elsewhere(amqp, group).await
}

/// Whether the group has a consumer that is not at this gateway.
async fn is_in_use_elsewhere(amqp: &AmqpState, group: &str) -> Result<bool, AmqpError> {
    let clients = amqp.admin.clients().await?;
    let is_elsewhere = |client: &ConnectedClient| {
        let own = Some(amqp.client.id());
        client.id.as_deref() != own && client.through.as_deref() != own && client.belongs_to(group)
    };
    Ok(clients.iter().any(is_elsewhere))
}

/// Deletes a subscription. An operator's restrictions outlive it, in an empty group.
pub(super) async fn delete(amqp: &AmqpState, group: &str) -> Result<(), AmqpError> {
    let settings = amqp.admin.group_settings(group).await?.remove(group);
    match amqp.admin.delete_group(group).await {
        // Another consumer deleted it.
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
        let one = format!("{long}1");
        let other = format!("{long}2");
        let all = [("a-b", "c"), ("a", "b-c"), ("a%2Db", "c"), ("a", "b.c"), ("a", "b%2Ec")];
        let all = all.into_iter().chain([("a", &*one), ("a", &*other)]);
        let groups: Vec<_> =
            all.map(|(client, name)| group_name(client, name, "").unwrap()).collect();
        assert_eq!(groups[..2], ["JMS-a%2Db-c", "JMS-a-b-c"]);
        assert_eq!(groups.iter().collect::<std::collections::HashSet<_>>().len(), 7, "{groups:?}");
    }
}
