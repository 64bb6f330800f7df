//! Faulty clients: they send invalid requests. Each must get a response, usually an error, and must
//! have no effect (promise no-trust).

use crate::client::producer::{DeliveryTime, build_batch};
use crate::client::{ClientContext, WorkloadPhase};
use crate::protocol::{FetchTarget, OffsetCommit, RequestIntent, SimFilter, SimRequest};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{ANY_SHARD, FLAG_ONE_WAY, FrameHeader};
use ringmq_schema::opcode::{Opcode, RequestTarget};
use ringmq_schema::zerocopy::IntoBytes;

/// Bytes of a record's header: see schema's record.rs.
const HEADER_BYTES: usize = 128;

/// A client that sends garbage, out-of-range values and corrupt batches.
#[derive(Debug, Default)]
pub struct FaultyClient;

impl FaultyClient {
    /// Sends one invalid request.
    pub fn wake(&mut self, context: &mut ClientContext<'_>) {
        if context.phase != WorkloadPhase::Active {
            return;
        }
        let shard = context.random.below(u64::from(context.plan.shards)) as u16;
        match context.random.below(4) {
            0 => self.send_corrupt_batch(context),
            1 => self.send_invalid_values(context, shard),
            _ => self.send_garbage(context, shard),
        }
    }

    /// Sends a frame with random bytes as its table and records.
    fn send_garbage(&self, context: &mut ClientContext<'_>, shard: u16) {
        let served = |o: &&Opcode| matches!(o.place(), RequestTarget::Shard | RequestTarget::Home);
        let opcodes: Vec<Opcode> = Opcode::ALL.iter().filter(served).copied().collect();
        let opcode = match context.random.below(8) {
            0 => context.random.below(1 << 16) as u16 | 0x8000,
            1 => Opcode::QueryRoute.code(),
            _ => context.random.pick(&opcodes).code(),
        };
        let known = opcodes.iter().any(|o| o.code() == opcode);
        let mut table = vec![0; context.random.between_skewed_low(0, 400) as usize];
        context.random.fill(&mut table);
        if let Some(first) = table.first_chunk_mut::<4>().filter(|_| context.random.percent(70)) {
            // A root offset inside the table gets further in the verifier.
            *first = [(context.random.below(64) * 4) as u8, 0, 0, 0];
        }
        let mut run = vec![0; context.random.between_skewed_low(0, 4096) as usize];
        context.random.fill(&mut run);
        let one_way = context.random.once_in(8);
        // A few random bytes can form an empty table, which is a valid request.
        let intent = if known { RequestIntent::Unchecked } else { RequestIntent::Invalid };
        let mut request = context.requests.query_shard(shard);
        let flags = if one_way { FLAG_ONE_WAY } else { 0 };
        let correlation = request.correlation;
        let header = FrameHeader::new(
            opcode,
            flags,
            ANY_SHARD,
            Status::Ok,
            correlation,
            table.len(),
            run.len(),
        );
        let mut bytes = header.as_bytes().to_vec();
        bytes.extend_from_slice(&table);
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        bytes.extend_from_slice(&run);
        request =
            SimRequest { shard, correlation, one_way, bytes, wait_ms: request.wait_ms, intent };
        context.send(request);
    }

    /// Sends a well-formed table with out-of-range values.
    fn send_invalid_values(&self, context: &mut ClientContext<'_>, shard: u16) {
        let extremes = [0, 1, 7, u32::MAX];
        let queue = (*context.random.pick(&extremes), *context.random.pick(&extremes[2..]));
        let group = u32::MAX - context.random.below(3) as u32;
        let offset = *context.random.pick(&[0, u64::MAX, 1 << 63]);
        let generation = *context.random.pick(&[0, 1, u32::MAX]);
        let member = u128::from(context.random.next_u64());
        let max = *context.random.pick(&extremes);
        let request = match context.random.below(5) {
            0 => {
                let targets = vec![FetchTarget {
                    queue,
                    offset,
                    generation,
                    filter: Some(SimFilter::Tag(0)),
                }];
                context.requests.fetch(shard, group, member, max, max, max.max(1), targets)
            }
            1 => context.requests.commit(
                shard,
                group,
                member,
                vec![OffsetCommit { queue, offset, generation }],
            ),
            2 => context.requests.query_offsets(shard, group, vec![queue; 3]),
            3 => context.requests.search_offsets(shard, offset as i64, vec![queue; 2]),
            _ => context.requests.leave_group(shard, "no\u{0}name", member),
        };
        let request = SimRequest { intent: RequestIntent::Unchecked, ..request };
        context.send(request);
    }

    /// Sends a valid batch after corrupting it where checksums or address checks detect it.
    fn send_corrupt_batch(&self, context: &mut ClientContext<'_>) {
        let queues = context.queues();
        if queues.is_empty() {
            return;
        }
        let queue = *context.random.pick(&queues);
        let first = context.oracle.messages.count();
        let max_count = context.random.between(1, 3) as u32;
        let mut run = build_batch(context, queue, max_count, 300, 0, DeliveryTime::Now);
        let count = context.oracle.messages.count() - first;
        let mut records = count;
        let random = &mut *context.random;
        match random.below(6) {
            0 => records = *random.pick(&[0, count + 1, u32::MAX]),
            1 => run.truncate(run.len() - 8),
            2 => run.extend_from_slice(&[0; 8]),
            3 => {
                // Change the record kind to one that only the broker may write.
                run[6] = *random.pick(&[0, 16, 17, 18, 19, 24, 99, 129, 130]);
            }
            4 => {
                let at = *random.pick(&[0, 4, 5, 12, 16, 20, 24]);
                run[at] ^= 1 << random.below(8);
            }
            _ => {
                // The first payload: its root offset lies at its beginning.
                let at = HEADER_BYTES + random.index(4);
                run[at] ^= 1 << random.below(8);
            }
        }
        let intent = RequestIntent::CorruptProduce { first, count };
        let shard = context.shard_of(queue);
        let request = context.requests.produce(shard, false, queue, records, 0, &run, intent);
        context.send(request);
    }
}
