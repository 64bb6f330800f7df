//! Whether the gateway can serve clients: at least one master responds to it.
//!
//! Invariants:
//! - a probe waits for no server: it gets the result of the last check;
//! - name servers that are offline, or have just started, do not make a gateway unready. It goes on
//!   with the masters that it knows, as its clients do.

use futures_util::future::select_ok;
use ringmq::Admin;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a master may take to respond.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The error says why the gateway is not ready.
pub(crate) type Readiness = Result<(), String>;

/// The state of a gateway that has not found a master.
pub fn not_ready_without_master() -> Readiness {
    Err("no master broker is known: see `ringmq cluster status`".to_owned())
}

/// Keeps `readiness` up to date, as long as it is polled.
pub async fn monitor(admin: Admin, readiness: watch::Sender<Readiness>) {
    let (found, mut known) = watch::channel(Vec::<String>::new());
    let finding = async {
        loop {
            if let Some(brokers) = admin.brokers().await.ok().filter(|all| !all.is_empty()) {
                let masters = brokers.into_iter().filter(|b| b.broker_id == 0 && b.shards > 0);
                let names: Vec<String> = masters.map(|master| master.broker).collect();
                found.send_if_modified(|old| std::mem::replace(old, names) != *old);
            }
            sleep(CHECK_INTERVAL).await;
        }
    };
    let checking = async {
        loop {
            let masters = known.borrow_and_update().clone();
            let checked = ping_masters(&admin, &masters).await;
            readiness.send_modify(|last| *last = checked);
            // Wakes after the interval, or when the list of masters changes.
            let _ = timeout(CHECK_INTERVAL, known.changed()).await;
        }
    };
    tokio::join!(finding, checking);
}

async fn ping_masters(admin: &Admin, masters: &[String]) -> Readiness {
    if masters.is_empty() {
        return not_ready_without_master();
    }
    let pings = masters.iter().map(|master| ringmq::gateway::ping(admin, master, PING_TIMEOUT));
    match timeout(PING_TIMEOUT, select_ok(pings)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(format!("no master broker responds: {error}")),
        Err(_) => Err(format!("no master broker responded within {PING_TIMEOUT:?}")),
    }
}
