//! Replica sets with a controller: name servers elect their masters.
//!
//! | part | what it is |
//! |---|---|
//! | `state` | the controller of the name servers. It is sometimes unreachable |
//! | `agent` | a broker's requests to the controller, and the effects of the responses |
//! | `network` | requests and responses in transit |
//! | `leadership` | the master of each epoch, and whether two ever served at the same time |
//! | `outage` | a restart of everything, snapshots of disks, full disks and wrong clocks |
//! | `planted` | bugs that the oracle must find |
//! | `faults` | partitions between brokers and controller, lost disks, operators |
//!
//! The rules of both sides are those of the product: `ringmq_rules` and `ringmq_core::election`. The
//! code between them is reimplemented here.

mod agent;
mod faults;
mod leadership;
mod network;
mod outage;
mod planted;
mod state;

use super::ReplicaSimulation;
use super::broker::SimReplica;
use super::events::{BrokerEvent, ReplicaSimEvent};
use super::handover::HandoverCause;
use super::planted::ReplicationBug;
use crate::clock::SimClock;
use crate::disk::SimDisk;
use crate::{CheckResult, violation};
use agent::{ControllerAgent, ShardDirectives};
use leadership::LeadershipHistory;
use network::ControllerMessage;
use outage::WRONG_CLOCK_MS;
use ringmq_core::election::{DesiredRole, ElectionParticipant, LocalReplica, RestartRole};
use ringmq_core::interface::{BLOCK_BYTES, Input};
use ringmq_core::replicate::page::ReplicaPage;
use state::SimController;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Interval at which the controller and each broker check for due work.
const POLL_INTERVAL_US: u64 = 50_000;

/// The simulated controller, each broker's agent, and the messages between them.
pub(super) struct SimControlPlane {
    controller: SimController,
    agents: Vec<ControllerAgent>,
    in_transit: BTreeMap<u64, ControllerMessage>,
    next_message_id: u64,
    /// The last change that was broadcast to all brokers.
    last_broadcast_change: u64,
    leadership: LeadershipHistory,
}

impl SimControlPlane {
    pub(super) fn new(brokers: usize, silence_ms: u64) -> SimControlPlane {
        SimControlPlane {
            controller: SimController::new(silence_ms),
            agents: (0..brokers).map(|_| ControllerAgent::default()).collect(),
            in_transit: BTreeMap::new(),
            next_message_id: 0,
            last_broadcast_change: 0,
            leadership: LeadershipHistory::default(),
        }
    }

    pub(super) fn participant(&mut self, broker: usize) -> &mut ElectionParticipant {
        &mut self.agents[broker].participant
    }

    /// Whether the name servers have no quorum.
    pub(super) fn is_unavailable(&self, now_us: u64) -> bool {
        self.controller.is_unavailable(now_us)
    }

    /// Elections that ended with a master.
    pub(super) fn completed_elections(&self) -> u64 {
        self.controller.table.elections
    }
}

/// The replica page of a disk.
pub(super) fn replica_page(disk: &SimDisk) -> Option<ReplicaPage> {
    let pages = disk.replica_page().chunks(BLOCK_BYTES).filter_map(ReplicaPage::decode);
    pages.max_by_key(|(_, counter)| *counter).map(|(page, _)| page)
}

/// Identity of the disk that a broker has now.
fn disk_id(broker: &SimReplica) -> u64 {
    replica_page(&broker.host.disk)
        .map_or(broker.config.replication.replica_id, |page| page.replica_id)
}

impl ReplicaSimulation {
    /// Decides the role of a starting broker, which may have been elected. Returns whether it is a
    /// slave.
    pub(super) fn decide_starts_as_slave(&mut self, broker: usize) -> bool {
        let Some(elections) = &mut self.elections else { return broker != self.master };
        let number = self.random.next_u64() | 1;
        let one = &mut self.brokers[broker];
        let page = replica_page(&one.host.disk);
        let agent = &mut elections.agents[broker];
        let elected = agent.take_won_election();
        let LocalReplica {
            incarnation: mut run,
            is_configured_master: mut claims,
            has_had_complete_log: is_confirmed,
            ..
        } = agent.participant.local_replica();
        if elected.is_none() {
            run = number;
        }
        if !agent.restarts_in_process {
            // Its settings make broker 0 a master, even if it has never been one.
            claims = broker == 0 || page.as_ref().is_some_and(|page| page.is_master);
        }
        let is_known = elections.controller.replica_set().is_some();
        let is_slave = match page {
            // A broker that lost its disk finds the replica set at the name servers.
            None => broker != 0 || is_known && one.host.disk.segments().is_empty(),
            Some(page) => page.has_controller || !page.is_master,
        };
        let follows = elected.is_none() && (agent.restarts_in_process || is_slave);
        let is_confirmed = is_confirmed && agent.restarts_in_process;
        let me = LocalReplica {
            replica_number: broker as u32,
            incarnation: run,
            is_configured_master: claims,
            is_master: !follows,
            has_had_complete_log: is_confirmed,
        };
        let lease_ms = self.plan.config.replication.lease_ms;
        let history = std::mem::take(&mut agent.history);
        *agent = ControllerAgent::new(me, lease_ms, elected.as_ref(), history);
        one.config.replication.elected = elected;
        follows
    }

