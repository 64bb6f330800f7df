//! Plans a consumer's fetches, and adds the records of their responses.

use super::{FetchBuffer, FetchBufferState};
use crate::connection::ResponseFrame;
use crate::consumer::budget::decoded_bytes;
use crate::consumer::queue_assignment::{AssignmentId, QueueAssignment};
use crate::consumer::queue_buffer::{ParentWait, QueueBuffer, is_intact};
use crate::error::{Error, Result};
use crate::filter::Filter;
use crate::queues::FinishedOffsets;
use crate::types::Queue;
use ringmq_schema::consume::FetchAnswer;
use ringmq_schema::error::Status;
use ringmq_schema::record as wire;
use std::cell::LazyCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a full queue is checked for changes that trigger no wake-up: stuck message groups, and
/// budget that other queues have released.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// One queue's entry in a fetch request.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::consumer) struct QueueFetchEntry {
    pub(in crate::consumer) id: AssignmentId,
    pub(in crate::consumer) name: Arc<Queue>,
    pub(in crate::consumer) topic_id: u32,
    pub(in crate::consumer) queue: u32,
    pub(in crate::consumer) offset: u64,
    pub(in crate::consumer) generation: u32,
    pub(in crate::consumer) group_id: u32,
    pub(in crate::consumer) filter: Arc<Filter>,
}

/// A fetch to send.
#[derive(Debug, Clone)]
pub(in crate::consumer) struct FetchPlan {
    pub(in crate::consumer) token: u64,
    pub(in crate::consumer) queues: Vec<QueueFetchEntry>,
    pub(in crate::consumer) max_records: usize,
    /// Asks the broker to check the records before it sends them.
    pub(in crate::consumer) verify_on_broker: bool,
}

impl FetchBuffer {
    /// Plans a fetch from the queues of a shard that need records, and marks them as being fetched.
    /// Returns `Err` if no queue needs any, with the time at which one may.
    pub(in crate::consumer) fn plan_fetch(
        &self,
        broker: &Arc<str>,
        shard: u16,
    ) -> Result<FetchPlan, Option<Instant>> {
        let now = Instant::now();
        let mut state = self.lock();
        if state.stopped || state.reports_in_progress > 0 {
            return Err(None);
        }
        state.last_assignment_id += 1;
        let token = state.last_assignment_id;
        let usage = state.usage();
        let FetchBufferState { assigned_queues: held, by_shard, awaits_budget, .. } = &mut *state;
        let ids = by_shard.get(&(Arc::clone(broker), shard)).map_or(&[][..], Vec::as_slice);
        let mut queues = Vec::new();
        let mut max_records = 0;
        let mut retry_at = None::<Instant>;
        let mut checked = false;
        for id in ids {
            let held = held.get_mut(id).expect("by_shard names what is held");
            if let Some(until) = held.fetch_backoff_until
                && until > now
            {
                retry_at = Some(retry_at.map_or(until, |retry_at| retry_at.min(until)));
                continue;
            }
            if !held.may_fetch() {
                continue;
            }
            if held.assignment.is_orderly && (held.exceeds_budget || !held.has_space(&self.limits))
            {
                held.lanes.mark_stuck_lanes(now);
            }
            let has_space = held.has_space(&self.limits);
            held.exceeds_budget =
                has_space && !self.limits.allows_fetch(held.unconsumed_bytes, usage);
            if !has_space || held.exceeds_budget {
                *awaits_budget |= held.unconsumed_bytes == 0;
                if held.assignment.is_orderly || held.exceeds_budget {
                    retry_at = Some(retry_at.map_or(now + RECHECK_INTERVAL, |retry_at| {
                        retry_at.min(now + RECHECK_INTERVAL)
                    }));
                }
                continue;
            }
            held.fetch_backoff_until = None;
            held.in_flight_fetch_token = Some(token);
            checked |= held.verify_on_broker;
            max_records = (self.limits.queue_records - held.record_count_without_stuck())
                .saturating_add(max_records);
            queues.push(QueueFetchEntry {
                id: *id,
                name: Arc::clone(&held.assignment.queue),
                topic_id: held.assignment.topic_id,
                queue: held.assignment.queue.number_on_host(),
                offset: held.next_fetch_offset,
                generation: held.assignment.generation,
                group_id: held.assignment.group_id,
                filter: Arc::clone(&held.assignment.filter),
            });
        }
        if queues.is_empty() {
            Err(retry_at)
        } else {
            Ok(FetchPlan { token, queues, max_records, verify_on_broker: checked })
        }
    }

