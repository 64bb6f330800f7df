//! Asks the name servers for changes of users that this broker has missed. They know them even while every
//! broker that has them is offline.
//!
//! Invariant: a name server only returns users that this broker has, so an empty broker stays empty.

use super::peer::Peer;
use super::shared::lock;
use super::{ControlConfig, Shared, users};
use ringmq_schema::admin::Definitions;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Once a name server has responded, each further one gets this long. A frozen one must not delay a failover.
const STRAGGLER: Duration = Duration::from_millis(250);

/// Returns tables `Definitions` with newer users.
pub(super) async fn ask(config: &ControlConfig, shared: &Arc<Shared>) -> Vec<Vec<u8>> {
    if config.dial.credentials().is_none() || lock(&shared.users).last() == 0 {
        return Vec::new();
    }
    let (mut asking, mut pages) = (JoinSet::new(), Vec::new());
    for (at, (name, _)) in shared.name_servers() {
        asking.spawn(ask_one(config.clone(), Arc::clone(shared), (at, name)));
    }
    let mut limit = Duration::MAX;
    while let Ok(Some(Ok(asked))) = timeout(limit, asking.join_next()).await {
        match asked {
            Ok(newer) => {
                pages.extend(newer);
                limit = STRAGGLER;
            }
            Err(error) => tracing::debug!("users of a name server: {error:#}"),
        }
    }
    pages
}

async fn ask_one(
    config: ControlConfig,
    shared: Arc<Shared>,
    (address, name): (SocketAddr, String),
) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut server =
        Peer::connect_as(&config.dial, &address.to_string(), &name, &config.broker).await?;
    let is_trusted = server.server().features & frame::FEATURE_AUTHENTICATE != 0;
    anyhow::ensure!(is_trusted, "{name} does not authenticate");
    let (mut told, mut pages) = (0, Vec::new());
    while told < lock(&shared.users).last() {
        let asking = server.ask(Opcode::ShareUsers, |fbb| {
            let all = lock(&shared.users);
            let (changes, last) = all.after(told);
            told = last;
            // These may be stale, so the name server must not begin to judge by them.
            users::write(fbb, &changes, false)
        });
        let page = asking.await?;
        if has_users(&page)? {
            pages.push(page);
        }
    }
    Ok(pages)
}

fn has_users(page: &[u8]) -> anyhow::Result<bool> {
    // The response of 0.2.0 has no table.
    if page.is_empty() {
        return Ok(false);
    }
    let newer = frame::read_large_table::<Definitions<'_>>(page)?.definitions();
    Ok(newer.is_some_and(|newer| !newer.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_response_is_not_an_empty_one() {
        assert!(has_users(&[]).is_ok_and(|has| !has));
        assert!(has_users(&[0xff; 16]).is_err());
    }
}
