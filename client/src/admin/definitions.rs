//! The topics, groups and users of each broker, for those who compare a cluster with a wanted state.
//!
//! Invariant: no result leaves out a broker that is known to exist.

use super::cluster::is_master;
use super::{Admin, GroupSettings, TopicDescription};
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::types::BrokerStatus;
use ringmq_schema::admin as wire;
use ringmq_schema::opcode::Opcode;
use std::collections::{BTreeMap, BTreeSet};

const OPERATION: &str = "read definitions";

/// The topics and consumer groups of one master, as far as the user may see them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerDefinitions {
    /// The broker.
    pub broker: String,
    /// Its topics, by name.
    pub topics: BTreeMap<String, TopicDescription>,
    /// Its consumer groups, by name.
    pub groups: BTreeMap<String, GroupSettings>,
    /// Whether it stores [`GroupSettings::limits_ordered`], which needs a finalized upgrade.
    pub stores_limits_ordered: bool,
}

impl Admin {
    /// Returns the topics and consumer groups of every master, sorted by broker. Fails with
    /// [`ErrorKind::Unreachable`] while a replica set has no master online.
    ///
    /// Name servers that have restarted may not know an offline broker. The other brokers do, and
    /// name it to a user with the permission `get` on the cluster.
    pub async fn definitions(&self) -> Result<Vec<BrokerDefinitions>> {
        self.check_one_cluster().await?;
        let mut all = Vec::new();
        for master in self.every_master(OPERATION).await? {
            let topics = self.topics_of(&master.broker).await?.into_iter();
            let topics = topics.map(|topic| (topic.name.clone(), topic)).collect();
            let (groups, stores_limits_ordered) = self.groups_on(&master.broker, "").await?;
            all.push(BrokerDefinitions {
                broker: master.broker,
                topics,
                groups,
                stores_limits_ordered,
            });
        }
        Ok(all)
    }

    /// The master of every replica set that a name server or a broker knows. Fails if one is offline.
    pub(super) async fn every_master(&self, operation: &'static str) -> Result<Vec<BrokerStatus>> {
        let (mut masters, offline) = self.brokers_once_master_online(operation).await?;
        let mut missing =
            BTreeSet::from_iter(masters.iter().chain(&offline).map(|it| it.broker.clone()));
        masters.retain(is_master);
        for master in &masters {
            missing.extend(self.peers_of(operation, &master.broker).await?);
        }
        missing.retain(|name| masters.iter().all(|master| master.broker != *name));
        if !missing.is_empty() {
            let text = format!(
                "the topics, groups and users of offline brokers are unknown: {}. `ringmq cluster \
                 forget` removes a broker that will not return",
                Vec::from_iter(missing).join(", ")
            );
            return Err(Error::new(ErrorKind::Unreachable, operation, text));
        }
        Ok(masters)
    }

    /// The other brokers that a master knows. None if it does not tell this user.
    async fn peers_of(&self, operation: &'static str, broker: &str) -> Result<Vec<String>> {
        let request = RequestHeader::new(Opcode::QueryBroker, operation);
        let args = wire::QueryBrokerArgs { settings: false, metrics: false };
        match self.call_broker(broker, request, |fbb| wire::QueryBroker::create(fbb, &args)).await {
            Ok(response) => {
                let peers = response.read::<wire::QueryBrokerAnswer<'_>>(operation)?.peers();
                Ok(peers.into_iter().flatten().map(str::to_owned).collect())
            }
            Err(error) if error.kind() == ErrorKind::Denied => Ok(Vec::new()),
            Err(error) => Err(error.on(broker)),
        }
    }
}
