//! Slaves that only other name servers hear.
//!
//! The leader replaces a silent master only while a slave is online. If it hears no member of a
//! replica set, its own links may be at fault, so it asks the others. A slave that one of them
//! hears can win, because its promises are forwarded.

use super::node::Controller;
use super::peers::{AddressedPeerRequest, MasterLiveness, PeerRequest};
use ringmq_rules::liveness::LivenessVerdict;
use ringmq_rules::replica_set::ElectedMaster;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The interval between queries, and their least timeout. Replica sets may be offline for long.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// An in-sync slave of a replica set that is silent here.
#[derive(Debug, Clone)]
struct UnheardSlave {
    set: String,
    data_dir_id: u64,
    /// Its number and incarnation, as [`PeerRequest::Heard`] takes those of any replica.
    replica: ElectedMaster,
}

impl Controller {
    /// As the leader, counts the slaves of silent replica sets as online if another name server does.
    pub(super) async fn ask_for_unheard_slaves(self: Arc<Controller>) {
        let me = self.node_id();
        loop {
            sleep(QUERY_INTERVAL).await;
            if self.leader().is_none_or(|(leader, _)| leader != me) {
                continue;
            }
            let slaves = self.unheard_slaves();
            let wait = self.plus_round_trips(QUERY_INTERVAL);
            let mut queries = JoinSet::new();
            for (id, node) in self.voters().into_iter().filter(|(id, _)| *id != me) {
                for slave in &slaves {
                    let ask = PeerRequest::Heard { set: slave.set.clone(), master: slave.replica };
                    let call = AddressedPeerRequest { to: Some((id, node.disk)), ask };
                    let (peers, address) = (self.peers().clone(), node.address.clone());
                    let slave = slave.clone();
                    queries.spawn(async move {
                        let response = peers.call::<MasterLiveness>(&address, &call);
                        let response = timeout(wait, response).await.ok()?.ok()?;
                        (response.opinion == LivenessVerdict::Alive).then_some(slave)
                    });
                }
            }
            while let Some(response) = queries.join_next().await {
                if let Ok(Some(UnheardSlave { set, data_dir_id, replica })) = response {
                    self.liveness().mark_alive(&set, replica.number, data_dir_id, self.now_ms());
                }
            }
        }
    }

    fn unheard_slaves(&self) -> Vec<UnheardSlave> {
        let now_ms = self.now_ms();
        let mut slaves = Vec::new();
        self.with_table(|table| {
            let liveness = self.liveness();
            for (name, entry) in &table.sets {
                let set = &entry.set;
                let Some(master) = set.master.filter(|_| set.election.is_none()) else { continue };
                if set.in_sync.iter().any(|(n, it)| liveness.is_online(name, *n, it.id, now_ms)) {
                    continue;
                }
                for (number, replica) in &set.replicas {
                    let is_member = set.in_sync.get(number).is_some_and(|it| it.id == replica.id);
                    if is_member && *number != master.number {
                        slaves.push(UnheardSlave {
                            set: name.clone(),
                            data_dir_id: replica.id,
                            replica: ElectedMaster { number: *number, run: replica.run },
                        });
                    }
                }
            }
        });
        slaves
    }
}
