//! Finds requests that wait although nothing will wake them.

use crate::calls::wait_queue::FilteringRequestId;
use crate::fetch::read_slots::DiskReadSlotState;
use crate::fetch::stalled::is_stalled;
use crate::peer::QueueId;
use crate::queue::ConsumerWaiter;
use crate::shard::Shard;
use std::collections::BTreeMap;

impl Shard {
    /// Describes each request that waits although nothing will wake it. The list is empty unless
    /// this crate has a bug. It examines everything that waits, so it is for tests.
    pub fn describe_lost_wake_ups(&self) -> Vec<String> {
        let mut reads = BTreeMap::<ConsumerWaiter, u32>::new();
        for waiter in self.cx.reads.waiters() {
            *reads.entry(*waiter).or_default() += 1;
        }
        let reads_of = |waiter: ConsumerWaiter| reads.get(&waiter).copied().unwrap_or_default();
        let mut stalled = Vec::new();
        for (&fetch, parked) in &self.fetches.pending {
            let expected =
                parked.index_reads + parked.window_reads + u32::from(parked.reading.is_some());
            if reads_of(ConsumerWaiter::Fetch(fetch)) < expected {
                stalled.push(format!("fetch {fetch} waits for a read that nobody began"));
            } else if parked.read_slot == DiskReadSlotState::AwaitsFunctions
                && !self.cx.function_queue.contains(FilteringRequestId::Fetch(fetch))
            {
                stalled
                    .push(format!("fetch {fetch} waits to call functions, and is not in the line"));
            } else if parked.read_slot == DiskReadSlotState::Queued
                && !self.fetches.read_slots.any_in_use(parked.connection)
            {
                stalled.push(format!("fetch {fetch} waits for a turn that nobody has"));
            } else if is_stalled(&self.cx, parked) {
                stalled.push(format!("fetch {fetch} waits, and a message is ready for it"));
            }
        }
        let pops = self
            .pending_pops
            .pops_awaiting_read()
            .filter(|pop| reads_of(ConsumerWaiter::Pop(*pop)) == 0);
        stalled.extend(pops.map(|pop| format!("pop {pop} waits for a read that nobody began")));
        let lookups = self
            .lookups
            .stalled()
            .filter(|it| !self.cx.function_queue.contains(FilteringRequestId::Count(*it)));
        stalled.extend(lookups.map(|lookup| format!("look-up {lookup} waits for nothing")));
        stalled.sort_unstable();
        stalled
    }

    /// Drops the waiters of this queue, to simulate a lost wake-up in tests.
    pub fn inject_lost_wake_ups(&mut self, topic: u32, queue: u32) {
        if let Some(slot) = self.cx.state.queues.slot(QueueId { topic, queue }) {
            self.cx.state.queues.at_mut(slot).waiters.clear();
        }
    }
}
