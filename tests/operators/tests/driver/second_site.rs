//! The loss of the first site, as the manual has an operator handle it.
//!
//! The second site takes over the addresses and directory names of the first, so that later steps need
//! not know which site they are at. The application that runs throughout is not stopped.

use super::{ProcessDriver, to_step_status};
use crate::background::BackgroundApplication;
use crate::command_line::RunningCommand;
use crate::servers::{DriverResult, poll_interval};
use ringmq_operators::{HistoryBatch, HistoryBroker, HistoryStep, LearnerFault, StepStatus};
use ringmq_test_kit::learners::{complete_until, has_learner_caught_up};
use ringmq_test_kit::{TestServer, WAIT_TIMEOUT, eventually};
use std::collections::BTreeSet;
use std::time::{Instant, SystemTime};

impl ProcessDriver {
    pub(super) fn lose_first_site(
        &mut self,
        step: &HistoryStep,
        batch: &HistoryBatch,
        fault: LearnerFault,
    ) -> DriverResult<StepStatus> {
        // Learners stop at different moments of a move. The oracle knows that only of restores.
        if !self.have_moves_ended(step) {
            return Ok(StepStatus::Skipped);
        }
        let brokers = self.servers.online();
        self.await_learners(&brokers)?;
        brokers.iter().for_each(|it| await_promotable(&self.servers.learners[it]));
        self.await_learners(&brokers)?;
        let sent = self.send_around(batch, fault);
        // The oracle must not take the second site's new epoch for a failover.
        if let Some(set) = self.servers.elected_async_set().filter(|it| brokers.contains(it)) {
            let epoch = self.servers.await_replication(set)?;
            self.epoch.take_if(|before| *before == epoch);
        }
        self.servers.destroy_first_site()?;
        self.background.iter().for_each(BackgroundApplication::ignore_sends_in_flight);
        let mut acknowledgements = std::mem::take(&mut self.acknowledgements);
        acknowledgements.extend(self.background.iter().flat_map(|it| it.take_acknowledgements()));
        for broker in &brokers {
            let printed = self.promote(step, *broker)?;
            let later = acknowledgements.iter().filter(|it| it.host == *broker && it.at >= printed);
            self.after_printed_time.extend(later.map(|it| it.number));
        }
        self.servers.start_name_server(self.servers.setup.controller)?;
        for broker in &brokers {
            self.servers.start(*broker, false)?;
            self.servers.start_learner(*broker)?;
        }
        Ok(to_step_status(sent))
    }

    /// After this, the loss can take nothing that an earlier step has done.
    fn await_learners(&self, brokers: &BTreeSet<HistoryBroker>) -> DriverResult {
        let started = Instant::now();
        let mut behind = brokers.clone();
        loop {
            let output =
                RunningCommand::start(&self.servers, "cluster status -o json", false).output()?;
            let status = serde_json::from_str(&output).unwrap_or_default();
            behind.retain(|broker| !has_learner_caught_up(&status, &broker.to_string()));
            if behind.is_empty() {
                return Ok(());
            }
            if started.elapsed() > WAIT_TIMEOUT {
                return Err(format!("the learners of {behind:?} do not catch up: {output}").into());
            }
            self.servers.check_running()?;
            std::thread::sleep(poll_interval(started));
        }
    }

    /// Sends one half of a batch before the fault, and the other after it.
    fn send_around(
        &mut self,
        batch: &HistoryBatch,
        fault: LearnerFault,
    ) -> DriverResult<StepStatus> {
        let middle = batch.numbers.start.midpoint(batch.numbers.end);
        let half = |numbers| HistoryStep::Send(HistoryBatch { numbers, ..batch.clone() });
        let first = self.run_application(&half(batch.numbers.start..middle));
        let learners = self.servers.learners.values().filter(|it| it.is_started());
        match fault {
            LearnerFault::None => {}
            LearnerFault::Freeze => learners.for_each(|learner| learner.freeze()),
            LearnerFault::Kill => learners.for_each(TestServer::kill),
        }
        first.and(self.run_application(&half(middle..batch.numbers.end)))
    }

    /// Makes the learner's directory that of replica 0. Returns the printed time.
    fn promote(&self, step: &HistoryStep, broker: HistoryBroker) -> DriverResult<SystemTime> {
        let learner = &self.servers.learners[&broker];
        if learner.is_started() {
            learner.thaw();
            if let code @ (None | Some(1..)) = learner.terminate() {
                return Err(format!("{} stops with {code:?}", learner.name()).into());
            }
        }
        let line = step.commands(&self.servers.setup)[0].replace("$LEARNER", learner.name());
        let report = self.run_cli(&format!("{line} -o json"))?;
        std::fs::rename(learner.directory(), self.servers.path(&broker.to_string()))?;
        let printed = complete_until(&serde_json::from_str(&report)?);
        Ok(printed.ok_or_else(|| format!("no time is printed: {report}"))?)
    }
}

/// A learner stores the end of its initial sync with a delay, which a kill could fall into. Only the
/// directory of a stopped learner shows that.
fn await_promotable(learner: &TestServer) {
    eventually("the learner has stored the end of its initial sync", || {
        learner.stop();
        let refusal = learner.promote_command().output().stderr;
        learner.start();
        !refusal.contains("initial sync is incomplete")
    });
}
