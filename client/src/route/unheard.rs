//! Replica sets whose topics the name servers do not know: these have started since the set last
//! had a master. A topic or queue that no route has may be there, so it is unavailable, not missing.

use super::cache::Routes;
use crate::connection::{Request, Tables, untyped};
use crate::error::{Error, ErrorKind, Result};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::{QueryCluster, QueryClusterAnswer, QueryClusterArgs};
use std::collections::BTreeSet;
use std::time::Instant;

impl Routes {
    /// Returns the names of these replica sets, sorted.
    pub(crate) async fn unheard(&self, deadline: Instant) -> Result<Vec<String>> {
        let operation = "query cluster";
        let request = Request::new(Opcode::QueryCluster, operation);
        let build = |fbb: &mut Tables| QueryCluster::create(fbb, &QueryClusterArgs {});
        let (mut heard, mut unheard) = (BTreeSet::new(), BTreeSet::new());
        for (_, answer) in self.ask_all(None, request, deadline, &untyped(build)).await? {
            let table = answer.read::<QueryClusterAnswer<'_>>(operation)?;
            let all = table.brokers().into_iter().chain(table.away()).flatten();
            for master in all.filter(|broker| broker.broker_id() == 0) {
                let names = if master.shards() == 0 { &mut unheard } else { &mut heard };
                names.insert(master.broker().to_owned());
            }
        }
        Ok(unheard.difference(&heard).cloned().collect())
    }

    /// The error if no name server can say yet whether a topic exists.
    pub(super) async fn nobody_knows(&self, topic: &str, deadline: Instant) -> Error {
        let sets = self.unheard(deadline).await.unwrap_or_default();
        let text = match sets.is_empty() {
            true => "the name servers have just started and do not know the topic yet".to_owned(),
            false => format!(
                "{}, and may have the topic. `ringmq cluster forget` removes a replica set that \
                 will not return",
                no_master(&sets)
            ),
        };
        Error::new(ErrorKind::Unreachable, "query route", text).on(topic)
    }
}

/// Says that these replica sets have no master.
pub(crate) fn no_master(sets: &[String]) -> String {
    match sets {
        [set] => format!("replica set {set} has no master"),
        _ => format!("replica sets {} have no master", sets.join(", ")),
    }
}
