//! Who a client is. With access control, it sends the name and password of a user of the cluster, and a
//! broker says whether they are right. Everything else that the client does then has the rights of that user.
//!
//! Invariants:
//! - passwords are not kept: an answer is remembered under a hash that only this process can make;
//! - a right password counts for at most [`FRESH`];
//! - one client that tries passwords does not keep others out: brokers count failures by address, and see
//!   only that of the gateway.

use super::mailbox::Mailbox;
use super::packet::{Reason, Refusal};
use super::shared;
use crate::agents::Agent;
use crate::gateway::Gateway;
use ring::{hmac, rand};
use ringmq::access::User;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A broker is asked again for a right password after this time.
const FRESH: Duration = Duration::from_secs(1);
/// And for a wrong one after this time.
const WRONG: Duration = Duration::from_secs(5);
/// Wrong passwords that an address may try in this time.
const FAILURES_MAX: u32 = 3;
/// Most answers, and most addresses, that are remembered.
const KNOWN_MAX: usize = 10_000;

/// A client that was let in.
#[derive(Clone)]
pub(crate) struct Identity {
    pub(crate) agent: Arc<Agent>,
    /// Empty: the gateway asks nobody who he is.
    pub(crate) user: Arc<str>,
    pub(crate) address: IpAddr,
}

impl Identity {
    /// Returns the identity of an authenticated user. An empty name stands for the gateway itself.
    pub(crate) async fn of(
        gateway: &Gateway,
        user: &str,
        address: IpAddr,
    ) -> Result<Identity, Refusal> {
        let agent = match user {
            "" => Ok(Arc::clone(&gateway.own)),
            user => gateway.agents.get(&gateway.client, user, address, &gateway.config).await,
        };
        let agent = agent.map_err(|error| Refusal::new(Reason::Unavailable, error.to_string()))?;
        Ok(Identity { agent, user: user.into(), address })
    }
}

/// The last answer of a broker, and when it came. Locked while one is asked.
type Slot = Arc<tokio::sync::Mutex<Option<(Instant, bool)>>>;

/// See the module.
pub(crate) struct Logins {
    key: hmac::Key,
    /// By the hash of name and password.
    slots: Mutex<HashMap<Vec<u8>, Slot>>,
    /// By address, since when wrong passwords are counted.
    failures: Mutex<HashMap<IpAddr, (Instant, u32)>>,
}

