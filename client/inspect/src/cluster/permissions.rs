//! What the client's user may see.

use ringmq::{Admin, BrokerStatus, ErrorKind};
use std::time::Duration;

/// What the client's user may see besides topics and groups, inferred from the requests that
/// brokers deny.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ViewPermissions {
    /// The state of brokers.
    pub brokers: bool,
    /// Connected clients.
    pub clients: bool,
    /// Delayed messages.
    pub delayed: bool,
    /// Open transactions.
    pub transactions: bool,
    /// Users and their ACLs.
    pub users: bool,
}

impl Default for ViewPermissions {
    fn default() -> ViewPermissions {
        ViewPermissions {
            brokers: true,
            clients: true,
            delayed: true,
            transactions: true,
            users: true,
        }
    }
}

/// Whether the cluster has access control, and what the client's user may see.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UserAccess {
    pub(super) has_access_control: bool,
    pub(super) may_view: ViewPermissions,
}

/// ACLs rarely change, so a user's permissions are cached for this long.
pub(super) const PERMISSIONS_TTL: Duration = Duration::from_secs(30);
const ACCESS_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// No user has such a name.
const IMPOSSIBLE_USER_NAME: &str = "~";

fn is_denied<T>(result: &ringmq::Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Denied)
}

/// Finds the user's permissions with a minimal request for everything that an ACL may hide. Fails
/// if the cluster requires authentication and the client has no user.
pub(super) async fn probe_permissions(
    admin: &Admin,
    has_user: bool,
    connected: &[BrokerStatus],
) -> ringmq::Result<UserAccess> {
    // A broker that hangs must not delay the others. After a timeout, the next poll queries it
    // again.
    let result = tokio::time::timeout(ACCESS_QUERY_TIMEOUT, admin.has_access_control()).await;
    if !result.unwrap_or(Ok(false))? {
        return Ok(UserAccess::default());
    }
    if !has_user {
        // Brokers may require authentication even if name servers do not.
        admin.users(IMPOSSIBLE_USER_NAME).await?;
    }
    let shards = async {
        match connected.iter().find(|broker| broker.broker_id == 0) {
            Some(broker) => is_denied(&admin.shards(&broker.broker).await),
            None => false,
        }
    };
    let (brokers, clients, delayed, transactions, users) = tokio::join!(
        shards,
        async { is_denied(&admin.clients().await) },
        async { is_denied(&admin.pending_messages(None, 1).await) },
        async { is_denied(&admin.open_transactions(1).await) },
        async { is_denied(&admin.users(IMPOSSIBLE_USER_NAME).await) },
    );
    let may_view = ViewPermissions {
        brokers: !brokers,
        clients: !clients,
        delayed: !delayed,
        transactions: !transactions,
        users: !users,
    };
    Ok(UserAccess { has_access_control: true, may_view })
}
