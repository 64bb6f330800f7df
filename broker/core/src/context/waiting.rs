//! Steps that wait for the log: answers and other work due when a position is staged or durable.

use crate::peer::{Ownership, WholeRegistry};
use crate::request::{ReplyTo, push_answer};
use crate::seam::{ConnectionId, Now, Outbox};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{ProduceAnswerArgs, SendStatus};
use ringmq_schema::tables::push_produce_answer;
use std::collections::VecDeque;
use std::sync::Arc;

/// A stored batch whose producer waits for the acknowledgement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Produced {
    pub(crate) correlation: u64,
    pub(crate) base_offset: u64,
    pub(crate) position: u64,
    pub(crate) records: u32,
}

/// Batches that one connection sent together. They are in one unit, so they become durable
/// together.
#[derive(Debug, Clone, Copy)]
struct Together {
    connection: ConnectionId,
    store_ms: i64,
    received_us: u64,
    /// How many of [`List::produced`] belong to it.
    count: usize,
}

/// What to do when the position is reached.
#[derive(Debug)]
pub(crate) enum Then {
    /// Send an answer that was built before.
    Answer(ReplyTo, Vec<u8>),
    /// Send the popped messages of the pop with this number.
    Popped(u64),
    /// A change of a topic or group is durable here.
    Registry { version: u64 },
    /// Topics and groups that this shard lacked are durable here.
    WholeRegistry(Arc<WholeRegistry>),
    /// An ownership is durable here: report it to the group's shard.
    Assigned { to: u16, ownership: Ownership, accepted: bool },
    /// The ends of queues at the time when a group began are durable: report that to the group's
    /// shard.
    QueuesEnded(Debt),
    /// The beginning of a group is durable.
    GroupBegan(u32),
    /// The trash entries of the deletion with this number are durable.
    Trashed(u64),
    /// The new epoch is durable.
    Epoch,
    /// The record of the hole in the segment with this base is durable.
    Hole(u64),
    /// A snapshot is complete and durable.
    Snapshot { begin: u64 },
}

#[derive(Debug)]
enum Step {
    Acknowledge(Together),
    /// Acknowledged before, as not durable in time.
    Acknowledged,
    Then(Then),
}

/// A request that is still waiting when the shard can write no more.
#[derive(Debug)]
pub(crate) enum Waits {
    Request(ReplyTo),
    /// The pop with this number.
    Popped(u64),
}

/// Steps by the position that they wait for.
#[derive(Debug, Default)]
struct List {
    steps: VecDeque<(u64, Step)>,
    /// Batches to acknowledge, in the order of the [`Step::Acknowledge`]s.
    produced: VecDeque<Produced>,
    /// Number of those steps.
    acknowledgements: usize,
    /// Batches acknowledged with another status than `SendOk`.
    weaker: u64,
}

impl List {
    /// Number of waiting requests and other steps.
    pub(crate) fn len(&self) -> usize {
        self.steps.len() - self.acknowledgements + self.produced.len()
    }

    fn push(&mut self, end: u64, step: Step) {
        debug_assert!(self.steps.back().is_none_or(|(last, _)| *last <= end));
        self.steps.push_back((end, step));
    }

    /// As [`Waiting::next`], for a log that has reached `passed`.
    fn next<B>(&mut self, passed: u64, status: SendStatus, out: &mut Outbox<B>) -> Option<Then> {
        while let Some((_, step)) = self.steps.pop_front_if(|(end, _)| *end <= passed) {
            match step {
                Step::Acknowledge(batches) => self.acknowledge(batches, status, out),
                Step::Acknowledged => {}
                Step::Then(then) => return Some(then),
            }
        }
        None
    }

    /// Answers all batches of a step that was taken off the list, in one piece.
    fn acknowledge<B>(&mut self, batches: Together, status: SendStatus, out: &mut Outbox<B>) {
        self.acknowledgements -= 1;
        if status != SendStatus::SendOk {
            self.weaker += batches.count as u64;
        }
        let start = out.heads.len();
        for produced in self.produced.drain(..batches.count) {
            let answer = ProduceAnswerArgs {
                base_offset: produced.base_offset,
                records: produced.records,
                position: produced.position,
                store_ms: batches.store_ms,
                status,
            };
            push_produce_answer(&mut out.heads, produced.correlation, &answer);
        }
        push_answer(batches.connection, start, out);
    }
}

/// How far the log has come for those who wait.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reached {
    /// End of what ASYNC messages wait for.
    pub(crate) taken: u64,
    /// End of what SYNC messages wait for.
    pub(crate) acknowledged: u64,
    /// End of what everything else waits for that must be durable.
    pub(crate) watermark: u64,
    /// How messages are acknowledged.
    pub(crate) status: SendStatus,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// Acknowledgements of SYNC messages. A master that does not wait for its slaves sends them
    /// before the watermark has passed.
    acknowledged: List,
    /// Wait for the watermark: the records must be durable.
    durable: List,
    /// Wait for `staged`: the records must survive `kill -9`.
    taken: List,
}

