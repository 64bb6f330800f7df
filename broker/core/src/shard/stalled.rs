//! Finds requests that wait although nothing will wake them.

use crate::calls::line::Caller;
use crate::fetch::stalled::has_ready;
use crate::fetch::turns::Turn;
use crate::peer::QueueId;
use crate::queue::Waiter;
use crate::seam::Memory;
use crate::shard::Shard;
use std::collections::BTreeMap;

impl<M: Memory> Shard<M> {
    /// Describes each request that waits although nothing will wake it. The list is empty unless
    /// this crate has a fault. It examines everything that waits, so it is for tests.
    #[inline(never)] // So that crates share one instance.
    pub fn stalled(&self) -> Vec<String> {
        let mut reads = BTreeMap::<Waiter, u32>::new();
        for waiter in self.cx.reads.waiters() {
            *reads.entry(*waiter).or_default() += 1;
        }
        let reads_of = |waiter: Waiter| reads.get(&waiter).copied().unwrap_or_default();
        let mut stalled = Vec::new();
        for (&fetch, parked) in &self.fetches.parked {
            let expected = parked.pages + u32::from(parked.reading.is_some());
            if reads_of(Waiter::Fetch(fetch)) < expected {
                stalled.push(format!("fetch {fetch} waits for a read that nobody began"));
            } else if parked.turn == Turn::ForCalls && !self.cx.line.has(Caller::Fetch(fetch)) {
                stalled
                    .push(format!("fetch {fetch} waits to call functions, and is not in the line"));
            } else if parked.turn == Turn::InLine
                && !self.fetches.disk_turns.are_taken(parked.connection)
            {
                stalled.push(format!("fetch {fetch} waits for a turn that nobody has"));
            } else if has_ready(&self.cx, parked) {
                stalled.push(format!("fetch {fetch} waits, and a message is ready for it"));
            }
        }
        let pops = self.poppers.readers().filter(|pop| reads_of(Waiter::Pop(*pop)) == 0);
        stalled.extend(pops.map(|pop| format!("pop {pop} waits for a read that nobody began")));
        let lookups = self.lookups.stalled().filter(|it| !self.cx.line.has(Caller::Count(*it)));
        stalled.extend(lookups.map(|lookup| format!("look-up {lookup} waits for nothing")));
        stalled.sort_unstable();
        stalled
    }

    /// Forgets what waits for this queue, as such a fault would. It is for tests.
    pub fn lose_wake_ups(&mut self, topic: u32, queue: u32) {
        if let Some(slot) = self.cx.state.queues.slot(QueueId { topic, queue }) {
            self.cx.state.queues.at_mut(slot).waiting.clear();
        }
    }
}
