//! Two delayed messages with one due time, of which a queue's source gets the first and its target the
//! second.

use super::clients::QueueClientsAndJournal;
use super::{ORDERS, QueueMoveSimulation};
use crate::CheckResult;
use ringmq_schema::opcode::Opcode;

/// The source is offline when they fall due. Then it returns, or is forgotten. Returns the numbers
/// of the messages that were delivered before that, and of those since.
pub fn delayed_across_switch(seed: u64, is_forgotten: bool) -> CheckResult<[Vec<usize>; 2]> {
    let mut world = QueueMoveSimulation::new(seed, None)?;
    let mut journals = [QueueClientsAndJournal::new(ORDERS, 0, &world)];
    let run_for = |world: &mut QueueMoveSimulation, seconds: u64| {
        (0..seconds * 20).try_for_each(|_| world.advance(50_000))
    };
    let due_ms = world.clock.now().wall_ms + 10_000;
    journals[0].send_delayed(&mut world, due_ms)?;
    world.send_move_request(&journals[0], 0, "b", Opcode::BeginMoves)?;
    run_for(&mut world, 5)?;
    journals[0].send_delayed(&mut world, due_ms)?;
    world.sets[0].crash();
    world.handle_crashes(&mut journals);
    run_for(&mut world, 7)?;
    let before = journals[0].fetch_next(&mut world)?;
    if is_forgotten {
        world.transport.forgotten_brokers.borrow_mut().push(world.sets[0].name.to_string());
    } else {
        world.stop_faults_and_finish_moves(&mut journals)?;
    }
    run_for(&mut world, 3)?;
    let mut since = journals[0].fetch_next(&mut world)?;
    since.extend(journals[0].fetch_next(&mut world)?);
    Ok([before, since])
}
