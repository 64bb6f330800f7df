//! When a running master is replaced.
//!
//! An election makes the slaves stop replicating at once. So a planned one begins only at the request
//! of the master, which first waits until they have its whole log.
//!
//! A master that is cut off from its slaves yields to them, if they can reach `min_in_sync` without
//! it and it cannot without them. A master cannot tell slaves that died from slaves that it cannot
//! reach. The name servers can, so they review each request to remove a slave. Either outcome keeps
//! every acknowledged message.

use crate::liveness::{HANDOVER_SILENCE_MS, HandoverRequest, LivenessTracker};
use crate::replica_set::{ControllerCommand, ReplicaNumber, ReplicaSetState};

/// Asks the master to hand over, in place of a command of an operator or of the scheduler that would
/// begin a planned election. Returns false if the command is to be proposed as it is.
pub fn ask_master_instead(
    name: &str,
    set: &ReplicaSetState,
    liveness: &mut LivenessTracker,
    command: &ControllerCommand,
    now_ms: u64,
) -> bool {
    let successor = match *command {
        ControllerCommand::FailOver { to, accept_loss: false, .. } => to,
        ControllerCommand::Call { leaving: Some(_), is_cut_off: false, .. } => None,
        _ => return false,
    };
    let Some(master) = set.master.filter(|_| set.election.is_none()) else { return false };
    let last = liveness.last_heartbeat(name, master.number, now_ms);
    let can_hand_over = last.is_some_and(|(idle_ms, it)| {
        let is_master = (it.incarnation, it.master_epoch) == (master.run, set.epoch);
        is_master && it.can_hand_over && idle_ms < HANDOVER_SILENCE_MS
    });
    // An invalid command gets its rejection.
    let asks = can_hand_over && set.clone().apply(command).is_ok();
    if asks {
        liveness.request_handover(name, set.epoch, HandoverRequest { successor }, now_ms);
    }
    asks
}

/// Returns what to do instead of a request to change the in-sync set: the request itself, an
/// election, or `None` if it is too early to tell. `min_in_sync` is 0 for an `async_master`.
pub fn in_sync_change_or_handover(
    name: &str,
    set: &ReplicaSetState,
    liveness: &mut LivenessTracker,
    command: ControllerCommand,
    min_in_sync: u32,
    now_ms: u64,
) -> Option<ControllerCommand> {
    let ControllerCommand::Change { epoch, version, number, add: false, .. } = command else {
        return Some(command);
    };
    let Some(master) = set.master.map(|master| master.number) else { return Some(command) };
    // A master that never reached this slave was just elected. If it handed over too, replicas
    // that all cannot reach each other would do so for ever.
    let was_reached = set.in_sync.get(&number).is_some_and(|member| member.epoch == epoch);
    let is_current = (epoch, version) == (set.epoch, set.version) && set.election.is_none();
    let others = set.replicas.iter().filter(|(n, replica)| **n != master && replica.votes);
    let min = min_in_sync as usize;
    if min < 2 || others.clone().count() < min {
        return Some(command);
    }
    let online = others.filter(|(n, replica)| liveness.is_online(name, **n, replica.id, now_ms));
    let online: Vec<ReplicaNumber> = online.map(|(number, _)| *number).collect();
    // A follower's table can lag, and the leader applies forwarded commands without reviewing them.
    if epoch == set.epoch && version > set.version {
        return None;
    }
    if !is_current || !was_reached {
        return Some(command);
    }
    let lacks_master = |n: &&ReplicaNumber| {
        liveness
            .last_heartbeat(name, **n, now_ms)
            .is_some_and(|(_, heartbeat)| heartbeat.master_unreachable)
    };
    let cut_off: Vec<ReplicaNumber> = online.iter().filter(lacks_master).copied().collect();
    let with_master = 1 + online.len() - cut_off.len();
    let is_eligible = cut_off.contains(&number) && !set.has_lost_disk(number);
    if cut_off.len() >= min && with_master < min && is_eligible {
        return Some(ControllerCommand::Call {
            epoch,
            version,
            leaving: Some(master),
            is_cut_off: true,
            forbids_loss: false,
        });
    }
    // After the wait, dead slaves count as offline, and live ones have reported whether they reach
    // the master. A silent slave gets this time too: it may only have stalled, and once it is
    // removed, no replica can take over.
    let is_needed = set.in_sync.len() <= min;
    (!is_needed || liveness.removal_wait_elapsed(name, version, now_ms)).then_some(command)
}
