//! Lets clients in: who each is, and which session it has.
//!
//! Invariant: a client that gives up meanwhile leaves nothing behind, and cancels no will.

use super::Mqtt;
use super::client_ids::Presence;
use super::mailbox::Mailbox;
use super::packet::{Connect, Reason, Refusal};
use super::sessions::{Opened, Sessions, longest, unique};
use super::wire::Welcome;
use ringmq_gateway_base::listing::Listed;
use ringmq_gateway_base::login::Login;
use ringmq_gateway_base::passwords::Rejected;
use ringmq_gateway_base::socket::Visitor;
use ringmq_gateway_base::users::Identity;
use std::sync::Arc;
use tokio::runtime::Handle;

/// A client that was let in.
pub(crate) struct Admitted {
    pub(crate) identity: Identity,
    pub(crate) login: Option<Box<Login>>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) presence: Arc<Presence>,
    pub(crate) listed: Option<Box<Listed>>,
    pub(crate) opened: Opened,
    pub(crate) welcome: Welcome,
}

/// A client that may still give up.
struct Guest {
    mqtt: Arc<Mqtt>,
    identity: Identity,
    mailbox: Arc<Mailbox>,
    presence: Arc<Presence>,
    is_served: bool,
}

impl Drop for Guest {
    fn drop(&mut self) {
        if self.is_served {
            return;
        }
        self.mqtt.leave(&self.identity.user, &self.mailbox);
        // Without a runtime, the process ends.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(Arc::clone(&self.presence).withdraw(Arc::clone(&self.mqtt)));
        }
    }
}

/// Finds out who a client is, and what it is called. An earlier connection with the same id ends.
pub(crate) async fn admit(
    mqtt: Arc<Mqtt>,
    visitor: Visitor,
    mut connect: Box<Connect>,
) -> Result<Admitted, Refusal> {
    let (user, password) = (connect.user.as_deref(), connect.password.as_deref());
    let (user, login) = mqtt.passwords.admit(&mqtt, &visitor, user, password).await?;
    let address = visitor.address;
    let identity = Identity::for_mqtt(&mqtt, &user, address).await.map_err(Rejected::from)?;
    let assigned = match &*connect.client {
        "" => Some(format!("ringmq-{}", unique()?)),
        _ => None,
    };
    if mqtt.is_stopping() {
        return Err(Refusal::new(
            Reason::Unavailable,
            "the gateway is shutting down: connect to another one",
        ));
    }
    // A will waits no longer than its session.
    let delay = connect.will_delay.min(connect.expiry).min(longest(&mqtt.config));
    let will = connect.will.take().map(|will| (will, delay));
    let client = assigned.as_ref().unwrap_or(&connect.client);
    let mailbox = mqtt.join(&identity.user, client, address, connect.receive_max);
    let owner = mqtt.accounts.owner(&identity.user).map(|owner| owner.stamp);
    let presence = mqtt.presences.join(&identity, &mailbox, will, owner);
    let mut guest = Guest { mqtt, identity, mailbox, presence, is_served: false };
    let Guest { mqtt, identity, mailbox, presence, .. } = &guest;
    // Together, because each may wait for a gateway that died.
    let opening = Sessions::open(mqtt, identity, mailbox, &connect);
    let (opened, ()) = tokio::join!(opening, presence.claim(mqtt, connect.is_clean));
    let mut opened = opened?;
    let listed = mqtt.listing.add(client, identity, ("mqtt", connect.version));
    let (identity, mailbox, presence) =
        (identity.clone(), Arc::clone(mailbox), Arc::clone(presence));
    let welcome = Welcome { assigned, is_present: opened.is_present, expiry: opened.expiry };
    presence.admit();
    opened.serve();
    guest.is_served = true;
    Ok(Admitted { identity, login, mailbox, presence, listed, opened, welcome })
}
