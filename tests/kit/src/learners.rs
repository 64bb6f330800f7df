//! Learners of a cluster's replica sets, and their promotion.
//!
//! A learner is at a second site, so it is none of the cluster's [servers](Cluster::servers): the test
//! owns it. A second site's own name servers and brokers are another [`Cluster`].

use crate::cli::CliCommand;
use crate::cluster::Cluster;
use crate::proxy::TcpProxy;
use crate::test_server::TestServer;
use crate::wait::eventually_ok;
use serde_json::Value;
use std::time::{Duration, SystemTime};

impl Cluster {
    /// A learner of a replica set, which has yet to start. It has the flags of the cluster's brokers,
    /// and asks the name servers for the master. `name` also names its directory.
    pub fn learner(&self, set: &str, name: &str) -> TestServer {
        let learner = TestServer::replica(name, set, &self.directory.join(name));
        learner.set_flag("--namesrv", &self.namesrv);
        self.configure(&learner, &self.settings.broker_flags);
        learner.with_flags(&["--role=learner"])
    }

    /// A [learner](Cluster::learner) that reaches replica 0 through a [proxy](TestServer::proxy) of its
    /// own, and therefore follows no failover.
    pub fn learner_behind_proxy(&self, set: &str, name: &str) -> TestServer {
        let mut learner = self.learner(set, name);
        learner.proxy = Some(TcpProxy::start(self.runtime(), self.broker(set).address()));
        learner.set_flag("--master", learner.proxy().address());
        learner
    }

    /// Waits until `ringmq cluster status` lists a learner that has all of each shard of the master.
    pub fn wait_for_learner(&self, set: &str) {
        let status = self.cli("cluster status -o json");
        eventually_ok("the learner has caught up", || {
            let output = status.output();
            let document = serde_json::from_str(&output.stdout).unwrap_or_default();
            if has_learner_caught_up(&document, set) { Ok(()) } else { Err(output.text()) }
        });
    }
}

impl TestServer {
    /// `ringmq log promote` of its directory, without `--accept-loss`.
    pub fn promote_command(&self) -> CliCommand {
        CliCommand::new("log promote").arg(self.directory())
    }

    /// Promotes a stopped learner. Returns the printed time, before which it has every message.
    #[track_caller]
    pub fn promote(&self) -> SystemTime {
        let report = self.promote_command().arg("--accept-loss").json();
        complete_until(&report).unwrap_or_else(|| panic!("no time is printed: {report}"))
    }
}

/// Whether the JSON of `cluster status` has a learner with all of each shard of this replica set.
pub fn has_learner_caught_up(status: &Value, set: &str) -> bool {
    let brokers = status["brokers"].as_array().into_iter().flatten();
    brokers.filter(|broker| broker["broker"] == set).any(|broker| {
        let mut learners = broker["learners"].as_array().into_iter().flatten();
        learners.any(|it| it["connected_shards"] == broker["shards"] && it["behind_bytes"] == 0)
    })
}

/// The time in the JSON of `log promote`, before which the learner has every message.
pub fn complete_until(report: &Value) -> Option<SystemTime> {
    let ms = report["complete_until_ms"].as_u64()?;
    Some(SystemTime::UNIX_EPOCH + Duration::from_millis(ms))
}
