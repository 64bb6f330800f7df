//! Equal proposals take turns.
//!
//! A replica repeats a request five times a second, to every name server, until it has an effect. If
//! each copy were forwarded, retried and written, a slow controller would get ever more work. A copy
//! that has waited for its turn usually finds that nothing is left to change.

use ringmq_rules::table::CommandProposal;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::OwnedMutexGuard;

type Turn = tokio::sync::Mutex<()>;

/// The distinct proposals in flight.
#[derive(Debug, Default)]
pub(super) struct ProposalTurns(Mutex<Vec<(CommandProposal, Weak<Turn>)>>);

impl ProposalTurns {
    /// Waits until no equal proposal is in flight. Later ones wait until the result is dropped.
    pub(super) async fn wait(&self, proposal: &CommandProposal) -> OwnedMutexGuard<()> {
        self.turn_of(proposal).lock_owned().await
    }

    fn turn_of(&self, proposal: &CommandProposal) -> Arc<Turn> {
        let mut turns = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|(_, turn)| turn.strong_count() > 0);
        let equal = turns.iter().find(|(other, _)| other == proposal);
        if let Some(turn) = equal.and_then(|(_, turn)| turn.upgrade()) {
            return turn;
        }
        let turn = Arc::new(Turn::new(()));
        turns.push((proposal.clone(), Arc::downgrade(&turn)));
        turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use ringmq_rules::replica_set::ControllerCommand;

    #[test]
    fn a_proposal_waits_only_for_an_equal_one() {
        let turns = ProposalTurns::default();
        let try_turn = |epoch| {
            let command = ControllerCommand::Settle { epoch };
            turns.wait(&CommandProposal { set: "a".to_owned(), command }).now_or_never()
        };
        let first = try_turn(1).unwrap();
        assert!(try_turn(1).is_none());
        assert!(try_turn(2).is_some());
        drop(first);
        assert!(try_turn(1).is_some());
        assert_eq!(turns.0.lock().unwrap().len(), 1, "finished proposals are forgotten");
    }
}
