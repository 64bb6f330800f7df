//! Reads and checks requests to fetch.

use crate::context::Context;
use crate::fetch::resume::note_asked;
use crate::fetch::serve::Step;
use crate::fetch::waiting::{Fetches, Parked, Wanted};
use crate::filter::Filter;
use crate::peer::{QueueId, member_of};
use crate::request::{Handled, Refuse, ReplyTo, check_count, nothing, read, refuse};
use crate::seam::{Memory, Outbox};
use ringmq_schema::consume::{Fetch, FetchQueue, TagFilter};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::Vector;
use ringmq_schema::limits::{FETCH_BYTES_MAX, LONG_POLL_MS_MAX};

impl Fetches {
    pub(crate) fn fetch<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let now = cx.now;
        let request = read::<Fetch<'_>>(table)?;
        let queues = request.queues().ok_or_else(nothing)?;
        check_count(queues.len())?;
        if queues.is_empty() {
            return Err(nothing());
        }
        if request.group() != 0 {
            cx.check_group(request.group())?;
        }
        if self.len() >= cx.config.waiting_fetches {
            let text = format!(
                "{} fetches wait already; the limit is {} (max_waiting_fetches)",
                self.len(),
                cx.config.waiting_fetches
            );
            return Err(Refuse { retry_after_ms: 100, ..refuse(Status::Busy, text) });
        }
        let mut parked = self.spare.pop().unwrap_or_default();
        parked.connection = asker.connection;
        parked.correlation = asker.correlation;
        parked.group = request.group();
        parked.member = member_of(request.member());
        let wait_us = u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000;
        parked.due_us = now.mono_us + wait_us;
        parked.max_bytes =
            u64::from(request.max_bytes()).min(cx.config.fetch_bytes.min(FETCH_BYTES_MAX) as u64);
        parked.min_bytes = u64::from(request.min_bytes()).clamp(1, parked.max_bytes.max(1));
        parked.max_records = request.max_records().max(1);
        parked.is_long_poll = wait_us > 0;
        parked.checked = request.checked();
        parked.unowned = request.unowned();
        parked.moving = request.moving();
        parked.follows_resets = parked.unowned && request.follows_resets();
        read_filters(cx, &request, &mut parked.filters)?;
        if !self.resume(cx, &mut parked, &queues) {
            name_queues(cx, &mut parked, &queues)?;
        }
        let fetch = self.next;
        self.next += 1;
        self.serve(cx, fetch, parked, (Step::Plan, wait_us == 0), out);
        Ok(())
    }
}

impl<M: Memory> Context<M> {
    /// Refuses a filter with too many tags.
    pub(crate) fn check_tags(&self, tags: usize) -> Handled {
        let most = self.config.filter_tags;
        if tags <= most {
            return Ok(());
        }
        let text =
            format!("the filter has {tags} tags, at most {most} are allowed (max_filter_tags)");
        Err(refuse(Status::TooMany, text))
    }

    /// Reads a filter of a request. Its calls are not bound.
    pub(crate) fn read_filter(&mut self, filter: TagFilter<'_>) -> Result<Filter, Refuse> {
        let hashes = filter.hashes();
        self.check_tags(hashes.map_or(0, |hashes| hashes.len()))?;
        Ok(match (filter.sql(), hashes) {
            (None, tags) => Filter::Tags(tags.unwrap_or_default().iter().collect()),
            (Some(text), None) => Filter::Sql(self.programs.get(text)?),
            (Some(_), Some(_)) => {
                let text = "a filter is by tags or by an expression, not both";
                return Err(refuse(Status::BadRequest, text));
            }
        })
    }
}

/// Takes the queues from a request.
fn name_queues<M: Memory>(
    cx: &mut Context<M>,
    parked: &mut Parked,
    queues: &Vector<'_, FetchQueue>,
) -> Handled {
    note_asked(parked, queues);
    let mut last = u32::MAX;
    for queue in queues {
        let id = QueueId { topic: queue.topic(), queue: queue.queue() };
        if usize::from(queue.filter()) > parked.filters.len() {
            let (filter, filters) = (queue.filter(), parked.filters.len());
            let text =
                format!("a queue names filter {filter}, and the fetch has {filters} filters");
            return Err(refuse(Status::BadRequest, text));
        }
        // Only a readable queue gets a slot. The fetch is served right after this, which reports
        // what is wrong with its queues.
        let slot = match cx.state.queues.slot_after(last, id) {
            Some(slot) => slot,
            None if cx.check_readable(id).is_ok() => cx.state.queues.slot_or_new(id),
            None => u32::MAX,
        };
        if slot == u32::MAX {
            // The queue may become readable: the next fetch must name its queues again.
            parked.asked.clear();
        } else if cx.state.queues.at(slot).waiting.len() >= cx.config.queue_fetches {
            let text = format!(
                "{} fetches wait on this queue already, the most allowed (max_queue_fetches)",
                cx.config.queue_fetches
            );
            return Err(Refuse { retry_after_ms: 100, ..refuse(Status::Busy, text) });
        }
        last = slot;
        parked.queues.push(Wanted {
            id,
            slot,
            asked: queue.offset(),
            offset: queue.offset(),
            generation: queue.generation(),
            filter: queue.filter(),
            known: None,
            failed: false,
            at_fault: false,
        });
    }
    Ok(())
}

fn read_filters<M: Memory>(
    cx: &mut Context<M>,
    request: &Fetch<'_>,
    into: &mut Vec<Filter>,
) -> Handled {
    let filters = request.filters().unwrap_or_default();
    if filters.len() > cx.config.fetch_filters {
        let text = format!(
            "the fetch has {} filters, at most {} are allowed (max_fetch_filters)",
            filters.len(),
            cx.config.fetch_filters
        );
        return Err(refuse(Status::TooMany, text));
    }
    let bytes: usize = filters.iter().map(|f| f.sql().map_or(0, str::len)).sum();
    if bytes > cx.config.filter_bytes {
        let text = format!(
            "the filters of the fetch have {bytes} bytes, at most {} are allowed (max_filter_bytes)",
            cx.config.filter_bytes
        );
        return Err(refuse(Status::TooMany, text));
    }
    for filter in filters {
        let filter = cx.read_filter(filter)?;
        into.push(cx.bind(filter)?);
    }
    Ok(())
}
