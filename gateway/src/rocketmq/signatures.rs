//! Who sends a request, with access control: the user whose secret signed it.
//!
//! Signatures are checked here, not by a broker, so that no message crosses the network twice. The
//! gateway gains nothing by that: with the cluster key it could act for any user.
//!
//! Invariants:
//! - a user or access key that was deleted counts for at most [`FRESH`];
//! - access keys come from clients, so the number of those that are remembered is limited.

use crate::base::Base;
use crate::base::users::Agent;
use crate::rocketmq::codec::signature::Signed;
use ring::digest::{SHA256, digest};
use ringmq::access::{Signer, User};
use ringmq::gateway::Holder;
use ringmq::{Error, ErrorKind};
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A broker is asked for an access key again after this time.
const FRESH: Duration = Duration::from_secs(1);
/// While no broker answers, a known access key counts for this long.
const KEPT: Duration = Duration::from_secs(30);
/// Most access keys that are remembered.
const KNOWN_MAX: usize = 10_000;

/// Who sent a request.
#[derive(Clone)]
pub(crate) struct Sender {
    pub(crate) agent: Arc<Agent>,
    /// `None`: the gateway asks nobody who he is.
    user: Option<Arc<Known>>,
    address: IpAddr,
}

impl Sender {
    /// The gateway itself.
    pub(crate) fn own(base: &Base) -> Sender {
        let address = Ipv4Addr::LOCALHOST.into();
        Sender { agent: Arc::clone(&base.own), user: None, address }
    }

    /// Whether the sender may consume for a group. Brokers check what reads messages; this is for what
    /// the gateway itself knows of groups.
    pub(crate) fn may_consume(&self, group: &str) -> bool {
        self.user.as_ref().is_none_or(|known| known.user().may_consume(group, self.address))
    }

    /// Whether the sender may answer check-backs for a producer group, in some topic or in this one.
    pub(crate) fn may_resolve(&self, group: &str, topic: Option<&str>) -> bool {
        self.user.as_deref().map(Known::user).is_none_or(|user| {
            user.may_produce(group, self.address)
                && topic.is_none_or(|topic| user.may_write(topic, self.address))
        })
    }

    /// As whom a client of this user locks queues, at every gateway.
    pub(crate) fn holder(&self, client: &str, group: &str) -> Holder {
        let user = self.user.as_ref().map_or("", |known| &known.user().name);
        // Only the id may have any character.
        let hash = digest(&SHA256, format!("{user}\n{group}\n{client}").as_bytes());
        Holder::new(hash.as_ref().first_chunk().copied().map_or(0, u128::from_be_bytes))
    }

    /// Whether both are one user, from whatever address.
    pub(crate) fn is_same_user(&self, other: &Sender) -> bool {
        let [own, other] = [self, other].map(|of| of.user.as_ref().map(|known| &known.user().name));
        own == other
    }
}

/// Why a sender is not served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unknown {
    #[error(
        "the gateway serves only clients that sign their requests: give the client an access key and its secret, which \
         `ringmq user key create USER` makes"
    )]
    Unsigned,
    #[error("no user has the access key {0}, or the signature is not made with its secret")]
    Wrong(String),
    #[error("the access key cannot be checked: {0}")]
    Cluster(#[from] Error),
}

/// What is known of an access key, or of the user for clients without one.
enum Known {
    Signer(String, Signer),
    Anonymous(User),
}

impl Known {
    fn user(&self) -> &User {
        match self {
            Known::Signer(_, signer) => signer.user(),
            Known::Anonymous(user) => user,
        }
    }
}

/// The last answer of a broker, and when it came. Locked while one is asked.
type Slot = Arc<tokio::sync::Mutex<Option<(Instant, Option<Arc<Known>>)>>>;

/// See the module.
#[derive(Default)]
pub(crate) struct Senders {
    /// By access key. Clients without one have an empty key.
    slots: Mutex<HashMap<String, Slot>>,
}

