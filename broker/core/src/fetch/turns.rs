//! Fetches of one connection take turns at the disk.
//!
//! Invariants:
//! - at most [`ShardConfig::connection_reads`](crate::ShardConfig::connection_reads) fetches of a
//!   connection read at a time. So a connection with one fetch is served soon, however many another
//!   one has (promise: isolation);
//! - a fetch waits in line only while others of its connection have their turns, and the end of
//!   each turn calls the next one (promise: live).

use crate::context::Context;
use crate::fetch::serve::{Step, is_due};
use crate::fetch::waiting::{Fetches, Parked};
use crate::seam::{ConnectionId, Memory, Outbox};
use crate::table::Map;
use std::collections::VecDeque;

/// How a fetch stands with the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Turn {
    /// It has not needed the disk.
    #[default]
    None,
    InLine,
    Has,
    /// It waits for a turn to call functions, and leaves the disk to others meanwhile.
    ForCalls,
}

/// The turns of each connection that reads.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    all: Map<ConnectionId, Line>,
    /// Fetches whose turn has come.
    called: VecDeque<u64>,
}

#[derive(Debug, Default)]
struct Line {
    /// How many have a turn.
    turns: usize,
    fetches: VecDeque<u64>,
}

impl Turns {
    /// Gives a fetch a turn, or a place in line. Returns whether it may read.
    pub(super) fn enter(&mut self, fetch: u64, parked: &mut Parked, most: usize) -> bool {
        if parked.turn == Turn::Has {
            return true;
        }
        let line = self.all.entry(parked.connection).or_default();
        let is_free = line.turns < most;
        if is_free {
            line.turns += 1;
            parked.turn = Turn::Has;
        } else {
            line.fetches.push_back(fetch);
            parked.turn = Turn::InLine;
        }
        is_free
    }

    /// Ends the turn of a fetch, if it has one, and calls the next.
    pub(super) fn leave(&mut self, parked: &mut Parked) {
        if std::mem::take(&mut parked.turn) != Turn::Has {
            return;
        }
        let Some(line) = self.all.get_mut(&parked.connection) else { return };
        if let Some(next) = line.fetches.pop_front() {
            self.called.push_back(next);
            return;
        }
        line.turns -= 1;
        if line.turns == 0 {
            self.all.remove(&parked.connection);
        }
    }

    /// Whether another fetch of the connection has a turn, whose end calls the next one.
    pub(crate) fn are_taken(&self, connection: ConnectionId) -> bool {
        self.all.get(&connection).is_some_and(|line| line.turns > 0)
    }

    /// Forgets the line of a connection that was closed. Its fetches are gone.
    pub(super) fn close(&mut self, connection: ConnectionId) {
        self.all.remove(&connection);
    }
}

impl Fetches {
    /// Serves the fetches whose turn has come.
    pub(crate) fn serve_called<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        while let Some(fetch) = self.disk_turns.called.pop_front() {
            let Some(mut parked) = self.parked.remove(&fetch) else { continue };
            parked.turn = Turn::Has;
            let expired = is_due(cx, &parked);
            self.serve(cx, fetch, parked, (Step::Plan, expired), out);
        }
    }
}
