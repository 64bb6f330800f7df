//! Requests to count messages, their reads, and their turns.

use crate::context::Context;
use crate::filter::Filter;
use crate::index::PAGE_BYTES;
use crate::lookup::count::{Count, PAUSE_US};
use crate::lookup::{Job, Lookups, Of, Reading};
use crate::peer::QueueId;
use crate::pop::parked::Poppers;
use crate::queue::locate::PageName;
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{Block, DiskError, Memory, Outbox};
use ringmq_schema::consume::{CountMessages, CountMessagesAnswer, CountMessagesAnswerArgs};
use ringmq_schema::error::Status;
use std::rc::Rc;

impl<B: Block> Lookups<B> {
    pub(crate) fn count_messages<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        poppers: &mut Poppers<M::Block>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let now = cx.now;
        let request = read::<CountMessages<'_>>(table)?;
        let id = QueueId { topic: request.topic(), queue: request.queue() };
        cx.check_readable(id)?;
        let filter = match (request.popped_by(), request.filter()) {
            (0, None) => None,
            (0, Some(filter)) => Some(cx.read_filter(filter)?),
            (group, None) => {
                cx.check_group(group)?;
                poppers.filter_of(group, id.topic)
            }
            (_, Some(_)) => {
                let text = "give a filter, or a group whose filter is used, not both";
                return Err(refuse(Status::BadRequest, text));
            }
        };
        self.check_room_for_one(cx)?;
        let range = request.begin()..request.end();
        let count = Count::new(asker, id, filter, range, now.mono_us);
        cx.figures.lookups += 1;
        let number = self.number();
        self.under_way.insert(number, Job::Count(Box::new(count)));
        self.counting.push_back(number);
        self.step_counts(cx, out);
        Ok(())
    }

    /// Does a step of the next count, if it is time.
    pub(super) fn step_counts<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        if now.mono_us < self.count_due_us {
            return;
        }
        while let Some(number) = self.counting.pop_front() {
            // Its connection may have closed.
            if let Some(job) = self.under_way.remove(&number) {
                self.count_due_us = now.mono_us + PAUSE_US;
                return self.run(cx, number, job, out);
            }
        }
    }

    /// Continues a count that has its turn to call functions, or has waited for too long.
    pub(crate) fn leave_line<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        out: &mut Outbox<M::Block>,
    ) {
        if let Some(job) = self.under_way.remove(&number) {
            self.run(cx, number, job, out);
        }
    }

    pub(super) fn read_pages_for<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        lookup: u64,
        name: PageName,
        out: &mut Outbox<M::Block>,
    ) {
        let changes = cx.indexes.changes();
        let read = self.note_read(Reading { lookup, part: 0, of: Of::Pages(name), changes });
        cx.figures.index_reads += u64::from(name.count);
        let at = u64::from(name.page) * PAGE_BYTES as u64;
        let bytes = name.count * PAGE_BYTES as u32;
        cx.read_index_at(read, name.base, (at, bytes), out);
    }

    /// Takes what was read for a count, or cannot be, and lines the count up for its next turn.
    pub(super) fn count_read<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        count: &mut Count<M::Block>,
        reading: Reading,
        result: Result<Rc<M::Block>, DiskError>,
    ) {
        let Reading { lookup, of, changes, .. } = reading;
        match of {
            Of::Log(start) => count.take_block(start, result.ok()),
            Of::Page(_) => {}
            Of::Pages(_) if changes != cx.indexes.changes() => count.read_again(),
            Of::Pages(name) => {
                let bytes = result.as_ref().ok().map(|block| block.bytes());
                let is_there = cx.log.segment_of(name.base).is_some();
                if !is_there {
                    // The segment expired meanwhile, and the queue has nothing there any more.
                    count.read_again();
                } else if !count.take_pages(name, changes, bytes) {
                    cx.mend(name.base);
                }
            }
        }
        self.counting.push_back(lookup);
    }
}

pub(super) fn answer_count<M: Memory>(
    cx: &mut Context<M>,
    count: &Count<M::Block>,
    out: &mut Outbox<M::Block>,
) {
    let (sql, tags) = match &count.filter {
        None => (None, 0),
        Some(Filter::Tags(tags)) => (None, tags.len() as u32),
        Some(Filter::Sql(sql)) => (Some(sql.text()), 0),
    };
    cx.answer(count.asker, out, |fbb| {
        let sql = sql.map(|text| fbb.create_string(text));
        let args = CountMessagesAnswerArgs {
            matching: count.matching,
            next: count.at,
            complete: count.is_complete,
            first_ms: count.first_ms,
            unreadable: count.unreadable,
            sql,
            tags,
        };
        CountMessagesAnswer::create(fbb, &args)
    });
}

pub(super) fn refuse_count<M: Memory>(
    cx: &mut Context<M>,
    count: &Count<M::Block>,
    out: &mut Outbox<M::Block>,
) {
    let text = format!(
        "the index of the segment with offset {} of queue {} is corrupt and is being rebuilt",
        count.at, count.id.queue
    );
    let refused = Refuse { retry_after_ms: 1000, ..refuse(Status::ReadFailed, text) };
    cx.refuse(count.asker, &refused, out);
}
