//! The offsets that queues have jumped over.

use super::Admin;
use crate::connection::RequestHeader;
use crate::error::Result;
use crate::types::Queue;
use ringmq_schema::admin as wire;
use ringmq_schema::jumps::{JUMP_END_MIN, OffsetJumps};
use ringmq_schema::opcode::Opcode;

impl Admin {
    /// Returns the jumps of a queue, to count or step back through its messages before the offset
    /// `end`. It sends no request if no jump can end there or earlier.
    pub async fn offset_jumps(&self, queue: &Queue, end: u64) -> Result<OffsetJumps> {
        if end < JUMP_END_MIN {
            return Ok(OffsetJumps::default());
        }
        let operation = "query queues";
        let location = self.rpc().locate_queue(&self.routes(), queue).await?;
        let (place, (topic, number)) = (&location.place, location.topic_and_queue_id());
        let request = RequestHeader::new(Opcode::QueryQueues, operation).shard(place.shard);
        let response = self.call_broker(&place.broker, request, |fbb| {
            wire::QueryQueues::create(fbb, &wire::QueryQueuesArgs { topic })
        });
        let response = response.await?;
        Ok(jumps_of(&response.read::<wire::QueryQueuesAnswer<'_>>(operation)?, number))
    }
}

/// The jumps of the queue with this number on its host.
pub(super) fn jumps_of(table: &wire::QueryQueuesAnswer<'_>, number: u32) -> OffsetJumps {
    let own = table.jumps().into_iter().flatten().filter(|it| it.queue() == number);
    own.map(|it| it.from()..it.to()).collect()
}
