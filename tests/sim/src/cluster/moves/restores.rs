//! Restores the target of a move from a backup that was made before or during the copy, or just after
//! the switch.
//!
//! Clients pause meanwhile, so the backup lacks nothing but the moved queue, and the target must get
//! all of that back from the source.

use super::clients::QueueClientsAndJournal;
use super::{EVENTS, QueueMoveSimulation};
use crate::{CheckResult, violation};
use ringmq_schema::moves::Stage;
use ringmq_schema::opcode::Opcode;

/// Steps for the move to reach its switch, and for the restored target under faults.
const MOVE_STEPS_MAX: u64 = 200;
const FAULT_STEPS: u64 = 30;

/// Restores a target whose source is offline and forgotten. Returns for how many seconds the queue was
/// closed. Afterwards it must accept messages, at new offsets.
pub fn restore_without_source(seed: u64) -> CheckResult<u64> {
    let mut world = QueueMoveSimulation::new(seed, None)?;
    let mut journals = [QueueClientsAndJournal::new(EVENTS, 0, &world)];
    (0..10).try_for_each(|_| journals[0].run_random_operation(&mut world))?;
    journals[0].send(&mut world)?;
    let backup = world.sets[1].back_up();
    world.send_move_request(&journals[0], 0, "b", Opcode::BeginMoves)?;
    world.stop_faults_and_finish_moves(&mut journals)?;
    world.sync_definitions(1, 2)?;
    world.sets[0].crash();
    world.transport.forgotten_brokers.borrow_mut().push(world.sets[0].name.to_string());
    let master = world.sets[1].master_id();
    world.sets[1].restore(backup, master);
    world.handle_crashes(&mut journals);
    world.sets[1].start()?;
    for second in 0..60 {
        (0..10).try_for_each(|_| world.advance(100_000))?;
        world.sync_definitions(2, 1)?;
        journals[0].send(&mut world)?;
        if journals[0].is_last_acknowledged() {
            return Ok(second);
        }
    }
    violation("the queue stays closed")
}

impl QueueMoveSimulation {
    /// Returns whether the queue switched, so that its target was restored.
    pub(super) fn move_and_restore_target(
        &mut self,
        journals: &mut [QueueClientsAndJournal],
    ) -> CheckResult<bool> {
        // A message that fell due after the backup would be delivered again, at another offset.
        (0..15).try_for_each(|_| self.advance(200_000))?;
        let journal = &journals[self.random.index(journals.len())];
        let (topic, id) = (journal.topic, journal.queue_id);
        let source = self.set_index(&self.place(topic, id).host);
        let target = (source + 1 + self.random.index(2)) % 3;
        let name = self.sets[target].name.clone();
        let mut backup = (self.sets[target].back_up(), self.sets[target].master_id());
        self.send_move_request(journal, source, &name, Opcode::BeginMoves)?;
        let steps_before_backup = self.random.below(6);
        for step in 0..MOVE_STEPS_MAX {
            let mut moves = self.sets[source].registered_topics[topic].settings.moves();
            if step < steps_before_backup && moves.all(|it| it.stage < Stage::Frozen) {
                backup = (self.sets[target].back_up(), self.sets[target].master_id());
            }
            drop(moves);
            if self.place(topic, id).host == name {
                break;
            }
            self.advance(20_000)?;
        }
        if self.place(topic, id).host != name {
            return Ok(false);
        }
        if self.random.once_in(3) {
            (0..self.random.below(4)).try_for_each(|_| self.advance(5_000))?;
            backup = (self.sets[target].back_up(), self.sets[target].master_id());
        }
        // The source may still forward, or have the queue in its trash.
        (0..self.random.below(20)).try_for_each(|_| self.advance(200_000))?;
        self.sets[target].restore(backup.0, backup.1);
        self.handle_crashes(journals);
        self.has_faults = true;
        for _ in 0..FAULT_STEPS {
            self.inject_fault()?;
            self.advance(100_000)?;
            self.handle_crashes(journals);
            if self.random.once_in(5) {
                self.sync_definitions(source, target)?;
            }
        }
        self.has_faults = false;
        self.sets.iter_mut().for_each(|it| it.actions_until_crash = None);
        self.handle_crashes(journals);
        self.start_all()?;
        self.sync_definitions(source, target)?;
        Ok(true)
    }
}
