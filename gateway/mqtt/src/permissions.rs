//! What a user may subscribe to and publish.
//!
//! Invariants:
//! - an ACL rule for the MQTT topic or one for the topic that it maps to allows it, and either can
//!   deny it;
//! - brokers do not know MQTT topics, so every message and every subscription is authorized here.

use super::MqttGateway;
use super::mailbox::ClientMailbox;
use super::packet::{MqttRejection, MqttSubscription, ReasonCode};
use super::shared;
use super::topic_names;
use ringmq_access::mqtt::{MqttAclDecision, MqttPrincipal};
use ringmq_access::{AccessError, AclResource, Action, ResourcePattern, authorization, rule};
use ringmq_gateway_base::login::UserLogin;
use ringmq_gateway_base::users::AuthenticatedClient;
use std::sync::Arc;

fn not_authorized(denial: AccessError) -> MqttRejection {
    MqttRejection::permanent(ReasonCode::NotAuthorized, denial.to_string())
}

/// Authorizes an action on an MQTT topic or filter that maps to `topics`.
fn authorize(
    device: MqttPrincipal<'_>,
    action: Action,
    filter: &str,
    topics: &[Arc<str>],
) -> Result<(), MqttRejection> {
    let MqttPrincipal { user, address, .. } = device;
    let denied = |advice: String| {
        let user = user.name.as_str().into();
        let resource = format!("MQTT topic {filter}").into();
        let action = action.name();
        let advice = advice.into();
        not_authorized(AccessError::Denied { user, action, resource, advice, address })
    };
    let is_allowed = match device.authorize(action, filter) {
        MqttAclDecision::DeniedByRule(at) => {
            return Err(denied(authorization::advice_on_denial(user, at)));
        }
        verdict => verdict == MqttAclDecision::Allowed,
    };
    for topic in topics.iter().map(|topic| AclResource::for_topic(topic)) {
        let is_denied = || rule::denying_rule_index(&user.rules, action, topic, address).is_some();
        if is_allowed && !is_denied() || user.is_allowed(action, topic, address) {
            continue;
        }
        if is_denied() {
            return authorization::require_permission(user, action, topic, address)
                .map_err(not_authorized);
        }
        let name = &user.name;
        let right = action.name();
        let subject = ResourcePattern::MqttTopic(filter.to_owned());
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

fn authorize_subscription(
    mqtt: &MqttGateway,
    device: MqttPrincipal<'_>,
    filter: &str,
) -> Result<(), MqttRejection> {
    if let Some((name, plain)) = shared::split_filter(filter) {
        let group = AclResource::Group(&shared::group_name(name, plain));
        authorization::require_permission(device.user, Action::Subscribe, group, device.address)
            .map_err(not_authorized)?;
    }
    let filter = shared::plain_filter(filter);
    authorize(device, Action::Subscribe, filter, &mqtt.mappings.topics_for_filter(filter))
}

/// Runs an ACL check, and refreshes the ACLs before it rejects, because a session suspends what it
/// may not subscribe to.
async fn check_with_refresh(
    mqtt: &MqttGateway,
    identity: &AuthenticatedClient,
    client_id: &str,
    check: impl Fn(MqttPrincipal<'_>) -> Result<(), MqttRejection>,
) -> Result<(), MqttRejection> {
    let run_check = || {
        let user = mqtt.accounts.user(&identity.user);
        let user = user
            .ok_or_else(|| MqttRejection::new(ReasonCode::NotAuthorized, "the user was deleted"))?;
        check(MqttPrincipal { user: &user, client_id, address: identity.address })
    };
    if identity.user.is_empty() || run_check().is_ok() {
        return Ok(());
    }
    let refreshed = Box::pin(mqtt.accounts.refresh()).await;
    refreshed.map_err(|error| MqttRejection::new(ReasonCode::Unspecified, error.to_string()))?;
    run_check()
}

/// Checks that a client may subscribe with a filter.
pub(crate) async fn check_subscribe(
    mqtt: &MqttGateway,
    identity: &AuthenticatedClient,
    client_id: &str,
    filter: &str,
) -> Result<(), MqttRejection> {
    let plain = shared::plain_filter(filter);
    if topic_names::is_reserved(plain) && !topic_names::is_bridge_state_topic(plain) {
        let text =
            format!("{filter} would get nothing: of $ topics, only $SYS/broker/connection/# exist");
        return Err(MqttRejection::new(ReasonCode::NotAuthorized, text));
    }
    check_with_refresh(mqtt, identity, client_id, |device| {
        authorize_subscription(mqtt, device, filter)
    })
    .await
}

/// Checks that a client may publish to this MQTT topic.
pub(crate) async fn check_publish(
    mqtt: &MqttGateway,
    identity: &AuthenticatedClient,
    client_id: &str,
    name: &str,
) -> Result<(), MqttRejection> {
    check_with_refresh(mqtt, identity, client_id, |device| {
        // Without a mapping, the message is rejected later for that reason.
        let Some(target) = mqtt.mappings.resolve(name) else { return Ok(()) };
        authorize(device, Action::Publish, name, std::slice::from_ref(target.topic))
    })
    .await
}

/// Checks that a client may stay connected, with what it has subscribed to. Returns its suspended
/// subscriptions that are allowed again.
pub(crate) fn reauthorize_subscriptions(
    mqtt: &MqttGateway,
    login: &UserLogin,
    mailbox: &ClientMailbox,
) -> Result<Vec<MqttSubscription>, MqttRejection> {
    let user =
        login.user().map_err(|reason| MqttRejection::new(ReasonCode::NotAuthorized, reason))?;
    let device =
        MqttPrincipal { user: &user, client_id: mailbox.client_id(), address: mailbox.address };
    mailbox.filters().iter().try_for_each(|filter| authorize_subscription(mqtt, device, filter))?;
    let suspended = mailbox.suspended_subscriptions().into_iter();
    Ok(suspended
        .filter(|subscription| authorize_subscription(mqtt, device, &subscription.filter).is_ok())
        .collect())
}