impl Logins {
    pub(crate) fn new() -> anyhow::Result<Logins> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &rand::SystemRandom::new());
        let key = key.map_err(|_| anyhow::anyhow!("the host has no random numbers"))?;
        Ok(Logins { key, slots: Mutex::default(), failures: Mutex::default() })
    }

    fn failures(&self) -> MutexGuard<'_, HashMap<IpAddr, (Instant, u32)>> {
        self.failures.lock().expect("nothing panics with it locked")
    }

    /// Finds out who a client is.
    pub(crate) async fn admit(
        &self,
        gateway: &Gateway,
        address: IpAddr,
        user: Option<&str>,
        password: Option<&[u8]>,
    ) -> Result<Identity, Refusal> {
        if !gateway.config.access {
            return Identity::of(gateway, "", address).await;
        }
        let anonymous = &gateway.config.anonymous_user;
        let user = match (user, password) {
            (Some(user), Some(password)) => {
                self.check(gateway, address, user, password).await?;
                user
            }
            (None, None) if !anonymous.is_empty() => anonymous.as_str(),
            _ => {
                let text =
                    "the gateway serves only users of the cluster: send a name and a password";
                return Err(Refusal::new(Reason::NotAuthorized, text));
            }
        };
        Identity::of(gateway, user, address).await
    }

    /// Fails unless this is the password of the user.
    async fn check(
        &self,
        gateway: &Gateway,
        address: IpAddr,
        user: &str,
        password: &[u8],
    ) -> Result<(), Refusal> {
        let wrong = || Refusal::new(Reason::BadPassword, "wrong name or password");
        let Ok(password) = std::str::from_utf8(password) else { return Err(wrong()) };
        let counted = self.failures().get(&address).copied();
        if counted.is_some_and(|(since, count)| since.elapsed() < FRESH && count >= FAILURES_MAX) {
            let text = "too many wrong passwords came from this address: wait for a second";
            return Err(Refusal::new(Reason::Busy, text));
        }
        // A name has no NUL.
        let hash = hmac::sign(&self.key, format!("{user}\0{password}").as_bytes());
        let slot = self.slot(hash.as_ref());
        let mut slot = slot.lock().await;
        let is_right = match &*slot {
            Some((at, true)) if at.elapsed() < FRESH => true,
            Some((at, false)) if at.elapsed() < WRONG => return Err(wrong()),
            _ => {
                let asked = gateway.admin.has_password(user, password).await;
                asked.map_err(|error| Refusal::new(Reason::Unavailable, error.to_string()))?
            }
        };
        *slot = Some((Instant::now(), is_right));
        if is_right {
            return Ok(());
        }
        let mut failures = self.failures();
        if failures.len() >= KNOWN_MAX {
            failures.retain(|_, (since, _)| since.elapsed() < FRESH);
        }
        let (since, count) = failures.entry(address).or_insert((Instant::now(), 0));
        if since.elapsed() >= FRESH {
            (*since, *count) = (Instant::now(), 0);
        }
        *count += 1;
        Err(wrong())
    }

    fn slot(&self, hash: &[u8]) -> Slot {
        let mut slots = self.slots.lock().expect("nothing panics with it locked");
        if slots.len() >= KNOWN_MAX && !slots.contains_key(hash) {
            let is_known = |slot: &Slot| {
                slot.try_lock()
                    .map_or(true, |slot| slot.is_some_and(|(at, _)| at.elapsed() < WRONG))
            };
            slots.retain(|_, slot| is_known(slot));
            if slots.len() >= KNOWN_MAX {
                slots.clear();
            }
        }
        Arc::clone(slots.entry(hash.to_vec()).or_default())
    }
}

/// Returns a topic that the user may not read, of those that a filter leads to.
fn forbidden(gateway: &Gateway, user: &User, filter: &str, from: IpAddr) -> Option<Arc<str>> {
    let topics = gateway.mqtt.rules.topics(shared::plain(filter));
    topics.into_iter().find(|topic| !user.may_read(topic, from))
}

async fn find(gateway: &Gateway, name: &str) -> ringmq::Result<Option<User>> {
    Ok(gateway.admin.users(name).await?.into_iter().find(|user| user.name == name))
}

/// Checks that a client may subscribe with a filter.
pub(crate) async fn check_filter(
    gateway: &Gateway,
    identity: &Identity,
    filter: &str,
) -> Result<(), Refusal> {
    if identity.user.is_empty() {
        return Ok(());
    }
    let user = find(gateway, &identity.user).await;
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
        Some(user) => forbidden(gateway, user, filter, identity.address),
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
    gateway: &Gateway,
    identity: &Identity,
    name: &str,
) -> Result<(), Refusal> {
    let Some(place) = gateway.mqtt.rules.place(name) else { return Ok(()) };
    if identity.user.is_empty() {
        return Ok(());
    }
    let user = find(gateway, &identity.user).await;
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
pub(crate) async fn recheck(gateway: &Gateway) -> ringmq::Result<()> {
    for name in gateway.mqtt.users().into_iter().filter(|name| !name.is_empty()) {
        let user = find(gateway, &name).await?;
        let may_stay = |mailbox: &Mailbox| {
            let Some(user) = &user else { return false };
            let is_fine =
                |filter: &String| forbidden(gateway, user, filter, mailbox.address).is_none();
            mailbox.filters().iter().all(is_fine)
        };
        gateway.mqtt.end_if(|of, mailbox| {
            let text = "the user's permissions have changed";
            (*of == *name && !may_stay(mailbox)).then(|| Refusal::new(Reason::NotAuthorized, text))
        });
    }
    Ok(())
}
