//! Plans the fetches of a feed, and adds the records of their responses.

use super::{Feed, HeldId, State};
use crate::connection::Answer;
use crate::consumer::budget::decoded_bytes;
use crate::consumer::held::{Held, is_intact};
use crate::error::{Error, Result};
use crate::filter::Filter;
use ringmq_schema::consume::FetchAnswer;
use ringmq_schema::error::Status;
use ringmq_schema::record as wire;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a full queue is checked for what no consumed record announces: stuck message groups,
/// and budget that other queues have released.
const RECHECK: Duration = Duration::from_millis(250);

/// A queue in a fetch.
#[derive(Debug, Clone)]
pub(in crate::consumer) struct Ask {
    pub(in crate::consumer) id: HeldId,
    pub(in crate::consumer) topic_id: u32,
    pub(in crate::consumer) queue: u32,
    pub(in crate::consumer) offset: u64,
    pub(in crate::consumer) generation: u32,
    pub(in crate::consumer) group_id: u32,
    pub(in crate::consumer) filter: Arc<Filter>,
}

/// A fetch to send.
#[derive(Debug, Clone)]
pub(in crate::consumer) struct Plan {
    pub(in crate::consumer) token: u64,
    pub(in crate::consumer) asks: Vec<Ask>,
    pub(in crate::consumer) max_records: usize,
    /// Asks the broker to check the records before it sends them.
    pub(in crate::consumer) checked: bool,
}

impl Feed {
    /// Plans a fetch from the queues of a shard that need records, and marks them as asked. `Err`:
    /// no queue needs any, but one may need some at this time.
    pub(in crate::consumer) fn plan(
        &self,
        broker: &Arc<str>,
        shard: u16,
    ) -> Result<Plan, Option<Instant>> {
        let now = Instant::now();
        let mut state = self.lock();
        if state.stopped {
            return Err(None);
        }
        state.ids += 1;
        let token = state.ids;
        let usage = state.usage();
        let State { held, by_shard, awaits_budget, .. } = &mut *state;
        let ids = by_shard.get(&(Arc::clone(broker), shard)).map_or(&[][..], Vec::as_slice);
        let (mut asks, mut max_records, mut later) = (Vec::new(), 0, None::<Instant>);
        let mut checked = false;
        for id in ids {
            let held = held.get_mut(id).expect("by_shard names what is held");
            if let Some(until) = held.blocked_until
                && until > now
            {
                later = Some(later.map_or(until, |later| later.min(until)));
                continue;
            }
            if !held.may_fetch() {
                continue;
            }
            if self.orderly && (held.exceeds_budget || !held.has_space(&self.limits)) {
                held.waiting.check_progress(now);
            }
            let has_space = held.has_space(&self.limits);
            held.exceeds_budget = has_space && !self.limits.admits(held.bytes, usage);
            if !has_space || held.exceeds_budget {
                *awaits_budget |= held.bytes == 0;
                if self.orderly || held.exceeds_budget {
                    later = Some(later.map_or(now + RECHECK, |later| later.min(now + RECHECK)));
                }
                continue;
            }
            held.blocked_until = None;
            held.asked = Some(token);
            checked |= held.checked;
            max_records =
                (self.limits.queue_records - held.flowing_records()).saturating_add(max_records);
            asks.push(Ask {
                id: *id,
                topic_id: held.holding.topic_id,
                queue: held.holding.queue.number(),
                offset: held.next_fetch,
                generation: held.holding.generation,
                group_id: held.holding.group_id,
                filter: Arc::clone(&held.holding.filter),
            });
        }
        if asks.is_empty() { Err(later) } else { Ok(Plan { token, asks, max_records, checked }) }
    }

    /// The bytes of a broker's queues that fetch nothing, because stuck message groups fill the buffer.
    pub(in crate::consumer) fn blocked_bytes(&self, broker: &str) -> u64 {
        let state = self.lock();
        let blocked = state.held.values().filter(|held| {
            &*held.holding.place.broker == broker
                && held.waiting.stuck_count() > 0
                && (held.exceeds_budget || held.bytes > self.limits.queue_bytes / 2)
        });
        blocked.map(|held| held.bytes as u64).sum()
    }

