//! Who sends a request, with access control: the user whose secret signed it, or whose certificate its
//! connection has.
//!
//! Signatures are checked here, not by a broker, so that no message crosses the network twice. The
//! gateway gains nothing by that: with the cluster key it could act for any user.
//!
//! Invariant: a connection counts once against the quota of each user that sends on it.

use crate::codec::signature::Signed;
use ring::digest::{SHA256, digest};
use ringmq::Error;
use ringmq::gateway::Holder;
use ringmq_access::certificates::no_user;
use ringmq_access::quotas::Seat;
use ringmq_access::{Action, Refused, Resource, User, gate};
use ringmq_gateway_base::Base;
use ringmq_gateway_base::accounts::Unavailable;
use ringmq_gateway_base::socket::Visitor;
use ringmq_gateway_base::users::Agent;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard};

/// Who sent a request.
#[derive(Clone)]
pub(crate) struct Sender {
    pub(crate) agent: Arc<Agent>,
    /// `None`: the gateway asks nobody who he is.
    user: Option<Arc<User>>,
    /// The one that signed it.
    access_key: Option<Arc<str>>,
    address: IpAddr,
}

impl Sender {
    /// The gateway itself.
    pub(crate) fn own(base: &Base) -> Sender {
        let address = Ipv4Addr::LOCALHOST.into();
        Sender { agent: Arc::clone(&base.own), user: None, access_key: None, address }
    }

    fn may(&self, action: Action, resource: Resource<'_>) -> bool {
        self.user.as_ref().is_none_or(|user| user.may(action, resource, self.address))
    }

    pub(crate) fn may_see(&self, topic: &str) -> bool {
        self.may(Action::Get, Resource::of_topic(topic))
    }

    /// Empty without access control.
    pub(crate) fn user_name(&self) -> &str {
        self.user.as_ref().map_or("", |user| &user.name)
    }

    /// Checks that the sender may do this with a topic, before the gateway uses its own rights. Only the
    /// newest rules deny it, and the error is the same whether the topic exists or not.
    pub(crate) async fn require(
        &self,
        base: &Base,
        action: Action,
        topic: &str,
    ) -> Result<(), Unknown> {
        let resource = Resource::of_topic(topic);
        if self.may(action, resource) {
            return Ok(());
        }
        Box::pin(base.accounts.refresh()).await?;
        let user = base.accounts.user(self.user_name()).ok_or(Unknown::Revoked)?;
        Ok(gate::require(&user, action, resource, self.address)?)
    }

    /// Whether the sender may consume for a group. Brokers check what reads messages; this is for what
    /// the gateway itself knows of groups.
    pub(crate) fn may_consume(&self, group: &str) -> bool {
        self.may(Action::Subscribe, Resource::Group(group))
    }

    /// Whether the sender may answer check-backs for a producer group, in some topic or in this one.
    pub(crate) fn may_resolve(&self, group: &str, topic: Option<&str>) -> bool {
        self.may(Action::Publish, Resource::Group(group))
            && topic.is_none_or(|topic| self.may(Action::Publish, Resource::of_topic(topic)))
    }

    /// As whom a client of this user locks queues, at every gateway.
    pub(crate) fn holder(&self, client: &str, group: &str) -> Holder {
        let user = self.user_name();
        // Only the id may have any character.
        let hash = digest(&SHA256, format!("{user}\n{group}\n{client}").as_bytes());
        Holder::new(hash.as_ref().first_chunk().copied().map_or(0, u128::from_be_bytes))
    }

    /// Whether both are one user, from whatever address.
    pub(crate) fn is_same_user(&self, other: &Sender) -> bool {
        let [own, other] = [self, other].map(|of| of.user.as_ref().map(|user| &user.name));
        own == other
    }

    /// The same sender with the rights that it has at present. `None`: its user or key is deleted.
    pub(crate) fn renewed(&self, base: &Base) -> Option<Sender> {
        let Some(earlier) = &self.user else { return Some(self.clone()) };
        let user = base.accounts.user(&earlier.name).filter(|user| self.has_key_of(user))?;
        Some(Sender { user: Some(user), ..self.clone() })
    }

    fn has_key_of(&self, user: &User) -> bool {
        self.access_key
            .as_ref()
            .is_none_or(|key| user.access_keys.iter().any(|it| *it.name == **key))
    }