impl Waiting {
    pub(crate) fn len(&self) -> usize {
        self.acknowledged.len() + self.durable.len() + self.taken.len()
    }

    /// Batches acknowledged with another status than `SendOk`.
    pub(crate) fn weaker(&self) -> u64 {
        self.acknowledged.weaker + self.taken.weaker
    }

    /// Whether an ASYNC message or a pop waits. Commits alone are not worth a staging ring.
    pub(crate) fn gains_from_staging(&self) -> bool {
        self.taken.acknowledgements > 0
            || matches!(self.taken.steps.back(), Some((_, Step::Then(Then::Popped(_)))))
    }

    fn list(&mut self, durable: bool) -> &mut List {
        if durable { &mut self.durable } else { &mut self.taken }
    }

    /// Acknowledges a batch that ends at `end`, in the unit that begins at `unit`, when
    /// [`Waiting::push`] would run a step.
    #[inline(always)] // See `produce::produced`.
    pub(crate) fn acknowledge(
        &mut self,
        (unit, end): (u64, u64),
        durable: bool,
        connection: ConnectionId,
        now: Now,
        produced: Produced,
    ) {
        let list = if durable { &mut self.acknowledged } else { &mut self.taken };
        list.produced.push_back(produced);
        let (store_ms, received_us) = (now.wall_ms, now.mono_us);
        if let Some((last, Step::Acknowledge(batches))) = list.steps.back_mut()
            && *last > unit
            && (batches.connection, batches.received_us) == (connection, received_us)
            && batches.store_ms == store_ms
        {
            *last = end;
            batches.count += 1;
            return;
        }
        list.acknowledgements += 1;
        let batches = Together { connection, store_ms, received_us, count: 1 };
        list.push(end, Step::Acknowledge(batches));
    }

    /// The first end that may be waited for after this position: nobody overtakes others that wait.
    pub(crate) fn end_after(&mut self, position: u64, durable: bool) -> u64 {
        let last = |list: &List| list.steps.back().map_or(0, |(last, _)| *last);
        let last = match durable {
            true => last(&self.acknowledged).max(last(&self.durable)),
            false => last(&self.taken),
        };
        last.max(position + 1)
    }

    /// Runs `then` when everything below `end` is durable or, if `durable` is false, when it
    /// is staged.
    pub(crate) fn push(&mut self, end: u64, durable: bool, then: Then) {
        self.list(durable).push(end, Step::Then(then));
    }

    /// Acknowledges what is due, up to the next due step that is not an acknowledgement, and
    /// returns that step.
    pub(crate) fn next<B>(&mut self, reached: &Reached, out: &mut Outbox<B>) -> Option<Then> {
        let Reached { taken, acknowledged, watermark, status } = *reached;
        let next = self.acknowledged.next(acknowledged, status, out);
        let next = next.or_else(|| self.durable.next(watermark, status, out));
        next.or_else(|| self.taken.next(taken, status, out))
    }

    /// Acknowledges batches that have waited for too long: for the disk, or for slaves if the batch
    /// is durable here, which ends at `flushed`.
    pub(crate) fn expire<B>(
        &mut self,
        flushed: u64,
        (disk_us, slaves_us): (u64, u64),
        now: Now,
        out: &mut Outbox<B>,
    ) {
        let mut late = Vec::new();
        for (end, step) in &mut self.acknowledged.steps {
            let (limit_us, status) = match *end <= flushed {
                true => (slaves_us, SendStatus::FlushSlaveTimeout),
                false => (disk_us, SendStatus::FlushDiskTimeout),
            };
            match step {
                Step::Acknowledge(batches) if now.mono_us > batches.received_us + limit_us => {
                    late.push((*batches, status));
                    *step = Step::Acknowledged;
                }
                Step::Acknowledge(_) => break,
                Step::Acknowledged | Step::Then(_) => {}
            }
        }
        for (batches, status) in late {
            self.acknowledged.acknowledge(batches, status, out);
        }
    }

    /// Returns all requests that still wait: nothing will be written any more.
    pub(crate) fn give_up(self) -> Vec<Waits> {
        let (mut waits, opcode) = (Vec::new(), Opcode::Produce.code());
        for List { steps, produced, .. } in [self.acknowledged, self.durable, self.taken] {
            let mut produced = produced.into_iter();
            for (_, step) in steps {
                match step {
                    Step::Acknowledge(Together { connection, count, .. }) => {
                        let batches = produced.by_ref().take(count);
                        waits.extend(batches.map(|Produced { correlation, .. }| {
                            let asker = ReplyTo { connection, correlation, opcode, one_way: false };
                            Waits::Request(asker)
                        }));
                    }
                    Step::Then(Then::Answer(asker, _)) => waits.push(Waits::Request(asker)),
                    Step::Then(Then::Popped(number)) => waits.push(Waits::Popped(number)),
                    Step::Then(_) | Step::Acknowledged => {}
                }
            }
        }
        waits
    }
}

/// A report that this shard still has to send to the shard of a group that begins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Debt {
    pub(crate) to: u16,
    pub(crate) number: u64,
    pub(crate) group: u32,
}
