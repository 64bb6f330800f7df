//! Who a client is. With access control, it sends the name and password of a user of the cluster, and a
//! broker says whether they are right. Everything else that the client does then has the rights of that user.
//!
//! Invariants:
//! - passwords are not kept: an answer is remembered under a hash that only this process can make;
//! - a right password counts for at most [`FRESH`];
//! - one client that tries passwords does not keep others out: brokers count failures by address, and see
//!   only that of the gateway.

use super::Base;
use super::users::Identity;
use ring::{hmac, rand};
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

/// Why a client is not let in.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejected {
    #[error("the gateway serves only users of the cluster: send a name and a password")]
    Anonymous,
    #[error("wrong name or password")]
    Wrong,
    #[error("too many wrong passwords came from this address: wait for a second")]
    Throttled,
    #[error(transparent)]
    Cluster(#[from] ringmq::Error),
}

/// The last answer of a broker, and when it came. Locked while one is asked.
type Slot = Arc<tokio::sync::Mutex<Option<(Instant, bool)>>>;

/// See the module.
pub(crate) struct Passwords {
    key: hmac::Key,
    /// By the hash of name and password.
    slots: Mutex<HashMap<Vec<u8>, Slot>>,
    /// By address, since when wrong passwords are counted.
    failures: Mutex<HashMap<IpAddr, (Instant, u32)>>,
}

impl Passwords {
    pub(crate) fn new() -> anyhow::Result<Passwords> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &rand::SystemRandom::new());
        let key = key.map_err(|_| anyhow::anyhow!("the host has no random numbers"))?;
        Ok(Passwords { key, slots: Mutex::default(), failures: Mutex::default() })
    }

    fn failures(&self) -> MutexGuard<'_, HashMap<IpAddr, (Instant, u32)>> {
        self.failures.lock().expect("nothing panics with it locked")
    }

    /// Finds out who a client is.
    pub(crate) async fn admit(
        &self,
        base: &Base,
        address: IpAddr,
        user: Option<&str>,
        password: Option<&[u8]>,
    ) -> Result<Identity, Rejected> {
        if !base.config.access {
            return Ok(Identity::of(base, "", address).await?);
        }
        let anonymous = &base.config.anonymous_user;
        let user = match (user, password) {
            (Some(user), Some(password)) => {
                self.check(base, address, user, password).await?;
                user
            }
            (None, None) if !anonymous.is_empty() => anonymous.as_str(),
            _ => return Err(Rejected::Anonymous),
        };
        Ok(Identity::of(base, user, address).await?)
    }

    /// Fails unless this is the password of the user.
    async fn check(
        &self,
        base: &Base,
        address: IpAddr,
        user: &str,
        password: &[u8],
    ) -> Result<(), Rejected> {
        let Ok(password) = std::str::from_utf8(password) else { return Err(Rejected::Wrong) };
        let counted = self.failures().get(&address).copied();
        if counted.is_some_and(|(since, count)| since.elapsed() < FRESH && count >= FAILURES_MAX) {
            return Err(Rejected::Throttled);
        }
        // A name has no NUL.
        let hash = hmac::sign(&self.key, format!("{user}\0{password}").as_bytes());
        let slot = self.slot(hash.as_ref());
        let mut slot = slot.lock().await;
        let is_right = match &*slot {
            Some((at, true)) if at.elapsed() < FRESH => return Ok(()),
            Some((at, false)) if at.elapsed() < WRONG => return Err(Rejected::Wrong),
            _ => base.admin.has_password(user, password).await?,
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
        Err(Rejected::Wrong)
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
