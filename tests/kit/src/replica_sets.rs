//! The state of a cluster's replica sets, and the supervision of their servers.

use crate::cluster::Cluster;
use crate::process::lock;
use crate::test_server::{SupervisionState, TestServer};
use crate::wait::{eventually_ok, until_ok};
use ringmq::{BrokerSetStatus, ShardStatus, SlaveStatus};

/// A server that exits this often in a row counts as unable to start.
const CONSECUTIVE_EXITS_MAX: u32 = 3;

impl Cluster {
    /// Waits until the name servers list a running replica as the master, and returns it.
    pub fn master(&self, set: &str) -> &TestServer {
        eventually_ok("there is a master", || {
            let brokers = self.with_client(async |client| client.admin().brokers().await);
            let brokers = brokers.map_err(|error| error.to_string())?;
            let master = brokers.iter().find(|it| it.broker == set && it.broker_id == 0);
            let is_master = |replica: &&TestServer| {
                master.is_some_and(|it| it.address == replica.advertised_address().to_string())
            };
            let mut running = self.replicas(set).iter().filter(|it| it.is_started());
            running.find(is_master).ok_or_else(|| format!("{brokers:?}"))
        })
    }

    /// Waits until the replica set has a master, and its running slaves have all that it has.
    pub fn wait_until_in_sync(&self, set: &str) {
        let running = self.replicas(set).iter().filter(|it| it.is_started()).count();
        self.with_brief_client(async |client| {
            until_ok("the replicas are in sync", async || match client.admin().shards(set).await {
                Ok(shards) if is_replicated(&shards, running.saturating_sub(1)) => Ok(()),
                other => Err(format!("{other:?}")),
            })
            .await;
        });
    }

    /// Waits until `ringmq log diff` finds the logs of all replicas equal.
    pub fn wait_for_equal_logs(&self, set: &str) {
        let first = self.broker(set).directory();
        for other in &self.replicas(set)[1..] {
            self.anonymous_cli("log diff").arg(&first).arg(other.directory()).eventually_succeeds();
        }
    }

    /// The controller's status of a replica set. Fails if the controller has no leader.
    pub fn controller_status(&self, set: &str) -> Result<BrokerSetStatus, String> {
        let status = self.with_client(async |client| client.admin().controller().await);
        let status = status.map_err(|error| error.to_string())?;
        status.leader.ok_or("the controller has no leader")?;
        let found = status.sets.into_iter().find(|it| it.name == set);
        found.ok_or_else(|| "the controller does not know the replica set".to_owned())
    }

    /// The number of the controller's master, unless an election is in progress.
    pub fn elected_master(&self, set: &str) -> Result<usize, String> {
        let status = self.controller_status(set)?;
        let master = status.master.filter(|_| status.electing.is_none());
        master.map(|master| master as usize).ok_or_else(|| format!("{status:?}"))
    }

    /// [Supervises](Cluster::supervise_until) the servers until the controller and the master both
    /// count all replicas as in sync, which they can under traffic too. Returns the master's number.
    pub fn wait_until_healed(&self, set: &str) -> usize {
        let replicas = self.replicas(set).len();
        let master = self.supervise_until("all replicas are in sync", || {
            let status = self.controller_status(set)?;
            let in_sync = status.replicas.iter().filter(|replica| replica.in_sync).count();
            let master = status.master.filter(|_| in_sync == replicas && status.electing.is_none());
            let master = master.ok_or_else(|| format!("{status:?}"))?;
            // After a crash of all servers, the controller still reports the state from before it.
            let shards = self.with_client(async |client| client.admin().shards(set).await);
            for shard in shards.map_err(|error| format!("{error}; {status:?}"))? {
                if shard.slaves.iter().filter(|slave| slave.is_in_sync).count() + 1 < replicas {
                    return Err(format!("shard {}: {:?}; {status:?}", shard.shard, shard.slaves));
                }
            }
            // The query of the shards may have waited for an election.
            match self.elected_master(set)? {
                elected if elected == master as usize => Ok(elected),
                elected => Err(format!("replica {elected} has replaced {master}")),
            }
        });
        self.servers().for_each(|it| *lock(&it.supervision) = SupervisionState::default());
        master
    }

    /// [`eventually_ok`], while servers that exit by themselves are restarted.
    pub fn supervise_until<T>(
        &self,
        what: &str,
        mut attempt: impl FnMut() -> Result<T, String>,
    ) -> T {
        eventually_ok(what, || {
            self.restart_exited_servers();
            attempt()
        })
    }

    /// Restarts the servers that have exited by themselves, as a service manager would.
    pub fn restart_exited_servers(&self) {
        for server in self.servers().filter(|it| it.is_started() && it.has_exited()) {
            server.kill();
            let mut state = lock(&server.supervision);
            state.consecutive_exits += 1;
            if state.consecutive_exits >= CONSECUTIVE_EXITS_MAX {
                let (name, log) = (server.name(), server.read_log_to_end());
                let last = log.lines().last().unwrap_or_default();
                assert!(state.allows_disk_replacement, "{name} refuses to start: {last}");
                eprintln!("[test] {name} refuses to start, and gets an empty directory");
                *state = SupervisionState::default();
                std::fs::remove_dir_all(server.directory()).expect("nobody uses it");
            }
            server.spawn();
        }
    }
}

impl TestServer {
    /// If it refuses to start before its replica set has [healed](Cluster::wait_until_healed), it
    /// gets an empty directory, as from an operator who replaces its disk.
    pub fn allow_disk_replacement(&self) {
        lock(&self.supervision).allows_disk_replacement = true;
    }

    /// Starts it without waiting, or lets it continue if it is frozen.
    pub fn spawn_or_thaw(&self) {
        if self.is_started() { self.thaw() } else { self.spawn() }
    }
}

/// kill -9 of those that run, all at once: a process can take long enough to end for the next one
/// to be elected alone.
pub fn kill_together<'a>(servers: impl IntoIterator<Item = &'a TestServer>) {
    let running = Vec::from_iter(servers.into_iter().filter(|it| it.is_started()));
    running.iter().for_each(|server| server.send_kill());
    running.iter().for_each(|server| server.kill());
}

/// Whether this many slaves are in sync and have all that these shards of their master have.
pub fn is_replicated(shards: &[ShardStatus], slaves: usize) -> bool {
    let has_all = |slave: &&SlaveStatus| slave.is_in_sync && slave.lacks == 0;
    shards.iter().all(|shard| shard.slaves.iter().filter(has_all).count() >= slaves)
}
