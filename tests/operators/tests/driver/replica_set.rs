//! The steps that concern the master or the slave of a replica set.

use super::{HEALTHY_TIMEOUT, ProcessDriver, to_step_status};
use crate::background::BackgroundApplication;
use crate::servers::{DriverResult, data_dir_name, list_masters};
use ringmq::BrokerStatus;
use ringmq_operators::{HistoryBroker, HistoryStep, MasterEvent, StepStatus};
use std::time::{Duration, Instant};

/// The bandwidth of each shard's connection to a slow slave, in bytes per second.
const SLOW_LINK_RATE: u64 = 500_000;

impl ProcessDriver {
    /// The replica set whose `async_master` may have been replaced because it was dead, or seemed so:
    /// a master on a busy machine can.
    pub(super) fn forced_failover(
        &mut self,
        step: &HistoryStep,
    ) -> DriverResult<Option<HistoryBroker>> {
        let before = self.epoch.take();
        if let Some(broker) =
            self.servers.elected_async_set().filter(|it| self.servers.online().contains(it))
        {
            self.epoch = Some(self.servers.await_replication(broker)?);
        }
        let has_stalled = self.background.as_ref().is_some_and(BackgroundApplication::take_stall);
        let has_changed = before.is_some() && before != self.epoch;
        Ok(self.servers.elected_async_set().filter(|set| match *step {
            HistoryStep::Stop { broker, kill } if broker == *set => kill,
            HistoryStep::Decommission(broker) if broker == *set => false,
            HistoryStep::DisturbMaster { event: MasterEvent::Kill, .. } => true,
            HistoryStep::DisturbMaster { .. }
            | HistoryStep::Failover(_)
            | HistoryStep::ContinueAlone(_) => has_changed && has_stalled,
            _ => has_changed,
        }))
    }

    fn master_and_slave_id(&self, broker: HistoryBroker) -> Option<(BrokerStatus, u32)> {
        let roles = self.servers.with_client(async |client| {
            let name = broker.to_string();
            let master = list_masters(client).await?.into_iter().find(|it| it.broker == name);
            let shards = client.admin().shards(&name).await?;
            Ok(master.zip(shards[0].slaves.first().map(|slave| slave.number)))
        });
        roles.ok().flatten()
    }

    pub(super) fn disturb_master(
        &mut self,
        broker: HistoryBroker,
        slow_slave_ms: u64,
        event: MasterEvent,
    ) -> DriverResult<StepStatus> {
        let Some((_, slave_id)) =
            self.master_and_slave_id(broker).filter(|_| self.background.is_some())
        else {
            return Ok(StepStatus::Skipped);
        };
        let master = (broker, 1 - slave_id);
        if slow_slave_ms > 0 {
            self.servers.proxy(master).throttle_responses(SLOW_LINK_RATE);
            self.background.iter().for_each(|it| it.use_large_bodies(true));
            std::thread::sleep(Duration::from_millis(slow_slave_ms));
        }
        let status = match event {
            MasterEvent::None => Ok(StepStatus::Done),
            MasterEvent::Failover => {
                self.change_replica_set(&HistoryStep::Failover(broker), broker)
            }
            MasterEvent::Stop | MasterEvent::Kill => {
                self.restart_master(master, event == MasterEvent::Kill)
            }
        };
        self.background.iter().for_each(|it| it.use_large_bodies(false));
        self.servers.heal_proxies();
        self.servers.await_registrations()?;
        status
    }

    fn restart_master(
        &mut self,
        master: (HistoryBroker, u32),
        kill: bool,
    ) -> DriverResult<StepStatus> {
        self.servers.stop_replica(master, kill)?;
        // A slave that is out of sync is never elected, so this is no wait for a condition.
        if self.servers.setup.controller {
            std::thread::sleep(Duration::from_secs(2));
        }
        self.servers.start_replica(master);
        Ok(StepStatus::Done)
    }

    pub(super) fn change_replica_set(
        &mut self,
        step: &HistoryStep,
        broker: HistoryBroker,
    ) -> DriverResult<StepStatus> {
        let Some((master, id)) = self.master_and_slave_id(broker) else {
            return Ok(StepStatus::Skipped);
        };
        let stops_controller = matches!(step, HistoryStep::ContinueAlone(_));
        let stops_slave = !matches!(step, HistoryStep::Failover(_));
        if stops_controller {
            self.servers.start_name_server(false)?;
        }
        if stops_slave {
            self.servers.stop_replica((broker, id), stops_controller)?;
        }
        let source = format!("{} --from {}", data_dir_name((broker, id)), master.address);
        let result = step.commands(&self.servers.setup).iter().try_for_each(|line| {
            let line =
                line.replace("$SLAVE_FROM_MASTER", &source).replace("$SLAVE", &id.to_string());
            // The master rejects the command until its lease has expired.
            let deadline = Instant::now() + HEALTHY_TIMEOUT;
            loop {
                match self.run_cli(&line) {
                    Err(_) if stops_controller && Instant::now() < deadline => {
                        std::thread::sleep(Duration::from_secs(2));
                    }
                    result => return result.map(drop),
                }
            }
        });
        if result.is_err() && !stops_slave && !self.servers.setup.controller {
            // A slave that was behind rejects its promotion. The demoted master has every message.
            let _ = self.run_cli(&format!("cluster promote {broker} --number {} --force", 1 - id));
        }
        if stops_controller {
            self.servers.start_name_server(true)?;
        }
        if stops_slave {
            self.servers.start_replica((broker, id));
        }
        // A slow slave would never be in sync again.
        self.servers.heal_proxies();
        self.servers.await_registrations().map_err(|error| format!("{error}, after {result:?}"))?;
        Ok(to_step_status(result.map(|()| StepStatus::Done)))
    }
}