    /// Starts the periodic controller polls of a broker that has just opened.
    pub(super) fn start_agent(&mut self, broker: usize) {
        if self.elections.is_some() {
            self.schedule_within(
                broker,
                POLL_INTERVAL_US,
                BrokerEvent::PollAgent { is_periodic: true },
            );
        }
    }

    /// Schedules an early poll if the shard has a change for the controller.
    pub(super) fn wake_agent_on_change(&mut self, broker: usize) {
        let Some(elections) = &mut self.elections else { return };
        let Some(core) = &self.brokers[broker].host.core else { return };
        let agent = &mut elections.agents[broker];
        if std::mem::replace(&mut agent.seen_view_version, core.view_version())
            != core.view_version()
        {
            self.schedule_within(broker, 1_000, BrokerEvent::PollAgent { is_periodic: false });
        }
    }

    /// Sends a broker's due requests to the controller, and applies the controller's decisions.
    pub(super) fn poll_agent(&mut self, broker: usize, is_periodic: bool) -> CheckResult {
        if is_periodic {
            self.schedule_within(broker, POLL_INTERVAL_US, BrokerEvent::PollAgent { is_periodic });
        }
        let now_us = self.now_us;
        let Some(elections) = &mut self.elections else { return Ok(()) };
        let clock_ms = self.brokers[broker].now(now_us).wall_ms - SimClock::default().now().wall_ms;
        let Some(core) = &self.brokers[broker].host.core else { return Ok(()) };
        let mut views = [core.controller_view()];
        if !views[0].is_open {
            return Ok(());
        }
        let agent = &mut elections.agents[broker];
        agent.tamper_view(&self.planted, &mut views[0]);
        views[0].is_disk_full |= now_us < agent.history.disk_full_until_us;
        let error_ms = if now_us < agent.history.clock_ahead_until_us { WRONG_CLOCK_MS } else { 0 };
        agent.clock_ahead_ms = clock_ms - (now_us / 1000) as i64 + error_ms;
        let desired = agent.participant.desired_role(&views);
        agent.replay_old_approval(&self.planted);
        for mut payload in agent.due_requests(&views, now_us) {
            if planted::tamper_request(&self.planted, &views[0], &mut payload) {
                self.send_control(broker, payload);
            }
        }
        self.apply_desired_role(broker, desired)
    }

    fn apply_desired_role(&mut self, broker: usize, desired: DesiredRole) -> CheckResult {
        let Some(elections) = &mut self.elections else { return Ok(()) };
        let agent = &mut elections.agents[broker];
        if desired == DesiredRole::default() {
            return Ok(());
        }
        let DesiredRole {
            epoch_to_promise: promise,
            accepts_data_loss: may_lose,
            master_address: master,
            in_sync,
            restart_as: next,
            replica_numbers: roster,
        } = desired;
        let is_slave = in_sync.is_none() && next != Some(RestartRole::Slave);
        if is_slave && next.is_none() {
            agent.master = master.and_then(|master| master.parse().ok());
        }
        if let Some(next) = next.filter(|_| agent.next_role.is_none()) {
            self.schedule_within(broker, 2_000, BrokerEvent::Stop);
            self.trace(|| format!("broker {broker} is to start again: {next:?}"));
            let Some(elections) = &mut self.elections else { return Ok(()) };
            elections.agents[broker].next_role = Some(next);
        }
        let Some(elections) = &mut self.elections else { return Ok(()) };
        let agent = &mut elections.agents[broker];
        let in_sync = in_sync.map(|members| Arc::new(agent.tamper_in_sync(&self.planted, members)));
        let orders = ShardDirectives { promised_epoch: promise, may_lose, in_sync, roster };
        if agent.directives.as_ref() == Some(&orders) {
            return Ok(());
        }
        agent.directives = Some(orders.clone());
        if !orders.roster.is_empty() {
            self.process_input(broker, Input::Roster(&orders.roster))?;
        }
        match orders.in_sync {
            Some(in_sync) => self.process_input(broker, Input::InSync(in_sync)),
            None if self.planted.is(ReplicationBug::PromiseIsIgnored) => Ok(()),
            None => self.process_input(broker, Input::Promise { epoch: promise, may_lose }),
        }
    }

