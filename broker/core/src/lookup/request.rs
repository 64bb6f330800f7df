//! Requests for messages by key, unique id or position, and their answers.

use crate::context::Context;
use crate::context::checks::{READ, unknown_topic};
use crate::lookup::find::Find;
use crate::lookup::probe::Wanted;
use crate::lookup::{Job, Lookups};
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{Action, Block, Memory, Outbox};
use ringmq_schema::consume::{
    FindMessages, FindMessagesAnswer, FindMessagesAnswerArgs, GetMessage, GetMessageAnswer,
    GetMessageAnswerArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::limits::FIND_RECORDS_MAX;
use ringmq_schema::record;
use ringmq_schema::stored_id::StoredId;

impl<B: Block> Lookups<B> {
    pub(crate) fn get_message<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<GetMessage<'_>>(table)?;
        if request.topic() != 0 {
            check_topic(cx, request.topic())?;
        }
        self.check_room_for_one(cx)?;
        let wanted = match request.id() {
            None => Wanted::At(request.position()),
            Some(id) => {
                let id = (u128::from(id.high()) << 64) | u128::from(id.low());
                Wanted::Id(id.to_be_bytes())
            }
        };
        let segments = cx.config.lookup_segments;
        let find = Find::new(asker, wanted, request.topic(), 1, request.before(), segments);
        self.begin_find(cx, find, out);
        Ok(())
    }

    pub(crate) fn find_messages<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<FindMessages<'_>>(table)?;
        check_topic(cx, request.topic())?;
        if request.key().is_empty() {
            return Err(refuse(Status::BadRequest, "the key is empty"));
        }
        self.check_room_for_one(cx)?;
        let (begin_ms, end_ms) = (request.begin_ms(), request.end_ms());
        let wanted = Wanted::Key { key: request.key().to_owned(), begin_ms, end_ms };
        let most = (request.max_records() as usize).clamp(1, FIND_RECORDS_MAX);
        let segments = cx.config.lookup_segments;
        let find = Find::new(asker, wanted, request.topic(), most, request.before(), segments);
        self.begin_find(cx, find, out);
        Ok(())
    }

    fn begin_find<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        mut find: Find<B>,
        out: &mut Outbox<B>,
    ) {
        find.reader.clone_from(&cx.reader);
        self.begin(cx, Job::Find(Box::new(find)), out);
    }
}

fn check_topic<M: Memory>(cx: &Context<M>, topic: u32) -> Handled {
    let settings = &cx.state.registry.topic(topic).ok_or_else(|| unknown_topic(topic))?.settings;
    if settings.permission & READ == 0 {
        let text = format!("topic {} cannot be read: its permission is write-only", settings.name);
        return Err(refuse(Status::NotReadable, text));
    }
    Ok(())
}

pub(super) fn answer_find<M: Memory>(
    cx: &mut Context<M>,
    find: &mut Find<M::Block>,
    out: &mut Outbox<M::Block>,
) {
    let next = if find.is_complete { 0 } else { find.before };
    let unreadable = find.unreadable;
    if let Wanted::Key { .. } = find.wanted {
        let records = find.found.len() as u32;
        answer_run(cx, find, out, |fbb| {
            let args = FindMessagesAnswerArgs { records, next, unreadable };
            FindMessagesAnswer::create(fbb, &args)
        });
        return;
    }
    let Some(slice) = find.found.first() else {
        if find.is_complete {
            let refused = not_found(cx, find);
            cx.refuse(find.asker, &refused, out);
        } else {
            answer_run(cx, find, out, |fbb| {
                let args = GetMessageAnswerArgs { next, unreadable, topic: None };
                GetMessageAnswer::create(fbb, &args)
            });
        }
        return;
    };
    let bytes = &slice.block.bytes()[slice.range.start as usize..slice.range.end as usize];
    let found = record::read_one(bytes, 0).ok().and_then(|(_, found)| found);
    let topic = found.and_then(|found| cx.state.registry.topic(found.header.topic.get()));
    let topic = topic.map(|topic| topic.settings.name.clone()).unwrap_or_default();
    answer_run(cx, find, out, |fbb| {
        let topic = Some(fbb.create_string(&topic));
        let args = GetMessageAnswerArgs { next: 0, unreadable, topic };
        GetMessageAnswer::create(fbb, &args)
    });
}

/// Why no message is returned. A failed read is never reported as a missing message.
fn not_found<M: Memory>(cx: &Context<M>, find: &Find<M::Block>) -> Refuse {
    let shard = cx.config.shard;
    if find.unreadable > 0 {
        let text = format!(
            "shard {shard} could not read {} segments or records where the message may be",
            find.unreadable
        );
        return Refuse { retry_after_ms: 1000, ..refuse(Status::ReadFailed, text) };
    }
    let broker = &cx.config.broker;
    let text = match find.wanted {
        Wanted::At(position) => {
            let id = StoredId { shard, position };
            format!("no message that can be read is stored as {id} on broker {broker}")
        }
        _ => format!("shard {shard} of broker {broker} has no message with that id"),
    };
    refuse(Status::NotFound, text)
}

fn answer_run<M: Memory, T>(
    cx: &mut Context<M>,
    find: &mut Find<M::Block>,
    out: &mut Outbox<M::Block>,
    build: impl FnOnce(
        &mut ringmq_schema::flatbuffers::FlatBufferBuilder<'static>,
    ) -> ringmq_schema::flatbuffers::WIPOffset<T>,
) {
    let ReplyTo { connection, correlation, opcode, .. } = find.asker;
    let bytes = find.found.iter().map(|slice| slice.range.len()).sum();
    let (start, slices) = (out.heads.len(), out.slices.len());
    cx.frames.answer(&mut out.heads, opcode, correlation, bytes, build);
    out.slices.append(&mut find.found);
    let (head, slices) = (start..out.heads.len(), slices..out.slices.len());
    out.actions.push(Action::Answer { connection, head, slices });
}
