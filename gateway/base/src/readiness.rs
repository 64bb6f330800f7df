//! Whether the gateway can serve clients: at least one master responds to it.
//!
//! Invariants:
//! - a probe waits for no server: it gets the result of the last check;
//! - name servers that are offline, or have just started, do not make a gateway unready. It goes on
//!   with the masters that it knows, as its clients do;
//! - a gateway that can serve only the known topics says so, but is ready: all gateways are in the
//!   same state, and a load balancer would otherwise take the known topics from their clients too.

use futures_util::future::select_ok;
use ringmq::{Admin, BrokerStatus};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a master may take to respond.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The text for `/readyz`. The error says why the gateway is not ready.
pub(crate) type Readiness = Result<String, String>;

/// The state of a gateway that has not found a master.
pub fn not_ready_without_master() -> Readiness {
    Err("no master broker is known: see `ringmq cluster status`".to_owned())
}

/// Keeps `readiness` up to date, as long as it is polled.
pub async fn monitor(admin: Admin, readiness: watch::Sender<Readiness>) {
    let (found, mut known) = watch::channel(Vec::<String>::new());
    let (described, description) = watch::channel(describe(&[]));
    let finding = async {
        loop {
            if let Ok((brokers, offline)) =
                ringmq::gateway::online_and_offline_brokers(&admin).await
                && !brokers.is_empty()
            {
                let masters = brokers.into_iter().filter(|b| b.broker_id == 0 && b.shards > 0);
                let names: Vec<String> = masters.map(|master| master.broker).collect();
                found.send_if_modified(|old| std::mem::replace(old, names) != *old);
                described.send_replace(describe(&offline));
            }
            sleep(CHECK_INTERVAL).await;
        }
    };
    let checking = async {
        loop {
            let masters = known.borrow_and_update().clone();
            let checked = ping_masters(&admin, &masters).await;
            let checked = checked.map(|()| description.borrow().clone());
            readiness.send_modify(|last| *last = checked);
            // Wakes after the interval, or when the list of masters changes.
            let _ = timeout(CHECK_INTERVAL, known.changed()).await;
        }
    };
    tokio::join!(finding, checking);
}

/// The text for a gateway that a master responds to.
fn describe(offline: &[BrokerStatus]) -> String {
    // The name servers do not know the topics of a master without shards.
    match offline.iter().find(|it| it.broker_id == 0 && it.shards == 0) {
        None => "ready".to_owned(),
        Some(BrokerStatus { broker, .. }) => format!(
            "ready only for the topics of online brokers: any other may be on {broker}, which is \
             offline, and is not created. Start it, or run `ringmq cluster forget {broker}`"
        ),
    }
}

async fn ping_masters(admin: &Admin, masters: &[String]) -> Result<(), String> {
    if masters.is_empty() {
        return not_ready_without_master().map(drop);
    }
    let pings = masters.iter().map(|master| ringmq::gateway::ping(admin, master, PING_TIMEOUT));
    match timeout(PING_TIMEOUT, select_ok(pings)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(format!("no master broker responds: {error}")),
        Err(_) => Err(format!("no master broker responded within {PING_TIMEOUT:?}")),
    }
}
