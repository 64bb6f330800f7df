//! A planted bug for any driver, to prove that a history would notice it.

use crate::driver::{ClusterDriver, ClusterObservation, StepOutcome, StepStatus};
use crate::step::{HistoryBatch, HistoryStep, MessageNumber};

/// A cluster that acknowledges one message without storing it: the last of its first batch.
pub struct LosingDriver<'a> {
    /// The cluster that stores all other messages.
    pub cluster: &'a mut dyn ClusterDriver,
    /// The message that is lost, once it has been acknowledged.
    pub lost: Option<MessageNumber>,
}

impl ClusterDriver for LosingDriver<'_> {
    fn apply(&mut self, step: &HistoryStep) -> StepOutcome {
        let (HistoryStep::Send(batch), None) = (step, self.lost) else {
            return self.cluster.apply(step);
        };
        let last = batch.numbers.end - 1;
        let others = HistoryBatch { numbers: batch.numbers.start..last, ..batch.clone() };
        let mut outcome = self.cluster.apply(&HistoryStep::Send(others));
        if let (StepStatus::Done, Some(&(_, host))) =
            (&outcome.status, outcome.reported_messages.last())
        {
            outcome.reported_messages.push((last, host));
            self.lost = Some(last);
        }
        outcome
    }

    fn observe(&mut self) -> Result<ClusterObservation, String> {
        self.cluster.observe()
    }
}