    /// Handles a failed fetch. Its queues may be fetched again, and then the broker checks the
    /// records first: without that, it sends from a file, and closes the connection if the disk
    /// does not deliver the rest.
    pub(in crate::consumer) fn unask(&self, plan: &Plan) {
        let mut state = self.lock();
        for ask in &plan.asks {
            if let Some(held) = state.held.get_mut(&ask.id)
                && held.asked == Some(plan.token)
            {
                (held.asked, held.checked) = (None, true);
            }
        }
    }

    /// Notes that a broker permanently refuses a fetch.
    pub(in crate::consumer) fn refuse(&self, error: Error) {
        self.lock().refused = Some(error);
        self.ready.notify_one();
    }

    /// Returns why a broker permanently refused a fetch, once.
    pub(in crate::consumer) fn take_refusal(&self) -> Option<Error> {
        self.lock().refused.take()
    }

    /// Takes the answer to a fetch. Returns queues that belong to another member now; they are
    /// already dropped.
    pub(in crate::consumer) fn answered(
        &self,
        plan: &Plan,
        answer: &Answer,
    ) -> Result<Vec<HeldId>> {
        let table = answer.read::<FetchAnswer<'_>>("fetch")?;
        let run = answer.run();
        let asks: HashMap<(u32, u32), HeldId> =
            plan.asks.iter().map(|ask| ((ask.topic_id, ask.queue), ask.id)).collect();
        let mut fenced = Vec::new();
        let mut guard = self.lock();
        let state = &mut *guard;
        let live = |state: &State, id: &HeldId| {
            state.held.get(id).is_some_and(|held| held.asked == Some(plan.token))
        };
        // Records first, because the next offsets of their queues come after them.
        let (mut at, mut added, mut is_sound) = (0, false, true);
        // The records of a queue lie together, so it is looked up once for all of them.
        let mut last: Option<((u32, u32), Option<&mut Held>)> = None;
        let State { held, ready, bytes, .. } = &mut *state;
        let payloads = table.verify_payloads();
        while at < run.len() {
            let read = wire::read_one(&run, at).ok();
            // The broker may have sent this from its file without a check, so damage on its disk
            // shows here first.
            let Some((end, found)) = read.filter(|(_, found)| is_intact(found.as_ref(), payloads))
            else {
                is_sound = false;
                break;
            };
            if let Some(found) = found {
                let header = found.header;
                let key = (header.topic.get(), header.queue.get());
                if last.as_ref().is_none_or(|(last, _)| *last != key) {
                    let of = asks.get(&key).and_then(|id| held.get_mut(id));
                    last = Some((key, of.filter(|held| held.asked == Some(plan.token))));
                }
                if let Some((_, Some(held))) = &mut last {
                    *bytes +=
                        held.add(header.offset.get(), decoded_bytes(&found), run.slice(at..end));
                    added = true;
                    if held.can_give() && !std::mem::replace(&mut held.listed, true) {
                        ready.push_back(asks[&key]);
                    }
                }
            }
            at = end;
        }
        let mut missed = Vec::new();
        for fetched in table.queues().into_iter().flatten().filter(|_| is_sound) {
            let Some(id) = asks.get(&(fetched.topic(), fetched.queue())) else { continue };
            if live(state, id) {
                let held = state.held.get_mut(id).expect("just found");
                if fetched.status() == Status::NotReady.code() {
                    self.refused_as_closed.notify_one();
                }
                if held.go_on(fetched, &mut missed) {
                    fenced.push(*id);
                }
            }
        }
        for ask in &plan.asks {
            if live(state, &ask.id) {
                let held = state.held.get_mut(&ask.id).expect("just found");
                if is_sound {
                    (held.asked, held.checked) = (None, held.is_unreadable)
                } else {
                    held.doubt()
                }
            }
        }
        drop(guard);
        if added {
            self.ready.notify_one();
        }
        self.on_missed.tell(missed);
        for id in &fenced {
            self.drop_held(*id);
        }
        Ok(fenced)
    }
}
