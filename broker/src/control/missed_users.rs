//! Queries the name servers for user changes that this broker has missed. They know them even while
//! every broker that has them is offline.
//!
//! Invariant: a name server only returns users that this broker has, so an empty broker stays empty.

use super::peer::ServerConnection;
use super::shared::lock;
use super::{ControlPlaneConfig, ControlPlaneState, users};
use ringmq_schema::admin::Definitions;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Once a name server has responded, each further one gets this long. A frozen one must not delay a failover.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(250);

/// Queries all name servers. Returns encoded `Definitions` tables with the newer users.
pub(super) async fn query_all_name_servers(
    config: &ControlPlaneConfig,
    shared: &Arc<ControlPlaneState>,
) -> Vec<Vec<u8>> {
    if config.dial.credentials().is_none() || lock(&shared.users).last_sequence() == 0 {
        return Vec::new();
    }
    let mut queries = JoinSet::new();
    let mut pages = Vec::new();
    for (address, name) in shared.name_servers() {
        queries.spawn(query_one_name_server(config.clone(), Arc::clone(shared), address, name));
    }
    let mut max_wait = Duration::MAX;
    while let Ok(Some(Ok(result))) = timeout(max_wait, queries.join_next()).await {
        match result {
            Ok(newer) => {
                pages.extend(newer);
                max_wait = STRAGGLER_TIMEOUT;
            }
            Err(error) => tracing::debug!("users of a name server: {error:#}"),
        }
    }
    pages
}

async fn query_one_name_server(
    config: ControlPlaneConfig,
    shared: Arc<ControlPlaneState>,
    address: SocketAddr,
    name: String,
) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut server =
        ServerConnection::connect_as(&config.dial, &address.to_string(), &name, &config.broker)
            .await?;
    let mut last_sent = 0;
    let mut pages = Vec::new();
    while last_sent < lock(&shared.users).last_sequence() {
        let request = server.request(Opcode::ShareUsers, |fbb| {
            let all = lock(&shared.users);
            let (changes, last) = all.changes_after(last_sent);
            last_sent = last;
            // These may be stale, so the name server must not start checking access against them.
            users::encode_share_users(fbb, &changes, false)
        });
        let page = request.await?;
        if has_users(&page)? {
            pages.push(page);
        }
    }
    Ok(pages)
}

fn has_users(page: &[u8]) -> anyhow::Result<bool> {
    let newer = frame::read_large_table::<Definitions<'_>>(page)?.definitions();
    Ok(newer.is_some_and(|newer| !newer.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_response_is_not_an_empty_one() {
        assert!(has_users(&[]).is_err());
        assert!(has_users(&[0xff; 16]).is_err());
    }
}
