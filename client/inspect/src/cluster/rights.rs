//! What the client's user may see.

use ringmq::{Admin, BrokerStatus, ErrorKind};
use std::time::Duration;

/// What the user of the client may see beside topics and groups. Brokers decide it: this is what
/// they refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sees {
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

impl Default for Sees {
    fn default() -> Sees {
        Sees { brokers: true, clients: true, delayed: true, transactions: true, users: true }
    }
}

/// What the cluster thinks of the client's user.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Rights {
    pub(super) is_guarded: bool,
    pub(super) sees: Sees,
}

/// Rules rarely change: what a user may see is asked again after this time.
pub(super) const RIGHTS_FOR: Duration = Duration::from_secs(30);
const GUARDS_PATIENCE: Duration = Duration::from_secs(1);
/// No user has such a name.
const NO_USER: &str = "~";

fn is_denied<T>(asked: &ringmq::Result<T>) -> bool {
    asked.as_ref().is_err_and(|error| error.kind() == ErrorKind::Denied)
}

/// Asks for as little as possible of everything that a rule may hide. Fails if the cluster serves
/// nobody without a user, and the client has none.
pub(super) async fn rights(
    admin: &Admin,
    has_user: bool,
    connected: &[BrokerStatus],
) -> ringmq::Result<Rights> {
    // A broker that hangs does not hold up the others, and has to be asked by each look.
    let asked = tokio::time::timeout(GUARDS_PATIENCE, admin.has_access_control()).await;
    if !asked.unwrap_or(Ok(false))? {
        return Ok(Rights::default());
    }
    if !has_user {
        // Name servers may serve everybody while brokers do not.
        admin.users(NO_USER).await?;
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
        async { is_denied(&admin.users(NO_USER).await) },
    );
    let sees = Sees {
        brokers: !brokers,
        clients: !clients,
        delayed: !delayed,
        transactions: !transactions,
        users: !users,
    };
    Ok(Rights { is_guarded: true, sees })
}
