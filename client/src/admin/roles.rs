//! Manual role changes in a replica set: demoting the master, and promoting a slave.

use super::Admin;
use crate::connection::{BrokerIdentity, Connection, RequestHeader};
use crate::error::{Error, ErrorKind, Result};
use crate::types::BrokerStatus;
use ringmq_schema::admin as wire;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::replicate::{ReplicateRead, ReplicateReadArgs};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Longest time for a broker to take its new role.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Admin {
    /// Makes the master of a replica set a slave. It first rejects writes until a slave has its whole
    /// log. If none has within the request timeout, it resumes, and the call fails. Afterwards the
    /// replica set has no master until one of its brokers is promoted.
    pub async fn demote(&self, broker: &str) -> Result<()> {
        self.make_slave(broker, false).await
    }

    /// Like [`Admin::demote`], but waits for no slave. Messages that only this broker has are lost if
    /// another one is promoted.
    pub async fn force_demote(&self, broker: &str) -> Result<()> {
        self.make_slave(broker, true).await
    }

    async fn make_slave(&self, broker: &str, force: bool) -> Result<()> {
        let operation = "demote broker";
        let master = self.find_broker(operation, broker, |found| found.broker_id == 0).await?;
        let args = wire::ChangeRoleArgs { force, ..Default::default() };
        self.change_role(operation, &master, args).await?;
        let is_master = |found: &BrokerStatus| {
            found.broker == broker && found.broker_id == 0 && found.instance == master.instance
        };
        self.await_role_change(operation, broker, |found| !found.iter().any(is_master)).await
    }

    /// Makes a slave the master of its replica set: the one with this number, or else the one with
    /// the longest log. Fails if the name servers know another master, or if the slave may be
    /// missing messages that another broker has. In the second case `force` promotes it anyway, and
    /// these are lost.
    pub async fn promote(&self, broker: &str, number: Option<u32>, force: bool) -> Result<()> {
        let operation = "promote broker";
        let mut slaves = Vec::new();
        let is_master = |found: &BrokerStatus| found.broker == broker && found.broker_id == 0;
        for slave in self.brokers().await? {
            if slave.broker == broker && slave.broker_id > 0 {
                slaves.push((self.slave_epoch_and_log_end(operation, &slave).await, slave));
            }
        }
        let longest = slaves.iter().map(|(end, _)| *end).max();
        // The name servers number slaves from 1 on, as 0 is the master.
        let is_match = |(end, slave): &(_, BrokerStatus)| match number {
            Some(number) => slave.broker_id == number + 1,
            None => Some(*end) == longest,
        };
        let Some((end, slave)) = slaves.into_iter().find(is_match) else {
            let text = "the name servers know no such slave";
            return Err(Error::new(ErrorKind::NotFound, operation, text).on(broker));
        };
        if Some(end) < longest && !force {
            let text = "another slave has more of the log: promote it, or messages are lost";
            return Err(Error::new(ErrorKind::Invalid, operation, text).on(broker));
        }
        let started = Instant::now();
        let leads = true;
        let mut is_forced = false;
        let args = |force| wire::ChangeRoleArgs { leads, force, ..Default::default() };
        while let Err(error) = self.change_role(operation, &slave, args(is_forced)).await {
            if force && !is_forced && error.kind() == ErrorKind::Invalid {
                is_forced = true;
                continue;
            }
            let is_denied = error.kind() == ErrorKind::Denied;
            // The slave learns a little later than this client that its master is gone.
            if !is_denied
                || started.elapsed() > ROLE_CHANGE_TIMEOUT
                || self.brokers().await?.iter().any(is_master)
            {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
        let is_new_master = |found: &BrokerStatus| {
            found.broker == broker && found.broker_id == 0 && found.address == slave.address
        };
        self.await_role_change(operation, broker, |found| found.iter().any(is_new_master)).await
    }

    /// Lets the master of a replica set continue without its slaves, although the controller has no
    /// majority and cannot remove them from the in-sync set. Until it has a majority again, new
    /// messages are not replicated, and are lost if another broker is then elected without this
    /// one.
    pub async fn go_on_alone(&self, broker: &str) -> Result<()> {
        let operation = "go on alone";
        let master = self.find_broker(operation, broker, |found| found.broker_id == 0).await?;
        let args = wire::ChangeRoleArgs { leads: true, alone: true, ..Default::default() };
        self.change_role(operation, &master, args).await?;
        let has_begun = |found: &BrokerStatus| {
            found.broker == broker && found.broker_id == 0 && found.instance != master.instance
        };
        self.await_role_change(operation, broker, |found| found.iter().any(has_begun)).await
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
        let opening = self.rpc().pool.connect_options(shard);
        let connection = Connection::open(address.into(), opening).await?;
        let request = RequestHeader::new(Opcode::ReplicateRead, operation).shard(shard);
        let response = connection.call(request, self.request_timeout(), |fbb| {
            ReplicateRead::create(fbb, &ReplicateReadArgs { position, bytes })
        });
        let run = response.await.map_err(|error| error.on(address))?.records().to_vec();
        connection.close(Error::closed(operation));
        Ok(run)
    }

    async fn find_broker(
        &self,
        operation: &'static str,
        broker: &str,
        is_match: impl Fn(&BrokerStatus) -> bool,
    ) -> Result<BrokerStatus> {
        let found = self.brokers().await?.into_iter().find(|b| b.broker == broker && is_match(b));
        found.ok_or_else(|| {
            let text = "the name servers know no master with this name";
            Error::new(ErrorKind::NotFound, operation, text).on(broker)
        })
    }

    /// Polls the name servers until their list of brokers meets the condition.
    async fn await_role_change(
        &self,
        operation: &'static str,
        broker: &str,
        condition: impl Fn(&[BrokerStatus]) -> bool,
    ) -> Result<()> {
        let started = Instant::now();
        while !condition(&self.brokers().await?) {
            if started.elapsed() > ROLE_CHANGE_TIMEOUT {
                let text =
                    format!("the broker has not taken its new role within {ROLE_CHANGE_TIMEOUT:?}");
                return Err(Error::new(ErrorKind::Unknown, operation, text).on(broker));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Connects to one broker of a replica set, whatever its role.
    pub(super) async fn connect_to_replica(&self, to: &BrokerStatus) -> Result<Arc<Connection>> {
        let mut opening = self.rpc().pool.connect_options(ringmq_schema::frame::ANY_SHARD);
        let cluster = to.cluster.as_str().into();
        let broker = to.broker.as_str().into();
        opening.expected_broker = Some(BrokerIdentity { cluster, broker, broker_id: to.broker_id });
        Connection::open(to.address.as_str().into(), opening).await
    }

    pub(super) async fn change_role(
        &self,
        operation: &'static str,
        replica: &BrokerStatus,
        args: wire::ChangeRoleArgs,
    ) -> Result<()> {
        let connection = self.connect_to_replica(replica).await?;
        let request = RequestHeader::new(Opcode::ChangeRole, operation);
        // A handover may take the request timeout, and its response as long again.
        let wait_ms = u32::try_from(self.request_timeout().as_millis()).unwrap_or(u32::MAX);
        let timeout = self.request_timeout().saturating_mul(if args.leads { 1 } else { 2 });
        let args = wire::ChangeRoleArgs { wait_ms, ..args };
        let response =
            connection.call(request, timeout, |fbb| wire::ChangeRole::create(fbb, &args));
        response.await.map_err(|error| error.on(&*replica.broker))?;
        connection.close(Error::closed(operation));
        Ok(())
    }

    /// A slave's highest epoch, and the sum of its shards' flushed positions; zeros if it does not
    /// respond.
    async fn slave_epoch_and_log_end(
        &self,
        operation: &'static str,
        slave: &BrokerStatus,
    ) -> (u32, u64) {
        let Ok(connection) = self.connect_to_replica(slave).await else { return (0, 0) };
        let mut epoch = 0;
        let mut end = 0;
        for shard in 0..slave.shards {
            let request = RequestHeader::new(Opcode::QueryShard, operation).shard(shard);
            let response = connection.call(request, self.request_timeout(), |fbb| {
                wire::QueryShard::create(fbb, &wire::QueryShardArgs {})
            });
            let Ok(response) = response.await else { return (0, 0) };
            let Ok(table) = response.read::<wire::QueryShardAnswer<'_>>(operation) else {
                return (0, 0);
            };
            epoch = table.epoch().max(epoch);
            end += table.flushed();
        }
        connection.close(Error::closed(operation));
        (epoch, end)
    }
}
