//! Authenticates requests. The sender is the user whose secret signed it, or whose certificate its
//! connection has.
//!
//! Signatures are checked here, not by a broker, so that no message crosses the network twice. The
//! gateway gains nothing by that: with the cluster key it could act for any user.
//!
//! Invariant: a connection counts once against the quota of each user that sends on it.

use crate::codec::signature::SignedRequest;
use ring::digest::{SHA256, digest};
use ringmq::Error;
use ringmq::gateway::Holder;
use ringmq_access::certificates::unknown_user_message;
use ringmq_access::quotas::UserConnectionPermit;
use ringmq_access::{AccessError, AclResource, Action, User, authorization};
use ringmq_gateway_base::GatewayBase;
use ringmq_gateway_base::accounts::UsersUnavailable;
use ringmq_gateway_base::budget::BudgetShare;
use ringmq_gateway_base::socket::PeerIdentity;
use ringmq_gateway_base::users::UserClient;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard};

/// The authenticated sender of a request.
#[derive(Clone)]
pub(crate) struct RequestPrincipal {
    pub(crate) user_client: Arc<UserClient>,
    /// `None`: access control is off, or this is the gateway itself.
    user: Option<Arc<User>>,
    /// The access key that signed the request.
    access_key: Option<Arc<str>>,
    address: IpAddr,
}

impl RequestPrincipal {
    /// The gateway itself.
    pub(crate) fn gateway(base: &GatewayBase) -> RequestPrincipal {
        RequestPrincipal {
            user_client: Arc::clone(&base.own_client),
            user: None,
            access_key: None,
            address: Ipv4Addr::LOCALHOST.into(),
        }
    }

    fn may(&self, action: Action, resource: AclResource<'_>) -> bool {
        self.user.as_ref().is_none_or(|user| user.is_allowed(action, resource, self.address))
    }

    pub(crate) fn may_see(&self, topic: &str) -> bool {
        self.may(Action::Get, AclResource::for_topic(topic))
    }

    /// Empty without access control.
    pub(crate) fn user_name(&self) -> &str {
        self.user.as_ref().map_or("", |user| &user.name)
    }

    /// Checks that the sender may do this with a topic, before the gateway uses its own rights.
    /// Only the newest ACL rules deny it, and the error is the same whether the topic exists or
    /// not.
    pub(crate) async fn authorize(
        &self,
        base: &GatewayBase,
        action: Action,
        topic: &str,
    ) -> Result<(), RequestAuthError> {
        let resource = AclResource::for_topic(topic);
        if self.may(action, resource) {
            return Ok(());
        }
        Box::pin(base.accounts.refresh()).await?;
        let user = base.accounts.user(self.user_name()).ok_or(RequestAuthError::Revoked)?;
        Ok(authorization::require_permission(&user, action, resource, self.address)?)
    }

    /// Whether the sender may consume for a group. Brokers check what reads messages; this is for what
    /// the gateway itself knows of groups.
    pub(crate) fn may_consume(&self, group: &str) -> bool {
        self.may(Action::Subscribe, AclResource::Group(group))
    }

    /// Whether the sender may respond to check-backs for a producer group, in some topic or in this
    /// one.
    pub(crate) fn may_respond_to_check_backs(
        &self,
        producer_group: &str,
        topic: Option<&str>,
    ) -> bool {
        self.may(Action::Publish, AclResource::Group(producer_group))
            && topic.is_none_or(|topic| self.may(Action::Publish, AclResource::for_topic(topic)))
    }

    /// The lock holder id of a client of this user, which is the same at every gateway.
    pub(crate) fn queue_lock_holder_id(&self, client: &str, group: &str) -> Holder {
        let user = self.user_name();
        // The separators are unambiguous, because only the client id may contain any character.
        let hash = digest(&SHA256, format!("{user}\n{group}\n{client}").as_bytes());
        Holder::new(hash.as_ref().first_chunk().copied().map_or(0, u128::from_be_bytes))
    }

    /// Whether both are one user, from whatever address.
    pub(crate) fn is_same_user(&self, other: &RequestPrincipal) -> bool {
        let [own, other] = [self, other].map(|sender| sender.user.as_ref().map(|user| &user.name));
        own == other
    }

    /// The same sender with the rights that it has at present. `None`: its user or key is deleted.
    pub(crate) fn with_current_rights(&self, base: &GatewayBase) -> Option<RequestPrincipal> {
        let Some(earlier) = &self.user else { return Some(self.clone()) };
        let user = base
            .accounts
            .user(&earlier.name)
            .filter(|user| self.is_access_key_still_valid(user))?;
        Some(RequestPrincipal { user: Some(user), ..self.clone() })
    }

    fn is_access_key_still_valid(&self, user: &User) -> bool {
        self.access_key
            .as_ref()
            .is_none_or(|key| user.access_keys.iter().any(|it| *it.name == **key))
    }

    /// Waits for a long poll, unless the sender's user or key is deleted meanwhile.
    pub(crate) async fn unless_revoked<T>(
        &self,
        base: &GatewayBase,
        poll: impl Future<Output = T>,
    ) -> Result<T, RequestAuthError> {
        let Some(user) = &self.user else { return Ok(poll.await) };
        let mut changes = base.accounts.watch_user(&user.name);
        let is_revoked = |user: &Option<Arc<User>>| {
            !user.as_ref().is_some_and(|it| self.is_access_key_still_valid(it))
        };
        tokio::select! {
            polled = poll => Ok(polled),
            () = async { drop(changes.wait_for(is_revoked).await) } => Err(RequestAuthError::Revoked),
        }
    }
}

