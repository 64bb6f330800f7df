//! Planned changes of the master, and slow slaves. The product's [`Handover`] decides when a master
//! may go.
//!
//! About every fifth seed has nothing else: no broker dies and none is cut off, so nothing may be lost.

use super::ReplicaSimulation;
use super::events::BrokerEvent;
use super::planted::ReplicationBug;
use crate::CheckResult;
use ringmq_core::election::Handover;
use ringmq_core::interface::Input;

const POLL_INTERVAL_US: u64 = 2_000;
/// The defaults of `stop_timeout`, and of a command's `--timeout`.
const STOP_TIMEOUT_US: u64 = 30_000_000;
const COMMAND_TIMEOUT_US: u64 = 5_000_000;

/// Why a master hands over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HandoverCause {
    /// It was told to stop, and does so in any case.
    Signal,
    /// A demotion, or a failover that may name a successor. If that fails, the master resumes.
    Command(Option<u32>),
}

/// A link on which a slave receives the log slowly.
#[derive(Debug, Clone, Copy)]
pub(super) struct SlowSlave {
    slave: usize,
    us_per_byte: u64,
    /// No response takes longer, or the slave would be as good as cut off.
    frame_us_max: u64,
    busy_until_us: u64,
}

impl ReplicaSimulation {
    /// Does what an operator would on an ordinary day, or changes the speed of a slave.
    pub(super) fn inject_planned_change(&mut self) -> CheckResult {
        let master = self.master;
        let slave = (master + 1 + self.random.index(self.brokers.len() - 1)) % self.brokers.len();
        let successor = self.random.percent(50).then_some(slave as u32);
        match self.random.below(6) {
            0 => self.schedule_within(master, 1, BrokerEvent::HandOver(HandoverCause::Signal)),
            1 if self.elections.is_some() => return self.fail_over(successor),
            1 => {
                self.schedule_within(master, 1, BrokerEvent::HandOver(HandoverCause::Command(None)))
            }
            2 if self.elections.is_some() => self.make_replica_unhealthy(self.now_us + 3_000_000),
            3 => self.slow_slave = None,
            _ => {
                let us_per_byte = *self.random.pick(&[1, 10, 100]);
                let frame_us_max = *self.random.pick(&[100_000, 250_000]);
                self.slow_slave =
                    Some(SlowSlave { slave, us_per_byte, frame_us_max, busy_until_us: 0 });
                self.trace(|| format!("a slave is slow: {:?}", self.slow_slave));
            }
        }
        Ok(())
    }

    /// When a response of this length, which is sent now, has passed a slave's link.
    pub(super) fn transmitted_at_us(&mut self, slave: usize, bytes: usize) -> u64 {
        let Some(link) = self.slow_slave.as_mut().filter(|link| link.slave == slave) else {
            return self.now_us;
        };
        let takes_us = (bytes as u64 * link.us_per_byte).min(link.frame_us_max);
        link.busy_until_us = link.busy_until_us.max(self.now_us) + takes_us;
        link.busy_until_us
    }

    /// Begins a handover, as a broker's runtime does. A slave that is told to stop needs none.
    pub(super) fn begin_handover(&mut self, broker: usize, cause: HandoverCause) -> CheckResult {
        let number = self.random.next_u64();
        let replica = &mut self.brokers[broker];
        let (successor, timeout_us) = match cause {
            HandoverCause::Command(_) if !replica.is_master() || replica.handover.is_some() => {
                return Ok(());
            }
            HandoverCause::Command(successor) => (successor, COMMAND_TIMEOUT_US),
            HandoverCause::Signal => (None, STOP_TIMEOUT_US),
        };
        if !replica.is_master() || self.planted.is(ReplicationBug::StopsWithoutHandover) {
            return self.process_input(broker, Input::Stop);
        }
        let now_us = replica.now(self.now_us).mono_us;
        replica.handover = Some((Handover::new(number, successor, timeout_us, now_us), cause));
        replica.has_incomplete_handover = true;
        self.trace(|| format!("broker {broker} hands over: {cause:?}"));
        self.schedule_within(broker, POLL_INTERVAL_US, BrokerEvent::PollHandover);
        self.process_input(broker, Input::Handover(Some(number)))
    }

    /// Whether a broker has just been frozen, or cannot reach a replica or the controller.
    fn is_cut_off(&self, broker: usize) -> bool {
        self.now_us < self.brokers[broker].paused_until_us + POLL_INTERVAL_US
            || (0..=self.brokers.len())
                .any(|other| other != broker && self.is_partitioned(broker, other))
            || self.elections.as_ref().is_some_and(|all| all.is_unavailable(self.now_us))
    }

    /// Stops a master whose handover has ended, or lets it resume.
    pub(super) fn poll_handover(&mut self, broker: usize) -> CheckResult {
        let must_stop = matches!(self.brokers[broker].handover, Some((_, HandoverCause::Signal)));
        if must_stop && self.is_cut_off(broker) {
            self.record_master_loss(broker);
        }
        let replica = &mut self.brokers[broker];
        let now_us = replica.now(self.now_us).mono_us;
        let (Some(core), Some((handover, cause))) = (&replica.host.core, &mut replica.handover)
        else {
            return Ok(());
        };
        let cause = *cause;
        let views = [core.controller_view()];
        let asks_only_shard = self.planted.is(ReplicationBug::HandsOverToLeavingSlave);
        let result = match self.elections.as_mut().filter(|_| !asks_only_shard) {
            Some(elections) => {
                elections.participant(broker).poll_handover(handover, &views, now_us)
            }
            None => handover.poll(&views, None, now_us),
        };
        let Some(result) = result else {
            self.schedule_within(broker, POLL_INTERVAL_US, BrokerEvent::PollHandover);
            return Ok(());
        };
        replica.has_handed_over |= result.is_ok();
        replica.has_incomplete_handover &= result.is_err();
        self.handovers += u64::from(result.is_ok());
        let resumes = result.is_err() && cause != HandoverCause::Signal;
        replica.handover.take_if(|_| resumes);
        self.trace(|| format!("the handover of broker {broker} ends: {result:?}"));
        self.process_input(broker, if resumes { Input::Handover(None) } else { Input::Stop })
    }
}
