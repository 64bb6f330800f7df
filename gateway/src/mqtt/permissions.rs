//! What a user may subscribe to and publish, where the gateway reads or writes for it.

use super::Mqtt;
use super::mailbox::Mailbox;
use super::names;
use super::packet::{Reason, Refusal};
use super::shared;
use crate::base::users::Identity;
use ringmq::access::User;
use std::net::IpAddr;
use std::sync::Arc;

/// Returns a topic that the user may not read, of those that a filter leads to.
fn forbidden(mqtt: &Mqtt, user: &User, filter: &str, from: IpAddr) -> Option<Arc<str>> {
    let topics = mqtt.rules.topics(shared::plain(filter));
    topics.into_iter().find(|topic| !user.may_read(topic, from))
}

async fn find(mqtt: &Mqtt, name: &str) -> ringmq::Result<Option<User>> {
    Ok(mqtt.admin.users(name).await?.into_iter().find(|user| user.name == name))
}

/// Checks that a client may subscribe with a filter.
pub(crate) async fn check_filter(
    mqtt: &Mqtt,
    identity: &Identity,
    filter: &str,
) -> Result<(), Refusal> {
    if names::is_reserved(shared::plain(filter)) {
        let text = format!("{filter} would get nothing: there are no topics that begin with $");
        return Err(Refusal::new(Reason::NotAuthorized, text));
    }
    if identity.user.is_empty() {
        return Ok(());
    }
    let user = find(mqtt, &identity.user).await;
    let user = user.map_err(|error| Refusal::new(Reason::Unspecified, error.to_string()))?;
    if let (Some(user), Some((name, plain))) = (&user, shared::parts(filter)) {
        let group = shared::group(name, plain);
        if !user.may_consume(&group, identity.address) {
            let name = &user.name;
            let text = format!(
                "user {name} may not consume as group {group}: \
                 `ringmq acl create {name} --allow subscribe --group {group}`"
            );
            return Err(Refusal::new(Reason::NotAuthorized, text));
        }
    }
    let topic = match &user {
        Some(user) => forbidden(mqtt, user, filter, identity.address),
        None => Some("".into()),
    };
    let Some(topic) = topic else { return Ok(()) };
    let name = &identity.user;
    let text = format!(
        "user {name} may not read topic {topic}: `ringmq acl create {name} --allow subscribe --topic {topic}`"
    );
    Err(Refusal::new(Reason::NotAuthorized, text))
}

/// Checks that a client may publish messages with this name, before the gateway itself writes one for it.
pub(crate) async fn check_name(
    mqtt: &Mqtt,
    identity: &Identity,
    name: &str,
) -> Result<(), Refusal> {
    let Some(place) = mqtt.rules.place(name) else { return Ok(()) };
    if identity.user.is_empty() {
        return Ok(());
    }
    let user = find(mqtt, &identity.user).await;
    let user = user.map_err(|error| Refusal::new(Reason::Unspecified, error.to_string()))?;
    if user.is_some_and(|user| user.may_write(place.topic, identity.address)) {
        return Ok(());
    }
    let (name, topic) = (&identity.user, place.topic);
    let text = format!(
        "user {name} may not write to topic {topic}: `ringmq acl create {name} --allow publish --topic {topic}`"
    );
    Err(Refusal::new(Reason::NotAuthorized, text))
}

/// Ends the connections of users that were deleted, or may not read any more what they subscribed to.
pub(crate) async fn recheck(mqtt: &Mqtt) -> ringmq::Result<()> {
    for name in mqtt.users().into_iter().filter(|name| !name.is_empty()) {
        let user = find(mqtt, &name).await?;
        let may_stay = |mailbox: &Mailbox| {
            let Some(user) = &user else { return false };
            let is_fine =
                |filter: &String| forbidden(mqtt, user, filter, mailbox.address).is_none();
            mailbox.filters().iter().all(is_fine)
        };
        mqtt.end_if(|of, mailbox| {
            let text = "the user's permissions have changed";
            (*of == *name && !may_stay(mailbox)).then(|| Refusal::new(Reason::NotAuthorized, text))
        });
    }
    Ok(())
}