/// Why a sender is not served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestAuthError {
    #[error(
        "the gateway serves only clients that sign their requests: give the client an access key and its secret, which \
         `ringmq user key create USER` makes"
    )]
    Unsigned,
    #[error("no user has the access key {0}, or the signature is not made with its secret")]
    BadSignature(String),
    #[error("{0}")]
    NoUser(String),
    #[error("the user or its access key was deleted")]
    Revoked,
    #[error("{0}")]
    OverQuota(String),
    #[error(transparent)]
    Denied(#[from] AccessError),
    #[error(transparent)]
    Unavailable(#[from] UsersUnavailable),
    #[error("the access key cannot be checked: {0}")]
    Cluster(#[from] Error),
}

impl RequestAuthError {
    /// Whether the same request may succeed later.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            RequestAuthError::Cluster(error) => error.is_retryable(),
            other => {
                matches!(other, RequestAuthError::OverQuota(_) | RequestAuthError::Unavailable(_))
            }
        }
    }
}

/// Each user's slot in its connection quota, and its cached client: looking that up takes a
/// gateway-wide lock.
type QuotaSlotsByUser = BTreeMap<String, (UserConnectionPermit, Option<Arc<UserClient>>)>;

/// Authenticates the requests of one connection.
pub(crate) struct ConnectionAuthenticator {
    peer: PeerIdentity,
    quota_slots: Mutex<QuotaSlotsByUser>,
}

impl fmt::Debug for ConnectionAuthenticator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionAuthenticator").field("peer", &self.peer).finish_non_exhaustive()
    }
}

impl ConnectionAuthenticator {
    pub(crate) fn new(peer: PeerIdentity) -> ConnectionAuthenticator {
        ConnectionAuthenticator { peer, quota_slots: Mutex::default() }
    }

    /// Finds out who sends a request. A signature takes precedence over a certificate.
    pub(crate) async fn authenticate(
        &self,
        base: &GatewayBase,
        signed: Option<SignedRequest<'_>>,
    ) -> Result<RequestPrincipal, RequestAuthError> {
        if !base.config.access {
            return Ok(RequestPrincipal::gateway(base));
        }
        let signed = signed.filter(|signed| !signed.access_key.is_empty());
        let access_key = signed.as_ref().map(|signed| signed.access_key.into());
        let user = match (signed, self.peer.implicit_user(&base.config)) {
            (Some(SignedRequest { access_key, signature, signed_parts: parts }), _) => {
                let found = base
                    .accounts
                    .find_or_refresh(|all| all.user_and_signing_key(access_key))
                    .await?;
                let found = found.filter(|(_, key)| key.verify(parts, &signature));
                found
                    .ok_or_else(|| {
                        RequestAuthError::BadSignature(access_key.chars().take(64).collect())
                    })?
                    .0
            }
            (None, Some(name)) => {
                let missing = || match self.peer.certificate_user {
                    Some(_) => RequestAuthError::NoUser(unknown_user_message(name)),
                    None => RequestAuthError::Unsigned,
                };
                base.accounts.find_or_refresh(|all| all.user(name)).await?.ok_or_else(missing)?
            }
            (None, None) => return Err(RequestAuthError::Unsigned),
        };
        let address = self.peer.address;
        if let Some(user_client) = self.reserve_connection_quota(base, &user)? {
            return Ok(RequestPrincipal { user_client, user: Some(user), access_key, address });
        }
        let user_client =
            base.user_clients.client_for(&base.client, &user.name, address, false, &base.config);
        let user_client = Box::pin(user_client).await?;
        if let Some((_, known)) = self.quota_slots().get_mut(&user.name) {
            *known = Some(Arc::clone(&user_client));
        }
        Ok(RequestPrincipal { user_client, user: Some(user), access_key, address })
    }

    /// Counts the connection against a user's quota, once. Returns the user's client if it is
    /// cached.
    fn reserve_connection_quota(
        &self,
        base: &GatewayBase,
        user: &User,
    ) -> Result<Option<Arc<UserClient>>, RequestAuthError> {
        let mut slots = self.quota_slots();
        if let Some((_, user_client)) = slots.get(&user.name) {
            return Ok(user_client.clone());
        }
        let slot = base.accounts.usages.acquire_connection(
            &user.name.as_str().into(),
            user.quotas,
            "gateway",
        );
        slots.insert(user.name.clone(), (slot.map_err(RequestAuthError::OverQuota)?, None));
        Ok(None)
    }

    /// The part of the gateway's budget for the connection's next request. A request is read before
    /// its signature can be checked, so it counts for a user that has sent an earlier one.
    pub(crate) fn budget_share(&self, base: &GatewayBase, protocol: &'static str) -> BudgetShare {
        base.budget.share(self.quota_slots().keys().next().map_or("", String::as_str), protocol)
    }

    fn quota_slots(&self) -> MutexGuard<'_, QuotaSlotsByUser> {
        self.quota_slots.lock().expect("nothing panics with it locked")
    }
}