impl Senders {
    fn slots(&self) -> MutexGuard<'_, HashMap<String, Slot>> {
        self.slots.lock().expect("nothing panics with it locked")
    }

    /// Finds out who sends a request from this address.
    pub(crate) async fn find(
        &self,
        base: &Base,
        address: IpAddr,
        signed: Option<Signed<'_>>,
    ) -> Result<Sender, Unknown> {
        if !base.config.access {
            return Ok(Sender::own(base));
        }
        let key = signed.as_ref().map_or("", |signed| signed.access_key);
        if signed.is_none() && base.config.anonymous_user.is_empty() {
            return Err(Unknown::Unsigned);
        }
        let wrong = || Unknown::Wrong(key.chars().take(64).collect());
        let known = self.known(base, key).await?.ok_or_else(wrong)?;
        if let (Known::Signer(_, signer), Some(signed)) = (&*known, signed)
            && !signer.has_signed(signed.parts, &signed.signature)
        {
            return Err(wrong());
        }
        let (own, config) = (&base.client, &base.config);
        let agent = base.agents.get(own, &known.user().name, address, config).await?;
        Ok(Sender { agent, user: Some(known), address })
    }

    /// An earlier sender with the rights that it has at present. `None`: its user or key is deleted,
    /// or cannot be checked.
    pub(crate) async fn renewed(&self, base: &Base, sender: &Sender) -> Option<Sender> {
        let key = match sender.user.as_deref() {
            None => return Some(sender.clone()),
            Some(Known::Signer(key, _)) => key.as_str(),
            Some(Known::Anonymous(_)) => "",
        };
        let user = Some(self.known(base, key).await.ok()??);
        Some(Sender { user, ..sender.clone() }).filter(|renewed| renewed.is_same_user(sender))
    }

    async fn known(&self, base: &Base, key: &str) -> Result<Option<Arc<Known>>, Error> {
        let slot = {
            let mut slots = self.slots();
            if slots.len() >= KNOWN_MAX && !slots.contains_key(key) {
                slots.retain(|_, slot| {
                    slot.try_lock().map_or(true, |slot| matches!(&*slot, Some((_, Some(_)))))
                });
                if slots.len() >= KNOWN_MAX {
                    slots.clear();
                }
            }
            Arc::clone(slots.entry(key.to_owned()).or_default())
        };
        let mut slot = slot.lock().await;
        if let Some((at, known)) = &*slot
            && at.elapsed() < FRESH
        {
            return Ok(known.clone());
        }
        match ask(base, key).await {
            Ok(known) => {
                *slot = Some((Instant::now(), known.clone()));
                Ok(known)
            }
            Err(error) => match &*slot {
                Some((at, known)) if at.elapsed() < KEPT && error.is_retryable() => {
                    Ok(known.clone())
                }
                _ => Err(error),
            },
        }
    }

    /// Forgets access keys that nobody uses.
    pub(crate) fn expire(&self) {
        self.slots().retain(|_, slot| {
            let unused = |slot: &Option<(Instant, _)>| {
                slot.as_ref().is_none_or(|(at, _)| at.elapsed() > KEPT)
            };
            slot.try_lock().map_or(true, |slot| !unused(&slot))
        });
    }
}

async fn ask(base: &Base, key: &str) -> Result<Option<Arc<Known>>, Error> {
    let known = if key.is_empty() {
        let name = &base.config.anonymous_user;
        let users = base.admin.users(name).await?;
        users.into_iter().find(|user| user.name == *name).map(Known::Anonymous)
    } else {
        match base.admin.signer(key).await {
            // The cluster key has changed since the access key was made.
            Err(error) if error.kind() == ErrorKind::Denied => {
                tracing::warn!(%error, "an access key cannot be used");
                None
            }
            signer => signer?.map(|signer| Known::Signer(key.to_owned(), signer)),
        }
    };
    Ok(known.map(Arc::new))
}
