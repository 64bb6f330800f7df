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
    pub(crate) client_id_claim: Arc<ClientIdClaim>,
    pub(crate) client_list_entry: Option<Box<ListedClient>>,
    pub(crate) session: OpenSession,
    pub(crate) conn_ack: ConnAck,
}

/// Undoes a client's registration if it is dropped before the admission completes.
struct AdmissionRollbackGuard {
    mqtt: Arc<MqttGateway>,
    identity: AuthenticatedClient,
    mailbox: Arc<ClientMailbox>,
    client_id_claim: Arc<ClientIdClaim>,
    is_admitted: bool,
}

impl Drop for AdmissionRollbackGuard {
    fn drop(&mut self) {
        if self.is_admitted {
            return;
        }
        self.mqtt.unregister_client(&self.identity.user, &self.mailbox);
        // Without a runtime, the process ends.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(Arc::clone(&self.client_id_claim).withdraw(Arc::clone(&self.mqtt)));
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
    let assigned = match &*connect.client_id {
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
    let delay =
        connect.will_delay_s.min(connect.session_expiry_s).min(max_expiry_secs(&mqtt.config));
    let will = connect.will.take().map(|will| (will, delay));
    let client = assigned.as_ref().unwrap_or(&connect.client_id);
    let mailbox = mqtt.register_client(&identity.user, client, address, connect.receive_max);
    let owner = mqtt.accounts.storage_owner(&identity.user).map(|owner| owner.user_change_stamp);
    let presence = mqtt.client_ids.register(&identity, &mailbox, will, owner);
    let mut pending = AdmissionRollbackGuard {
        mqtt,
        identity,
        mailbox,
        client_id_claim: presence,
        is_admitted: false,
    };
    let AdmissionRollbackGuard { mqtt, identity, mailbox, client_id_claim: presence, .. } =
        &pending;
    // Concurrently, because each may wait for a gateway that died.
    let opening = SessionStore::open(mqtt, identity, mailbox, &connect);
    let (opened, ()) = tokio::join!(opening, presence.claim(mqtt, connect.clean_start));
    let mut opened = opened?;
    let listed = mqtt.client_listing.add(client, identity, "mqtt", connect.version);
    let identity = identity.clone();
    let mailbox = Arc::clone(mailbox);
    let presence = Arc::clone(presence);
    let conn_ack = ConnAck {
        assigned_client_id: assigned,
        session_present: opened.session_present,
        session_expiry_s: opened.expiry_s,
    };
    presence.mark_admitted();
    opened.disarm_guard();
    pending.is_admitted = true;
    Ok(AdmittedClient {
        identity,
        login,
        mailbox,
        client_id_claim: presence,
        client_list_entry: listed,
        session: opened,
        conn_ack,
    })
}
