//! The response to a pop, which may have to wait for the record of its deliveries.

use crate::context::ShardContext;
use crate::fetch::response::push_slice;
use crate::interface::{Action, BlockSlice, Outbox};
use crate::request::ReplyTo;
use ringmq_schema::pop::{PopAnswer, PopAnswerArgs, PopMissed, Popped};

/// A pop response that waits until the record of its deliveries is written.
#[derive(Debug)]
pub(crate) struct PendingPopResponse {
    pub(super) reply_to: ReplyTo,
    pub(super) missed: Vec<PopMissed>,
    pub(super) records: Vec<Popped>,
    pub(super) record_bytes: Vec<PoppedBytes>,
    pub(super) throttled_ms: u32,
    pub(super) is_owned: bool,
    pub(super) filters_differ: bool,
}

/// The bytes of a popped message, or where they will be.
#[derive(Debug)]
pub(crate) enum PoppedBytes {
    Ready(BlockSlice),
    /// In a unit that is not closed yet: position and length. The bytes stay in memory until they
    /// are durable.
    Unflushed(u64, u32),
}

impl PoppedBytes {
    pub(super) fn len(&self) -> u64 {
        match self {
            PoppedBytes::Ready(slice) => slice.range.len() as u64,
            PoppedBytes::Unflushed(_, bytes) => u64::from(*bytes),
        }
    }
}

/// Whether some of the bytes are not durable yet.
pub(super) fn any_unflushed(pieces: &[PoppedBytes]) -> bool {
    pieces.iter().any(|piece| matches!(piece, PoppedBytes::Unflushed(..)))
}

/// Lets the tail cache evict what a response pinned there.
pub(super) fn unpin_tail_cache(cx: &mut ShardContext, response: &PendingPopResponse) {
    if any_unflushed(&response.record_bytes) {
        cx.log.tail.unpin();
    }
}

pub(super) fn send_pop_response(
    cx: &mut ShardContext,
    mut response: PendingPopResponse,
    out: &mut Outbox,
) {
    let reply_to = response.reply_to;
    let PendingPopResponse { throttled_ms, is_owned, filters_differ, .. } = response;
    let missed = std::mem::take(&mut response.missed);
    let (records, slices) = resolve_response_bytes(cx, response);
    let run_bytes: usize = slices.iter().map(|slice| slice.range.len()).sum();
    cx.metrics.messages_out += records.len() as u64;
    cx.metrics.bytes_out += run_bytes as u64;
    cx.metrics.popped += records.len() as u64;
    let start = out.response_heads.len();
    let ReplyTo { connection, correlation, opcode, .. } = reply_to;
    cx.frames.response(&mut out.response_heads, opcode, correlation, run_bytes, |fbb| {
        let records = Some(fbb.create_vector(&records));
        let missed = (!missed.is_empty()).then(|| fbb.create_vector(&missed));
        PopAnswer::create(
            fbb,
            &PopAnswerArgs { records, missed, throttled_ms, is_owned, filters_differ },
        )
    });
    let first = out.record_slices.len();
    slices.into_iter().for_each(|slice| push_slice(slice, first, out));
    let head = start..out.response_heads.len();
    let slices = first..out.record_slices.len();
    out.actions.push(Action::Respond { connection, head, slices });
}

/// The records of a response and their bytes. Records evicted from the tail cache are left out and
/// redelivered later. This happens only with a cache smaller than the units in flight.
fn resolve_response_bytes(
    cx: &ShardContext,
    response: PendingPopResponse,
) -> (Vec<Popped>, Vec<BlockSlice>) {
    let pairs = response.records.into_iter().zip(response.record_bytes);
    let found = pairs.filter_map(|(record, piece)| match piece {
        PoppedBytes::Ready(slice) => Some((record, slice)),
        PoppedBytes::Unflushed(position, bytes) => {
            // promise: prefix
            assert!(position < cx.log.progress().watermark().0, "no pop above the watermark");
            Some((record, cx.log.tail.slice(position, bytes)?))
        }
    });
    found.unzip()
}