    pub(in crate::consumer) fn has_queues_on(&self, broker: &Arc<str>, shard: u16) -> bool {
        self.lock().by_shard.get(&(Arc::clone(broker), shard)).is_some_and(|ids| !ids.is_empty())
    }

    /// The bytes of a broker's queues that fetch nothing, because stuck message groups fill the buffer.
    pub(in crate::consumer) fn bytes_of_stuck_full_queues(&self, broker: &str) -> u64 {
        let state = self.lock();
        let blocked = state.assigned_queues.values().filter(|held| {
            &*held.assignment.place.broker == broker
                && held.lanes.stuck_record_count() > 0
                && (held.exceeds_budget || held.unconsumed_bytes > self.limits.queue_bytes / 2)
        });
        blocked.map(|held| held.unconsumed_bytes as u64).sum()
    }

    /// Handles a failed fetch. Its queues may be fetched again, and then the broker checks the
    /// records first: without that, it sends from a file, and closes the connection if the disk
    /// does not deliver the rest.
    pub(in crate::consumer) fn fail_fetch(&self, plan: &FetchPlan) {
        let mut state = self.lock();
        for queue in &plan.queues {
            if let Some(held) = state.assigned_queues.get_mut(&queue.id)
                && held.in_flight_fetch_token == Some(plan.token)
            {
                (held.in_flight_fetch_token, held.verify_on_broker) = (None, true);
            }
        }
    }

    /// Stores the error with which a broker permanently rejects a fetch, for the next poll.
    pub(in crate::consumer) fn set_fetch_error(&self, error: Error) {
        self.lock().fetch_error = Some(error);
        self.records_ready.notify_one();
    }

    /// Returns why a broker permanently rejected a fetch, once.
    pub(in crate::consumer) fn take_fetch_error(&self) -> Option<Error> {
        self.lock().fetch_error.take()
    }