    /// Waits for a long poll, unless the sender's user or key is deleted meanwhile.
    pub(crate) async fn unless_revoked<T>(
        &self,
        base: &Base,
        poll: impl Future<Output = T>,
    ) -> Result<T, Unknown> {
        let Some(user) = &self.user else { return Ok(poll.await) };
        let mut changes = base.accounts.changes(&user.name);
        let is_revoked =
            |user: &Option<Arc<User>>| !user.as_ref().is_some_and(|it| self.has_key_of(it));
        tokio::select! {
            polled = poll => Ok(polled),
            () = async { drop(changes.wait_for(is_revoked).await) } => Err(Unknown::Revoked),
        }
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
    #[error("{0}")]
    NoUser(String),
    #[error("the user or its access key was deleted")]
    Revoked,
    #[error("{0}")]
    OverQuota(String),
    #[error(transparent)]
    Denied(#[from] Refused),
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error("the access key cannot be checked: {0}")]
    Cluster(#[from] Error),
}

impl Unknown {
    /// Whether the same request may succeed later.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Unknown::Cluster(error) => error.is_retryable(),
            unknown => matches!(unknown, Unknown::OverQuota(_) | Unknown::Unavailable(_)),
        }
    }
}

/// By user, with its agent once that is known: looking it up takes a lock of the whole gateway.
type Seats = BTreeMap<String, (Seat, Option<Arc<Agent>>)>;

/// The senders of one connection.
pub(crate) struct Senders {
    visitor: Visitor,
    seats: Mutex<Seats>,
}

impl fmt::Debug for Senders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Senders").field("visitor", &self.visitor).finish_non_exhaustive()
    }
}

impl Senders {
    pub(crate) fn new(visitor: Visitor) -> Senders {
        Senders { visitor, seats: Mutex::default() }
    }

    /// Finds out who sends a request. A signature takes precedence over a certificate.
    pub(crate) async fn find(
        &self,
        base: &Base,
        signed: Option<Signed<'_>>,
    ) -> Result<Sender, Unknown> {
        if !base.config.access {
            return Ok(Sender::own(base));
        }
        let signed = signed.filter(|signed| !signed.access_key.is_empty());
        let access_key = signed.as_ref().map(|signed| signed.access_key.into());
        let user = match (signed, self.visitor.user(&base.config)) {
            (Some(Signed { access_key, signature, parts }), _) => {
                let found = base.accounts.find(|all| all.signer(access_key)).await?;
                let found = found.filter(|(_, key)| key.has_signed(parts, &signature));
                found.ok_or_else(|| Unknown::Wrong(access_key.chars().take(64).collect()))?.0
            }
            (None, Some(name)) => {
                let missing = || match self.visitor.certified {
                    Some(_) => Unknown::NoUser(no_user(name)),
                    None => Unknown::Unsigned,
                };
                base.accounts.find(|all| all.user(name)).await?.ok_or_else(missing)?
            }
            (None, None) => return Err(Unknown::Unsigned),
        };
        let address = self.visitor.address;
        if let Some(agent) = self.seat(base, &user)? {
            return Ok(Sender { agent, user: Some(user), access_key, address });
        }
        let agent = base.agents.get(&base.client, (&user.name, address), false, &base.config);
        let agent = Box::pin(agent).await?;
        if let Some((_, known)) = self.seats().get_mut(&user.name) {
            *known = Some(Arc::clone(&agent));
        }
        Ok(Sender { agent, user: Some(user), access_key, address })
    }

    /// Counts the connection for a user, once. Returns the user's agent if it is known.
    fn seat(&self, base: &Base, user: &User) -> Result<Option<Arc<Agent>>, Unknown> {
        let mut seats = self.seats();
        if let Some((_, agent)) = seats.get(&user.name) {
            return Ok(agent.clone());
        }
        let seat = base.accounts.usages.seat(&user.name.as_str().into(), user.quotas, "gateway");
        seats.insert(user.name.clone(), (seat.map_err(Unknown::OverQuota)?, None));
        Ok(None)
    }

    fn seats(&self) -> MutexGuard<'_, Seats> {
        self.seats.lock().expect("nothing panics with it locked")
    }
}
