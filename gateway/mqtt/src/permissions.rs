//! What a user may subscribe to and publish.
//!
//! Invariants:
//! - a rule for the MQTT topic or one for the topic that it maps to allows it, and either can deny it;
//! - brokers do not know MQTT topics, so every message and every subscription is judged here.

use super::Mqtt;
use super::mailbox::Mailbox;
use super::names;
use super::packet::{Reason, Refusal, Wanted};
use super::shared;
use ringmq_access::mqtt::{Device, Verdict};
use ringmq_access::{Action, Refused, Resource, Subject, gate, rule};
use ringmq_gateway_base::login::Login;
use ringmq_gateway_base::users::Identity;
use std::sync::Arc;

fn refusal(refused: Refused) -> Refusal {
    Refusal::permanent(Reason::NotAuthorized, refused.to_string())
}

/// Judges an MQTT topic or a filter, whose messages are in these topics.
fn require(
    device: Device<'_>,
    action: Action,
    filter: &str,
    topics: &[Arc<str>],
) -> Result<(), Refusal> {
    let Device { user, address, .. } = device;
    let denied = |advice: String| {
        let (user, resource) = (user.name.as_str().into(), format!("MQTT topic {filter}").into());
        let (action, advice) = (action.name(), advice.into());
        refusal(Refused::Denied { user, action, resource, advice, address })
    };
    let is_allowed = match device.judge(action, filter) {
        Verdict::Denied(at) => return Err(denied(gate::advice_on_denial(user, at))),
        verdict => verdict == Verdict::Allowed,
    };
    for topic in topics.iter().map(|topic| Resource::of_topic(topic)) {
        let is_denied = || rule::denial(&user.rules, action, topic, address).is_some();
        if is_allowed && !is_denied() || user.may(action, topic, address) {
            continue;
        }
        if is_denied() {
            return gate::require(user, action, topic, address).map_err(refusal);
        }
        let (name, right, subject) =
            (&user.name, action.name(), Subject::MqttTopic(filter.to_owned()));
        let note = match device.client_id.contains(['/', '+', '#']) {
            true => "ACLs with ${clientid} do not apply to a client id with /, + or #. ",
            false => "",
        };
        return Err(denied(format!(
            "{note}An administrator can allow it: `ringmq acl create {name} --allow {right} {subject}`, or \
             with `--{topic}` for all MQTT topics there"
        )));
    }
    Ok(())
}

fn may_subscribe(mqtt: &Mqtt, device: Device<'_>, filter: &str) -> Result<(), Refusal> {
    if let Some((name, plain)) = shared::parts(filter) {
        let group = Resource::Group(&shared::group(name, plain));
        gate::require(device.user, Action::Subscribe, group, device.address).map_err(refusal)?;
    }
    let filter = shared::plain(filter);
    require(device, Action::Subscribe, filter, &mqtt.rules.topics(filter))
}

/// Judges a client. Only the newest rules refuse it: a session suspends what it may not subscribe to.
async fn check(
    mqtt: &Mqtt,
    (identity, client_id): (&Identity, &str),
    judge: impl Fn(Device<'_>) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    let judged = || {
        let user = mqtt.accounts.user(&identity.user);
        let user =
            user.ok_or_else(|| Refusal::new(Reason::NotAuthorized, "the user was deleted"))?;
        judge(Device { user: &user, client_id, address: identity.address })
    };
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
    client: (&Identity, &str),
    filter: &str,
) -> Result<(), Refusal> {
    let plain = shared::plain(filter);
    if names::is_reserved(plain) && !names::is_bridge_state(plain) {
        let text =
            format!("{filter} would get nothing: of $ topics, only $SYS/broker/connection/# exist");
        return Err(Refusal::new(Reason::NotAuthorized, text));
    }
    check(mqtt, client, |device| may_subscribe(mqtt, device, filter)).await
}

/// Checks that a client may publish to this MQTT topic.
pub(crate) async fn check_name(
    mqtt: &Mqtt,
    client: (&Identity, &str),
    name: &str,
) -> Result<(), Refusal> {
    check(mqtt, client, |device| {
        // Without a mapping, the message is refused for that.
        let Some(place) = mqtt.rules.place(name) else { return Ok(()) };
        require(device, Action::Publish, name, std::slice::from_ref(place.topic))
    })
    .await
}

/// Checks that a client may stay connected, with what it has subscribed to. Returns its suspended
/// subscriptions that are allowed again.
pub(crate) fn recheck(
    mqtt: &Mqtt,
    login: &Login,
    mailbox: &Mailbox,
) -> Result<Vec<Wanted>, Refusal> {
    let user = login.user().map_err(|why| Refusal::new(Reason::NotAuthorized, why))?;
    let device = Device { user: &user, client_id: mailbox.client(), address: mailbox.address };
    mailbox.filters().iter().try_for_each(|filter| may_subscribe(mqtt, device, filter))?;
    let suspended = mailbox.suspended().into_iter();
    Ok(suspended.filter(|wanted| may_subscribe(mqtt, device, &wanted.filter).is_ok()).collect())
}