    /// Buffers the records of a fetch response. Returns queues that belong to another member now;
    /// they are already dropped. `withhold` is called, with the buffer locked, for each queue whose first
    /// message has come. If it returns `true`, the queue takes nothing until [`FetchBuffer::open_child`].
    pub(in crate::consumer) fn buffer_response_and_drop_fenced(
        &self,
        plan: &FetchPlan,
        response: &ResponseFrame,
        mut withhold: impl FnMut(AssignmentId, &Queue) -> bool,
    ) -> Result<Vec<AssignmentId>> {
        let table = response.read::<FetchAnswer<'_>>("fetch")?;
        let records = response.records();
        let queues: HashMap<(u32, u32), AssignmentId> =
            plan.queues.iter().map(|queue| ((queue.topic_id, queue.queue), queue.id)).collect();
        let mut fenced = Vec::new();
        let mut guard = self.lock();
        let state = &mut *guard;
        if self.reads_unflushed {
            state.note_unflushed_ranges(plan.token, &queues, &table);
        }
        let live = |state: &FetchBufferState, id: &AssignmentId| {
            state
                .assigned_queues
                .get(id)
                .is_some_and(|held| held.in_flight_fetch_token == Some(plan.token))
        };
        for fetched in table.queues().into_iter().flatten() {
            if let Some(id) = queues.get(&(fetched.topic(), fetched.queue()))
                && let Some(held) = state.assigned_queues.get_mut(id)
                && held.in_flight_fetch_token == Some(plan.token)
                && held.parent_wait == ParentWait::Unchecked
                && held.next_fetch_offset <= fetched.min_offset()
                && held.next_fetch_offset < fetched.next_offset()
                && withhold(*id, &held.assignment.queue)
            {
                (held.parent_wait, held.in_flight_fetch_token) = (ParentWait::Withheld, None);
            }
        }
        // Records first, because the next offsets of their queues come after them.
        let mut at = 0;
        let mut added = false;
        let mut all_intact = true;
        // The records of a queue are contiguous, so it is looked up once for all of them.
        let mut last: Option<((u32, u32), Option<&mut QueueBuffer>)> = None;
        let FetchBufferState {
            assigned_queues: held,
            ready_queues: ready,
            buffered_bytes: bytes,
            ..
        } = &mut *state;
        let payloads = table.verify_payloads();
        let finished = FinishedOffsets::of(&table);
        // Only runs from a file have control records, so only they are counted.
        let is_complete = LazyCell::new(|| has_all_announced_records(&table, &records));
        while at < records.len() {
            let read = wire::read_at(&records, at).ok();
            // The broker may have sent this from its file without a check, so corruption on its
            // disk shows here first.
            let Some((end, found)) = read.filter(|(_, found)| match found {
                Some(found) => is_intact(found, payloads),
                None => *is_complete,
            }) else {
                all_intact = false;
                break;
            };
            if let Some(found) = found {
                let header = found.header;
                let key = (header.topic.get(), header.queue.get());
                if last.as_ref().is_none_or(|(last, _)| *last != key) {
                    let target = queues.get(&key).and_then(|id| held.get_mut(id));
                    last = Some((
                        key,
                        target.filter(|held| held.in_flight_fetch_token == Some(plan.token)),
                    ));
                }
                if let Some((_, Some(held))) = &mut last
                    && !(finished.end_of(key, header.offset.get()).is_some()
                        && held.skips_finished())
                {
                    *bytes += held.add(
                        header.offset.get(),
                        decoded_bytes(&found),
                        records.slice(at..end),
                    );
                    added = true;
                    if held.can_deliver() && !std::mem::replace(&mut held.in_ready_list, true) {
                        ready.push_back(queues[&key]);
                    }
                }
            }
            at = end;
        }
        let mut missed = Vec::new();
        for fetched in table.queues().into_iter().flatten().filter(|_| all_intact) {
            let Some(id) = queues.get(&(fetched.topic(), fetched.queue())) else { continue };
            if live(state, id) {
                let held = state.assigned_queues.get_mut(id).expect("just found");
                if fetched.status() == Status::NotReady.code() {
                    self.queue_maybe_moved.notify_one();
                }
                if held.apply_status_and_check_fenced(fetched, &mut missed) {
                    fenced.push(*id);
                } else if held.skips_finished() {
                    let end =
                        finished.end_of((fetched.topic(), fetched.queue()), held.next_fetch_offset);
                    held.next_fetch_offset = end.unwrap_or(held.next_fetch_offset);
                }
            }
        }
        for queue in &plan.queues {
            if live(state, &queue.id) {
                let held = state.assigned_queues.get_mut(&queue.id).expect("just found");
                if all_intact {
                    (held.in_flight_fetch_token, held.verify_on_broker) = (None, held.is_unreadable)
                } else {
                    held.handle_bad_response()
                }
            }
        }
        drop(guard);
        if added {
            self.records_ready.notify_one();
        }
        self.on_missed.notify(missed);
        for id in &fenced {
            self.unassign(*id);
        }
        Ok(fenced)
    }
}

impl FetchBufferState {
    fn note_unflushed_ranges(
        &mut self,
        token: u64,
        ids: &HashMap<(u32, u32), AssignmentId>,
        table: &FetchAnswer<'_>,
    ) {
        for fetched in table.queues().into_iter().flatten().filter(|it| it.status() == 0) {
            if let Some(id) = ids.get(&(fetched.topic(), fetched.queue()))
                && let Some(held) = self.assigned_queues.get(id)
                && held.in_flight_fetch_token == Some(token)
            {
                let QueueAssignment { queue, place, .. } = &held.assignment;
                let ranges = self.unflushed_by_broker.entry(Arc::clone(&place.broker)).or_default();
                ranges.update(queue, place.shard, table.epoch(), fetched);
            }
        }
    }
}

/// Whether a run has as many records as its response announces. Padding has no checksum, and with a
/// corrupt length it hides the records after it.
fn has_all_announced_records(table: &FetchAnswer<'_>, run: &[u8]) -> bool {
    let announced = table.queues().into_iter().flatten().map(|queue| u64::from(queue.records()));
    wire::records(run).flatten().count() as u64 >= announced.sum()
}