    /// Handles a broker's clean shutdown. `reopens`: it restarts to truncate its log.
    pub(super) fn handle_clean_stop(&mut self, broker: usize, reopens: bool) {
        let Some(elections) = &mut self.elections else { return };
        let agent = &mut elections.agents[broker];
        if reopens {
            // The pending work on the log takes precedence over a role change.
            agent.next_role = None;
        }
        agent.restarts_in_process = reopens || agent.next_role.is_some();
        let Some(core) = &self.brokers[broker].host.core else { return };
        let successor = match self.brokers[broker].handover {
            Some((_, HandoverCause::Command(successor))) => successor,
            _ => None,
        };
        for payload in agent.step_down_requests(&[core.controller_view()], successor) {
            self.send_control(broker, payload);
        }
    }

    /// Drops the pending role change of a broker that crashed.
    pub(super) fn drop_role_change(&mut self, broker: usize) {
        if let Some(elections) = &mut self.elections {
            let agent = &mut elections.agents[broker];
            if !agent.restarts_in_process {
                agent.next_role = None;
            }
        }
    }

    /// Runs the controller's periodic work, and broadcasts changes.
    pub(super) fn poll_controller(&mut self) -> CheckResult {
        self.events.schedule(self.now_us + POLL_INTERVAL_US, ReplicaSimEvent::PollController);
        let now_us = self.now_us;
        let faults_enabled = self.faults_enabled();
        let Some(elections) = &mut self.elections else { return Ok(()) };
        if faults_enabled && elections.controller.is_unavailable(now_us) {
            return Ok(());
        }
        if let Err(reason) = elections.controller.run_elections(now_us / 1000) {
            return violation(reason);
        }
        self.broadcast_entry();
        Ok(())
    }

    /// Whether the broker that a slave last replicated from is still the master.
    pub(super) fn follows_current_master(&self, slave: usize) -> bool {
        self.elections
            .as_ref()
            .is_none_or(|all| all.agents[slave].history.last_master == Some(self.master))
    }

    /// Records the master that a slave connects to.
    pub(super) fn record_slave_master(&mut self, slave: usize, master: usize) {
        if let Some(elections) = &mut self.elections {
            elections.agents[slave].history.last_master = Some(master);
        }
    }

    /// The master that a slave should replicate from; the slave itself if it knows none.
    pub(super) fn master_of(&mut self, slave: usize) -> usize {
        let Some(elections) = &self.elections else { return self.master };
        let agent = &elections.agents[slave];
        if agent.participant.entry().revision > 0 {
            return agent.master.unwrap_or(slave);
        }
        // The name servers may list a master that was replaced.
        let listed: Vec<usize> =
            (0..self.brokers.len()).filter(|n| self.brokers[*n].is_master()).collect();
        if listed.is_empty() { slave } else { *self.random.pick(&listed) }
    }

    /// The broker that a client sends to. Clients learn of a new master with a delay.
    pub(super) fn broker_for_client(&mut self, client: usize) -> usize {
        if self.elections.is_none() {
            return self.master;
        }
        let one = &self.clients[client];
        let stays = !one.awaiting_response.is_empty() || self.random.percent(90);
        if !self.brokers[one.broker].is_master() || !stays {
            self.clients[client].broker = self.master;
        }
        self.clients[client].broker
    }

    /// The replicas other than `master` that the controller lists as in sync and that can become
    /// master.
    pub(super) fn electable_replicas(&mut self, master: usize) -> Option<Vec<usize>> {
        self.elections.as_ref()?;
        self.clear_old_disk_flags();
        let elections = self.elections.as_ref()?;
        let set = elections.controller.replica_set()?;
        // A controller that has lost its entries lists all replicas, in sync or not.
        if set.election.as_ref().is_some_and(|election| election.is_recovery) {
            return Some(Vec::new());
        }
        let can_lead = |number: usize, id: u64| {
            let has_all = !elections.agents[number].history.has_old_disk;
            number != master && has_all && disk_id(&self.brokers[number]) == id
        };
        let members = set.in_sync.iter().map(|(number, member)| (*number as usize, member.id));
        Some(members.filter(|(n, id)| can_lead(*n, *id)).map(|(n, _)| n).collect())
    }

    /// Clears `has_old_disk` of replicas that have caught up.
    fn clear_old_disk_flags(&mut self) {
        let Some(elections) = &mut self.elections else { return };
        let leader = &self.brokers[self.master];
        let Some(leads) = leader.host.core.as_ref().filter(|_| leader.is_master()) else { return };
        let watermark = leads.metrics().watermark;
        for (agent, broker) in elections.agents.iter_mut().zip(&self.brokers) {
            let has_all = broker.host.core.as_ref().is_some_and(|core| {
                let stats = core.metrics();
                !stats.is_in_doubt && stats.flushed >= watermark
            });
            agent.history.has_old_disk &= broker.has_unreported_disk_loss || !has_all;
        }
    }
}
