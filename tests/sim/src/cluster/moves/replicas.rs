//! Stops the slave of a target while a queue switches, and checks that the switch waits for it.

use super::super::broker::parse_frame;
use super::super::transport::PendingPeerCall;
use super::QueueMoveSimulation;
use crate::{CheckResult, violation};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::move_terms::MoveRisk;
use ringmq_schema::moves::{Import, ImportRun, MoveTerms, Stage, StepMove};
use ringmq_schema::opcode::Opcode;

impl QueueMoveSimulation {
    /// The operator accepts a smaller replica set, but requires all of its replicas.
    pub(super) fn move_terms_for(&self, target: &str) -> Option<MoveTerms> {
        let replicas = self.sets[self.set_index(target)].replicas();
        self.operator_sets_move_terms
            .then(|| MoveTerms::new(replicas, MoveRisk::Replication as u32))
    }

    /// Inspects a mover's successful request: tracks imports that the slave missed, and stage
    /// changes.
    pub(super) fn observe_mover_call(
        &mut self,
        call: &PendingPeerCall,
        response: &[u8],
    ) -> CheckResult {
        if parse_frame(response)?.header.status() != Status::Ok {
            return Ok(());
        }
        let frame = parse_frame(&call.frame)?;
        let at = self.set_index(&call.to);
        if frame.header.opcode() == Some(Opcode::ImportRun)
            && let Ok(import) = read_table::<ImportRun<'_>>(frame.table)
            && import.kind() != Import::Probe
            && self.sets[at].is_slave_offline()
        {
            self.sets[at].unreplicated_moves.insert(import.id());
        }
        if frame.header.opcode() == Some(Opcode::StepMove)
            && let Ok(step) = read_table::<StepMove<'_>>(frame.table)
        {
            return self.handle_stage_change(at, &step);
        }
        Ok(())
    }

    /// Lets time pass until the master acknowledges without its slave.
    fn stop_slave(&mut self, at: usize) -> CheckResult {
        if self.sets[at].replicas() == 1 {
            return Ok(());
        }
        self.sets[at].stop_slave()?;
        for _ in 0..6 {
            self.clock.advance_to(self.clock.mono_us() + 200_000);
            self.sets.iter_mut().try_for_each(|it| it.tick(self.clock.mono_us()))?;
        }
        Ok(())
    }

    fn handle_stage_change(&mut self, source: usize, step: &StepMove<'_>) -> CheckResult {
        let settings = &self.sets[source].registered_topics[step.topic()].settings;
        let Some(entry) = settings.moves().find(|it| it.id == step.id()) else { return Ok(()) };
        let at = self.set_index(&entry.peer_broker);
        let target = &self.sets[at];
        match step.next() {
            Stage::Releasing if self.has_faults && self.random.once_in(5) => self.stop_slave(at),
            Stage::Given
                if self.operator_sets_move_terms
                    && target.unreplicated_moves.contains(&step.id()) =>
            {
                violation(format!("given to {}, whose slave does not have the queue", target.name))
            }
            _ => Ok(()),
        }
    }
}
