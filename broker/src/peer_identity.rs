//! The identity of a connection's peer: plain data, which the executor fills in.

use ringmq_access::Caller;
use ringmq_access::authenticator::LoginState;
use ringmq_access::impersonation::ImpersonatedUsers;
use ringmq_access::quotas::{UserConnectionPermit, UserUsage};
use ringmq_access::scram::ScramKeys;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

/// Authentication, quota and audit state of a connection's peer.
#[derive(Debug, Default)]
pub(crate) struct PeerIdentity {
    pub(crate) login: RefCell<LoginState>,
    /// The user name in the peer's last authentication attempt.
    pub(crate) claimed_user: RefCell<Option<String>>,
    /// The peer's user and address; `None` until first needed. An empty user name means
    /// unauthenticated.
    pub(crate) caller: RefCell<Option<Arc<Caller>>>,
    /// The user's password keys at the time of authentication.
    pub(crate) keys: RefCell<Option<ScramKeys>>,
    /// Users on whose behalf the peer acts, if it is a server.
    pub(crate) impersonated_users: RefCell<ImpersonatedUsers>,
    /// By correlation ID: the user on whose behalf each request in flight was sent.
    pub(crate) impersonated_by_correlation: RefCell<HashMap<u64, Arc<Caller>>>,
    /// Counts the connection against its user's quota. Servers and anonymous clients have none.
    pub(crate) quota_slot: RefCell<Option<UserConnectionPermit>>,
    /// Quota usage of the users on whose behalf the peer acts.
    pub(crate) impersonated_quota_usages: RefCell<BTreeMap<Arc<str>, Arc<UserUsage>>>,
    /// One-way messages have exceeded the user's quota, so reading must pause.
    pub(crate) is_throttled: Cell<bool>,
    /// Audit entries that wait for their responses.
    pub(crate) pending_audits: RefCell<Vec<PendingAuditEntry>>,
    /// Whether `pending_audits` has entries.
    pub(crate) has_pending_audits: Cell<bool>,
}

/// The audit entry of a change whose response has not been sent yet.
#[derive(Debug)]
pub(crate) struct PendingAuditEntry {
    pub(crate) correlation: u64,
    pub(crate) action: &'static str,
    pub(crate) resource: String,
    /// Details of the change, if `action` and `resource` do not say enough.
    pub(crate) change: Option<String>,
}

impl PeerIdentity {
    /// Returns the connection's caller, which is anonymous until it authenticates.
    pub(crate) fn caller(&self, address: impl FnOnce() -> IpAddr) -> Arc<Caller> {
        let mut caller = self.caller.borrow_mut();
        let anonymous = || Arc::new(Caller::new("".into(), address()));
        Arc::clone(caller.get_or_insert_with(anonymous))
    }
}
