//! Sets of brokers with one name: one leads, the others copy its log.

use super::Admin;
use super::types::BrokerStatus;
use crate::connection::{Connection, Identity, Request};
use crate::error::{Error, ErrorKind, Result};
use ringmq_schema::admin as wire;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::replicate::{ReplicateRead, ReplicateReadArgs};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Longest time for a broker to take its new role.
const PATIENCE: Duration = Duration::from_secs(30);
const STEP: Duration = Duration::from_millis(20);

impl Admin {
    /// Makes the master of a replica set a slave. It first finishes its work, and waits until its
    /// slaves have everything. Then the replica set has no master until one of its brokers is
    /// promoted.
    pub async fn demote(&self, broker: &str) -> Result<()> {
        let operation = "demote broker";
        let master = self.member(operation, broker, |found| found.broker_id == 0).await?;
        self.change_role(operation, &master, wire::ChangeRoleArgs::default()).await?;
        let is_master = |found: &BrokerStatus| {
            found.broker == broker && found.broker_id == 0 && found.instance == master.instance
        };
        self.until(operation, broker, |found| !found.iter().any(is_master)).await
    }

    /// Makes a slave the master of its replica set: the one with this number, or else the one that
    /// has most of the log. Fails if the name servers know another master, or if the slave may be
    /// missing messages that another broker has. In the second case `force` promotes it anyway, and
    /// these are lost.
    pub async fn promote(&self, broker: &str, number: Option<u32>, force: bool) -> Result<()> {
        let operation = "promote broker";
        let mut slaves = Vec::new();
        let is_master = |found: &BrokerStatus| found.broker == broker && found.broker_id == 0;
        for slave in self.brokers().await? {
            if slave.broker == broker && slave.broker_id > 0 {
                slaves.push((self.end_of(operation, &slave).await, slave));
            }
        }
        let longest = slaves.iter().map(|(end, _)| *end).max();
        // The name servers number slaves from 1 on, as 0 is the master.
        let is_it = |(end, slave): &(_, BrokerStatus)| match number {
            Some(number) => slave.broker_id == number + 1,
            None => Some(*end) == longest,
        };
        let Some((end, slave)) = slaves.into_iter().find(is_it) else {
            let text = "the name servers know no such slave";
            return Err(Error::new(ErrorKind::NotFound, operation, text).on(broker));
        };
        if Some(end) < longest && !force {
            let text = "another slave has more of the log: promote it, or messages are lost";
            return Err(Error::new(ErrorKind::Invalid, operation, text).on(broker));
        }
        let (begun, leads, mut is_forced) = (Instant::now(), true, false);
        let args = |force| wire::ChangeRoleArgs { leads, force, ..Default::default() };
        while let Err(error) = self.change_role(operation, &slave, args(is_forced)).await {
            if force && !is_forced && error.kind() == ErrorKind::Invalid {
                is_forced = true;
                continue;
            }
            let is_denied = error.kind() == ErrorKind::Denied;
            // The slave hears a little later than this client that its master is gone.
            if !is_denied
                || begun.elapsed() > PATIENCE
                || self.brokers().await?.iter().any(is_master)
            {
                return Err(error);
            }
            sleep(STEP).await;
        }
        let is_leading = |found: &BrokerStatus| {
            found.broker == broker && found.broker_id == 0 && found.address == slave.address
        };
        self.until(operation, broker, |found| found.iter().any(is_leading)).await
    }

    /// Lets the master of a replica set continue without its slaves, although the controller has no
    /// majority and cannot remove them from the in-sync set. Until it has a majority again, new
    /// messages are not replicated, and are lost if another broker is then elected without this
    /// one.
    pub async fn go_on_alone(&self, broker: &str) -> Result<()> {
        let operation = "go on alone";
        let master = self.member(operation, broker, |found| found.broker_id == 0).await?;
        let args = wire::ChangeRoleArgs { leads: true, alone: true, ..Default::default() };
        self.change_role(operation, &master, args).await?;
        let has_begun = |found: &BrokerStatus| {
            found.broker == broker && found.broker_id == 0 && found.instance != master.instance
        };
        self.until(operation, broker, |found| found.iter().any(has_begun)).await
    }

