//! Handles CONNECT: authenticates a client, and opens its session.
//!
//! Invariant: a client that gives up meanwhile leaves nothing behind, and cancels no will.

use super::MqttGateway;
use super::client_ids::ClientIdClaim;
use super::mailbox::ClientMailbox;
use super::packet::{ConnectPacket, MqttRejection, ReasonCode};
use super::session_store::{OpenSession, SessionStore, max_expiry_secs, random_id};
use super::wire::ConnAck;
use ringmq_gateway_base::listing::ListedClient;
use ringmq_gateway_base::login::UserLogin;
use ringmq_gateway_base::passwords::LoginError;
use ringmq_gateway_base::socket::PeerIdentity;
use ringmq_gateway_base::users::AuthenticatedClient;
use std::sync::Arc;
use tokio::runtime::Handle;

/// A client whose CONNECT was accepted, with its session.
pub(crate) struct AdmittedClient {
    pub(crate) identity: AuthenticatedClient,
    pub(crate) login: Option<Box<UserLogin>>,
    pub(crate) mailbox: Arc<ClientMailbox>,
    pub(crate) presence: Arc<ClientIdClaim>,
    pub(crate) listing: Option<Box<ListedClient>>,
    pub(crate) session: OpenSession,
    pub(crate) conn_ack: ConnAck,
}

/// Undoes a client's registration if it is dropped before the admission completes.
struct AdmissionGuard {
    mqtt: Arc<MqttGateway>,
    identity: AuthenticatedClient,
    mailbox: Arc<ClientMailbox>,
    presence: Arc<ClientIdClaim>,
    is_admitted: bool,
}

impl Drop for AdmissionGuard {
    fn drop(&mut self) {
        if self.is_admitted {
            return;
        }
        self.mqtt.unregister_client(&self.identity.user, &self.mailbox);
        // Without a runtime, the process ends.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(Arc::clone(&self.presence).withdraw(Arc::clone(&self.mqtt)));
        }
    }
}

/// Authenticates a client, assigns a client id if it has none, and opens its session. An earlier
/// connection with the same id ends.
pub(crate) async fn admit(
    mqtt: Arc<MqttGateway>,
    peer: PeerIdentity,
    mut connect: Box<ConnectPacket>,
) -> Result<AdmittedClient, MqttRejection> {
    let user = connect.user.as_deref();
    let password = connect.password.as_deref();
    let (user, login) = mqtt.passwords.authenticate(&mqtt, &peer, user, password).await?;
    let address = peer.address;
    let identity =
        AuthenticatedClient::for_mqtt(&mqtt, &user, address).await.map_err(LoginError::from)?;
    let assigned = match &*connect.client {
        "" => Some(format!("ringmq-{}", random_id()?)),
        _ => None,
    };
    if mqtt.is_stopping() {
        return Err(MqttRejection::new(
            ReasonCode::Unavailable,
            "the gateway is shutting down: connect to another one",
        ));
    }
    // A will waits no longer than its session.
    let delay = connect.will_delay.min(connect.expiry).min(max_expiry_secs(&mqtt.config));
    let will = connect.will.take().map(|will| (will, delay));
    let client = assigned.as_ref().unwrap_or(&connect.client);
    let mailbox = mqtt.register_client(&identity.user, client, address, connect.receive_max);
    let owner = mqtt.accounts.owner(&identity.user).map(|owner| owner.stamp);
    let presence = mqtt.presences.register(&identity, &mailbox, will, owner);
    let mut pending = AdmissionGuard { mqtt, identity, mailbox, presence, is_admitted: false };
    let AdmissionGuard { mqtt, identity, mailbox, presence, .. } = &pending;
    // Concurrently, because each may wait for a gateway that died.
    let opening = SessionStore::open(mqtt, identity, mailbox, &connect);
    let (opened, ()) = tokio::join!(opening, presence.claim(mqtt, connect.is_clean));
    let mut opened = opened?;
    let listed = mqtt.listing.add(client, identity, "mqtt", connect.version);
    let identity = identity.clone();
    let mailbox = Arc::clone(mailbox);
    let presence = Arc::clone(presence);
    let conn_ack = ConnAck {
        assigned_client_id: assigned,
        is_present: opened.is_present,
        expiry: opened.expiry,
    };
    presence.mark_admitted();
    opened.disarm_guard();
    pending.is_admitted = true;
    Ok(AdmittedClient {
        identity,
        login,
        mailbox,
        presence,
        listing: listed,
        session: opened,
        conn_ack,
    })
}
