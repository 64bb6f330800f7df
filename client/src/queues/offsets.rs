//! Queries and searches for offsets. They go to the shards of the queues.

use super::BrokerShard;
use crate::boxed::BoxFuture;
use crate::clock;
use crate::connection::{Connection, RequestHeader, ResponseFrame};
use crate::error::{Error, Result};
use crate::rpc::BrokerRpc;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Vector, WIPOffset};
use ringmq_schema::jumps::OffsetJumps;
use ringmq_schema::opcode::Opcode;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// `at_ms` of a search for the first readable offset. [`AT_LAST`] searches for the end of the
/// queue.
pub(crate) const AT_FIRST: i64 = -1;
/// `at_ms` of a search for the end of the queue.
pub(crate) const AT_LAST: i64 = -2;

/// Vector of queues in a request under construction.
type QueueRefVector<'a> = WIPOffset<Vector<'a, wire::QueueRef>>;

/// A position in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeekTo {
    /// The first message that is still stored.
    First,
    /// After the last message.
    Last,
    /// The first message stored at or after this time, by the clock of the queue's broker.
    Time(SystemTime),
    /// This offset.
    Offset(u64),
}

impl SeekTo {
    /// The first message stored since this moment, by the clock of each broker: a minute before
    /// `Instant::now()` is a minute ago everywhere, even if the clocks differ.
    pub fn since(moment: Instant) -> SeekTo {
        SeekTo::Time(clock::encode_instant_as_time(moment))
    }

    /// The offset, or the `at_ms` to search for it.
    pub(crate) fn offset_or_timestamp(self) -> Result<u64, i64> {
        match self {
            SeekTo::Offset(offset) => Ok(offset),
            SeekTo::First => Err(AT_FIRST),
            SeekTo::Last => Err(AT_LAST),
            SeekTo::Time(at) => Err(clock::to_ms_or_encoded_instant(at)),
        }
    }
}

impl Connection {
    /// Queries offsets of one shard's queues, at exactly this incarnation of this replica.
    pub(crate) async fn query_offsets(
        &self,
        shard: u16,
        group: u32,
        queues: &[wire::QueueRef],
        read_to: Option<&[u64]>,
        timeout: Duration,
    ) -> Result<ResponseFrame> {
        let request = RequestHeader::new(Opcode::QueryOffsets, "query offsets").shard(shard);
        let call = self.call(request, timeout, |fbb| {
            let queues = Some(fbb.create_vector(queues));
            let read_to = read_to.map(|offsets| fbb.create_vector(offsets));
            wire::QueryOffsets::create(fbb, &wire::QueryOffsetsArgs { group, queues, read_to })
        });
        call.await
    }
}

impl BrokerRpc {
    /// Sends a request that names queues by topic id and number.
    async fn call_with_queues<T>(
        &self,
        broker: &Arc<str>,
        request: RequestHeader,
        queues: &[(u32, u32)],
        build: impl for<'a> Fn(&mut FlatBufferBuilder<'static>, QueueRefVector<'a>) -> WIPOffset<T>
        + Sync,
    ) -> Result<ResponseFrame> {
        let refs: Vec<_> = queues.iter().map(|(t, q)| wire::QueueRef::new(*t, *q)).collect();
        let built = |fbb: &mut FlatBufferBuilder<'static>| {
            let queues = fbb.create_vector(&refs);
            build(fbb, queues)
        };
        self.call(broker, request, built).await
    }

    /// Returns committed and readable offsets of queues of one shard.
    pub(crate) async fn query_offsets(
        &self,
        broker: &Arc<str>,
        shard: u16,
        group: u32,
        queues: &[(u32, u32)],
    ) -> Result<Vec<wire::QueueOffsets>> {
        let response = self.send_query_offsets(broker, shard, group, queues).await?;
        let table = response.read::<wire::QueryOffsetsAnswer<'_>>("query offsets")?;
        Ok(table.queues().into_iter().flatten().copied().collect())
    }

    pub(crate) async fn send_query_offsets(
        &self,
        broker: &Arc<str>,
        shard: u16,
        group: u32,
        queues: &[(u32, u32)],
    ) -> Result<ResponseFrame> {
        let request = RequestHeader::new(Opcode::QueryOffsets, "query offsets").shard(shard);
        let call = self.call_with_queues(broker, request, queues, |fbb, queues| {
            let args = wire::QueryOffsetsArgs { group, queues: Some(queues), read_to: None };
            wire::QueryOffsets::create(fbb, &args)
        });
        call.await
    }

    /// Returns the position of a group in queues of one shard, and where it starts if it committed
    /// nothing.
    pub(crate) async fn query_lag(
        &self,
        broker: &Arc<str>,
        shard: u16,
        group: u32,
        queues: &[(u32, u32)],
    ) -> Result<Vec<(wire::QueueLag, Option<u64>, OffsetJumps)>> {
        let operation = "query lag";
        let request = RequestHeader::new(Opcode::QueryLag, operation).shard(shard);
        let call = self.call_with_queues(broker, request, queues, |fbb, queues| {
            wire::QueryLag::create(
                fbb,
                &wire::QueryLagArgs { group, queues: Some(queues), unacked_from: None },
            )
        });
        let response = call.await?;
        let table = response.read::<wire::QueryLagAnswer<'_>>(operation)?;
        let starts = table.starts().into_iter().flatten();
        let queues = table.queues().into_iter().flatten().copied();
        let with_jumps = |(lag, start): (wire::QueueLag, i64)| {
            let all = table.jumps().into_iter().flatten();
            let own = all.filter(|it| (it.topic(), it.queue()) == (lag.topic(), lag.queue()));
            (lag, u64::try_from(start).ok(), own.map(|it| it.from()..it.to()).collect())
        };
        Ok(queues.zip(starts).map(with_jumps).collect())
    }

    /// Searches for offsets by time, in queues of one shard. Each is given as topic id, queue
    /// number and time: in ms, as a moment, or as an `AT_` constant.
    pub(crate) fn search_offsets<'a>(
        &'a self,
        broker: &'a Arc<str>,
        shard: u16,
        queues: &'a [(u32, u32, i64)],
    ) -> BoxFuture<'a, Result<Vec<wire::FoundOffset>>> {
        Box::pin(async move {
            let request = RequestHeader::new(Opcode::SearchOffsets, "search offsets").shard(shard);
            let clock = self.clock(broker).await?;
            let at = |(topic, queue, at): &_| {
                wire::OffsetAt::new(*topic, *queue, clock.to_server_timestamp_ms(*at))
            };
            let at: Vec<_> = queues.iter().map(at).collect();
            let call = self.call(broker, request, |fbb| {
                let queues = Some(fbb.create_vector(&at));
                wire::SearchOffsets::create(fbb, &wire::SearchOffsetsArgs { queues })
            });
            let response = call.await?;
            let table = response.read::<wire::SearchOffsetsAnswer<'_>>("search offsets")?;
            Ok(table.queues().into_iter().flatten().copied().collect())
        })
    }

    /// Searches for an offset of one queue by time.
    pub(crate) async fn search_offset(
        &self,
        place: &BrokerShard,
        topic: u32,
        queue: u32,
        at_ms: i64,
    ) -> Result<u64> {
        let found =
            self.search_offsets(&place.broker, place.shard, &[(topic, queue, at_ms)]).await?;
        let Some(found) = found.first() else {
            return Err(Error::protocol("search offsets", "the response names no queue"));
        };
        match Status::from_code(found.status()) {
            Status::Ok => Ok(found.offset()),
            status => Err(Error::from_status("search offsets", status)),
        }
    }
}
