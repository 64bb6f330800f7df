//! Replica sets whose topics the name servers do not know, because the name servers have started
//! since the set last had a master. A topic or queue that no route has may be there, so it is
//! unavailable, not missing.

use super::cache::RouteCache;
use crate::connection::{RequestHeader, TableBuilder, erase_table_type};
use crate::error::{Error, ErrorKind, Result};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::{QueryCluster, QueryClusterAnswer, QueryClusterArgs};
use std::collections::BTreeSet;
use std::time::Instant;

impl RouteCache {
    /// Returns the sorted names of the replica sets whose topics the name servers do not know.
    pub(crate) async fn sets_with_unregistered_master(
        &self,
        deadline: Instant,
    ) -> Result<Vec<String>> {
        let operation = "query cluster";
        let request = RequestHeader::new(Opcode::QueryCluster, operation);
        let build = |fbb: &mut TableBuilder| QueryCluster::create(fbb, &QueryClusterArgs {});
        let mut registered = BTreeSet::new();
        let mut unregistered = BTreeSet::new();
        for (_, response) in
            self.call_all(None, request, deadline, &erase_table_type(build)).await?
        {
            let table = response.read::<QueryClusterAnswer<'_>>(operation)?;
            let all = table.brokers().into_iter().chain(table.away()).flatten();
            for master in all.filter(|broker| broker.broker_id() == 0) {
                let names = if master.shards() == 0 { &mut unregistered } else { &mut registered };
                names.insert(master.broker().to_owned());
            }
        }
        Ok(unregistered.difference(&registered).cloned().collect())
    }

    /// The error if no name server can say yet whether a topic exists.
    pub(super) async fn incomplete_routes_error(&self, topic: &str, deadline: Instant) -> Error {
        let sets = self.sets_with_unregistered_master(deadline).await.unwrap_or_default();
        let text = match sets.is_empty() {
            true => "the name servers have just started and do not know the topic yet".to_owned(),
            false => format!(
                "{}, and may have the topic. `ringmq cluster forget` removes a replica set that \
                 will not return",
                no_master_message(&sets)
            ),
        };
        Error::new(ErrorKind::Unreachable, "query route", text).on(topic)
    }
}

/// The error text for replica sets without a master.
pub(crate) fn no_master_message(sets: &[String]) -> String {
    match sets {
        [set] => format!("replica set {set} has no master"),
        _ => format!("replica sets {} have no master", sets.join(", ")),
    }
}
