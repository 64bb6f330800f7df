//! What a user may subscribe to and publish, where the gateway reads or writes for it.

use super::Mqtt;
use super::mailbox::Mailbox;
use super::names;
use super::packet::{Reason, Refusal};
use super::shared;
use crate::base::login::Login;
use crate::base::users::Identity;
use ringmq_access::{Action, Resource, User};
use std::net::IpAddr;

fn require(
    user: &User,
    action: Action,
    resource: Resource<'_>,
    from: IpAddr,
) -> Result<(), Refusal> {
    if user.may(action, resource, from) {
        return Ok(());
    }
    let (name, right) = (&user.name, action.name());
    let verb = match (action, resource) {
        (Action::Publish, _) => "write to",
        (_, Resource::Group(_)) => "consume as",
        _ => "read",
    };
    let text = format!(
        "user {name} may not {verb} {resource}: `ringmq acl create {name} --allow {right} --{resource}`"
    );
    Err(Refusal::new(Reason::NotAuthorized, text))
}

fn may_subscribe(mqtt: &Mqtt, user: &User, filter: &str, from: IpAddr) -> Result<(), Refusal> {
    if let Some((name, plain)) = shared::parts(filter) {
        require(user, Action::Subscribe, Resource::Group(&shared::group(name, plain)), from)?;
    }
    let topics = mqtt.rules.topics(shared::plain(filter));
    topics.iter().try_for_each(|it| require(user, Action::Subscribe, Resource::of_topic(it), from))
}

/// Judges the user of a client. Only the newest rules refuse it: a session loses what it may not subscribe to.
async fn check(
    mqtt: &Mqtt,
    identity: &Identity,
    judge: impl Fn(&User) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    let deleted = || Refusal::new(Reason::NotAuthorized, "the user was deleted");
    let judged = || judge(&*mqtt.accounts.user(&identity.user).ok_or_else(deleted)?);
    if identity.user.is_empty() || judged().is_ok() {
        return Ok(());
    }
    let refreshed = Box::pin(mqtt.accounts.refresh()).await;
    refreshed.map_err(|error| Refusal::new(Reason::Unspecified, error.to_string()))?;
    judged()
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
    check(mqtt, identity, |user| may_subscribe(mqtt, user, filter, identity.address)).await
}

/// Checks that a client may publish messages with this name, before the gateway itself writes one for it.
pub(crate) async fn check_name(
    mqtt: &Mqtt,
    identity: &Identity,
    name: &str,
) -> Result<(), Refusal> {
    let Some(place) = mqtt.rules.place(name) else { return Ok(()) };
    let topic = Resource::of_topic(place.topic);
    check(mqtt, identity, |user| require(user, Action::Publish, topic, identity.address)).await
}

/// Checks that a client may stay connected, with what it has subscribed to.
pub(crate) fn recheck(mqtt: &Mqtt, login: &Login, mailbox: &Mailbox) -> Result<(), Refusal> {
    let user = login.user().map_err(|why| Refusal::new(Reason::NotAuthorized, why))?;
    mailbox.filters().iter().try_for_each(|it| may_subscribe(mqtt, &user, it, mailbox.address))
}
