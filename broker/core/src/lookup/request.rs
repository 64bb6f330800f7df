//! Requests for messages by key, unique id or position, and their responses.

use crate::context::ShardContext;
use crate::context::checks::{PERM_READ, unknown_topic};
use crate::interface::{Action, Outbox};
use crate::lookup::find::MessageLookup;
use crate::lookup::probe::LookupQuery;
use crate::lookup::{ActiveLookups, LookupJob};
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use ringmq_schema::consume::{
    FindMessages, FindMessagesAnswer, FindMessagesAnswerArgs, GetMessage, GetMessageAnswer,
    GetMessageAnswerArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::limits::FIND_RECORDS_MAX;
use ringmq_schema::record;
use ringmq_schema::stored_id::StoredId;

impl ActiveLookups {
    pub(crate) fn get_message(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<GetMessage<'_>>(table)?;
        if request.topic() != 0 {
            check_topic_readable(cx, request.topic())?;
        }
        self.check_capacity(cx)?;
        let query = match request.id() {
            None => LookupQuery::Position(request.position()),
            Some(id) => {
                let id = (u128::from(id.high()) << 64) | u128::from(id.low());
                LookupQuery::Id(id.to_be_bytes())
            }
        };
        let segments = cx.config.lookup_segments;
        let mut find =
            MessageLookup::new(reply_to, query, request.topic(), 1, request.before(), segments);
        find.is_delayed = request.delayed() && request.id().is_none();
        self.begin_find(cx, find, out);
        Ok(())
    }

    pub(crate) fn find_messages(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<FindMessages<'_>>(table)?;
        check_topic_readable(cx, request.topic())?;
        if request.key().is_empty() {
            return Err(request_error(Status::BadRequest, "the key is empty"));
        }
        self.check_capacity(cx)?;
        let begin_ms = request.begin_ms();
        let end_ms = request.end_ms();
        let query = LookupQuery::Key { key: request.key().to_owned(), begin_ms, end_ms };
        let max_results = (request.max_records() as usize).clamp(1, FIND_RECORDS_MAX);
        let segments = cx.config.lookup_segments;
        let find = MessageLookup::new(
            reply_to,
            query,
            request.topic(),
            max_results,
            request.before(),
            segments,
        );
        self.begin_find(cx, find, out);
        Ok(())
    }

    fn begin_find(&mut self, cx: &mut ShardContext, mut find: MessageLookup, out: &mut Outbox) {
        find.reader.clone_from(&cx.caller);
        self.start_lookup(cx, LookupJob::FindMessages(Box::new(find)), out);
    }
}

fn check_topic_readable(cx: &ShardContext, topic: u32) -> RequestResult {
    let settings = &cx.state.registry.topic(topic).ok_or_else(|| unknown_topic(topic))?.settings;
    if settings.permission & PERM_READ == 0 {
        let text = format!("topic {} cannot be read: its permission is write-only", settings.name);
        return Err(request_error(Status::NotReadable, text));
    }
    Ok(())
}

pub(super) fn respond_to_find(cx: &mut ShardContext, find: &mut MessageLookup, out: &mut Outbox) {
    let next = if find.is_complete { 0 } else { find.before };
    let unreadable = find.unreadable;
    if let LookupQuery::Key { .. } = find.query {
        let records = find.found.len() as u32;
        respond_with_records(cx, find, out, |fbb| {
            let args = FindMessagesAnswerArgs { records, next, unreadable };
            FindMessagesAnswer::create(fbb, &args)
        });
        return;
    }
    let Some(slice) = find.found.first() else {
        if find.is_complete {
            let error = not_found(cx, find);
            cx.reject(find.reply_to, &error, out);
        } else {
            respond_with_records(cx, find, out, |fbb| {
                let args = GetMessageAnswerArgs { next, unreadable, topic: None };
                GetMessageAnswer::create(fbb, &args)
            });
        }
        return;
    };
    let bytes = slice.bytes();
    let found = record::read_at(bytes, 0).ok().and_then(|(_, found)| found);
    let topic = found.and_then(|found| cx.state.registry.topic(found.header.topic.get()));
    let topic = topic.map(|topic| topic.settings.name.clone()).unwrap_or_default();
    respond_with_records(cx, find, out, |fbb| {
        let topic = Some(fbb.create_string(&topic));
        let args = GetMessageAnswerArgs { next: 0, unreadable, topic };
        GetMessageAnswer::create(fbb, &args)
    });
}

/// The error for a look-up without a result. A failed read is never reported as a missing message.
fn not_found(cx: &ShardContext, find: &MessageLookup) -> RequestError {
    let shard = cx.config.shard;
    if find.unreadable > 0 {
        let text = format!(
            "shard {shard} could not read {} segments or records where the message may be",
            find.unreadable
        );
        return request_error(Status::ReadFailed, text).with_retry_after_ms(1000);
    }
    let broker = &cx.config.broker;
    let text = match find.query {
        LookupQuery::Position(position) => {
            let id = StoredId { shard, position };
            format!("no message that can be read is stored as {id} on broker {broker}")
        }
        _ => format!("shard {shard} of broker {broker} has no message with that id"),
    };
    request_error(Status::NotFound, text)
}

fn respond_with_records<T>(
    cx: &mut ShardContext,
    find: &mut MessageLookup,
    out: &mut Outbox,
    build: impl FnOnce(
        &mut ringmq_schema::flatbuffers::FlatBufferBuilder<'static>,
    ) -> ringmq_schema::flatbuffers::WIPOffset<T>,
) {
    let ReplyTo { connection, correlation, opcode, .. } = find.reply_to;
    let bytes = find.found.iter().map(|slice| slice.range.len()).sum();
    let start = out.response_heads.len();
    let slices = out.record_slices.len();
    cx.frames.response(&mut out.response_heads, opcode, correlation, bytes, build);
    out.record_slices.append(&mut find.found);
    let head = start..out.response_heads.len();
    let slices = slices..out.record_slices.len();
    out.actions.push(Action::Respond { connection, head, slices });
}