    /// Reads a range of the log of the broker at this `host:port`, as it is on its disk: whole blocks
    /// of 4096 bytes within one segment. Only repairs need it.
    pub async fn read_log(
        &self,
        address: &str,
        shard: u16,
        position: u64,
        bytes: u32,
    ) -> Result<Vec<u8>> {
        let operation = "read log";
        let opening = self.asker().pool.opening(shard);
        let connection = Connection::open(address.into(), opening).await?;
        let request = Request::new(Opcode::ReplicateRead, operation).shard(shard);
        let answer = connection.call(request, self.limit(), |fbb| {
            ReplicateRead::create(fbb, &ReplicateReadArgs { position, bytes })
        });
        let run = answer.await.map_err(|error| error.on(address))?.run().to_vec();
        connection.close(Error::closed(operation));
        Ok(run)
    }

    async fn member(
        &self,
        operation: &'static str,
        broker: &str,
        is_it: impl Fn(&BrokerStatus) -> bool,
    ) -> Result<BrokerStatus> {
        let found = self.brokers().await?.into_iter().find(|b| b.broker == broker && is_it(b));
        found.ok_or_else(|| {
            let text = "the name servers know no master with this name";
            Error::new(ErrorKind::NotFound, operation, text).on(broker)
        })
    }

    /// Waits until the name servers say so.
    async fn until(
        &self,
        operation: &'static str,
        broker: &str,
        holds: impl Fn(&[BrokerStatus]) -> bool,
    ) -> Result<()> {
        let begun = Instant::now();
        while !holds(&self.brokers().await?) {
            if begun.elapsed() > PATIENCE {
                let text = format!("the broker has not taken its new role within {PATIENCE:?}");
                return Err(Error::new(ErrorKind::Unknown, operation, text).on(broker));
            }
            sleep(STEP).await;
        }
        Ok(())
    }

    /// Connects to one broker of a set, whatever its role.
    pub(super) async fn connect(&self, to: &BrokerStatus) -> Result<Arc<Connection>> {
        let mut opening = self.asker().pool.opening(ringmq_schema::frame::ANY_SHARD);
        let (cluster, broker) = (to.cluster.as_str().into(), to.broker.as_str().into());
        opening.expected = Some(Identity { cluster, broker, broker_id: to.broker_id });
        Connection::open(to.address.as_str().into(), opening).await
    }

    async fn change_role(
        &self,
        operation: &'static str,
        of: &BrokerStatus,
        args: wire::ChangeRoleArgs,
    ) -> Result<()> {
        let connection = self.connect(of).await?;
        let request = Request::new(Opcode::ChangeRole, operation);
        let answer =
            connection.call(request, self.limit(), |fbb| wire::ChangeRole::create(fbb, &args));
        answer.await.map_err(|error| error.on(&*of.broker))?;
        connection.close(Error::closed(operation));
        Ok(())
    }

    /// The last epoch of a slave's logs, and their ends together; zeros if it does not answer.
    async fn end_of(&self, operation: &'static str, slave: &BrokerStatus) -> (u32, u64) {
        let Ok(connection) = self.connect(slave).await else { return (0, 0) };
        let (mut epoch, mut end) = (0, 0);
        for shard in 0..slave.shards {
            let request = Request::new(Opcode::QueryShard, operation).shard(shard);
            let answer = connection.call(request, self.limit(), |fbb| {
                wire::QueryShard::create(fbb, &wire::QueryShardArgs {})
            });
            let Ok(answer) = answer.await else { return (0, 0) };
            let Ok(table) = answer.read::<wire::QueryShardAnswer<'_>>(operation) else {
                return (0, 0);
            };
            epoch = table.epoch().max(epoch);
            end += table.flushed();
        }
        connection.close(Error::closed(operation));
        (epoch, end)
    }
}
