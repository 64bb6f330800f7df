//! Checks that are common to many requests.

use crate::context::ShardContext;
use crate::format::DataFormat;
use crate::log::preallocate::DiskFullWritePriority;
use crate::peer::{QueueId, RegistryOp, TopicSettings};
use crate::request::{RequestError, RequestResult, request_error};
use crate::state::registry::RegisteredTopic;
use ringmq_schema::error::Status;
use ringmq_schema::placement::{shard_of_group, shard_of_queue};

/// Read permission bit of a topic (RocketMQ `PermName`).
pub(crate) const PERM_READ: u8 = 4;
/// Write permission bit of a topic.
pub(crate) const PERM_WRITE: u8 = 2;

impl ShardContext {
    /// Checks that the shard can append records of its own state.
    pub(crate) fn check_can_write(&self) -> RequestResult {
        self.check_can_write_for(DiskFullWritePriority::Normal)
    }

    /// Like [`Self::check_can_write`], for records that may free space on a full disk.
    pub(crate) fn check_can_write_cleanup(&self) -> RequestResult {
        self.check_can_write_for(DiskFullWritePriority::FreesSpace)
    }

    fn check_can_write_for(&self, need: DiskFullWritePriority) -> RequestResult {
        if let Some(reason) = self.log.failure() {
            let text = format!(
                "shard {} of broker {} stopped writing: {reason}. Flushed messages remain \
                 readable; send to another broker and replace the disk",
                self.config.shard, self.config.broker
            );
            return Err(request_error(Status::ShardFailed, text));
        }
        if self.log.backlog_bytes() > 2 * self.config.backlog_bytes {
            let text = format!(
                "{} bytes are waiting to be written; the limit is {}",
                self.log.backlog_bytes(),
                2 * self.config.backlog_bytes
            );
            return Err(request_error(Status::Busy, text).with_retry_after_ms(20));
        }
        if let Some(reason) = self.log.reserve_exhausted_reason(need) {
            let text = format!(
                "the disk of broker {} is full, and its log has little space left: {reason}. \
                 Delete a topic, reduce retention, or free disk space",
                self.config.broker
            );
            return Err(request_error(Status::DiskFull, text).with_retry_after_ms(1000));
        }
        Ok(())
    }

    /// Whether records may be written that the previous release cannot read.
    pub(crate) fn is_finalized(&self) -> bool {
        self.config.format >= DataFormat::NEWEST
    }

    /// Rejects a request unless the upgrade is finalized.
    pub(crate) fn check_finalized(&self) -> RequestResult {
        if self.is_finalized() {
            return Ok(());
        }
        let text = format!(
            "this needs data format {}, and the upgrade of broker {} is not finalized: run `ringmq \
             cluster finalize`. Nothing was changed there",
            DataFormat::NEWEST.0,
            self.config.broker
        );
        Err(request_error(Status::Unsupported, text))
    }

    /// Rejects a change that the format of the data directory cannot hold.
    pub(crate) fn check_format_holds(&self, change: &RegistryOp) -> RequestResult {
        if change.needs_newest_format() { self.check_finalized() } else { Ok(()) }
    }

    /// Whether the disk of a replica is so full that nothing is kept as a precaution any more.
    pub(crate) fn is_any_replica_low_on_disk(&self) -> bool {
        self.metrics.host.is_low_on_disk()
            || self.has_slave_under_pressure
            || !self.disk_has_space
            || self.log.segment_failure().is_some()
    }

    /// Rejects a batch of this size if the disk is full or the shard is overloaded.
    #[inline(always)] // A call would cost a send as much as these checks do.
    pub(crate) fn check_capacity(&self, bytes: usize) -> RequestResult {
        if let Some(text) = disk_full_reason(self, bytes) {
            return Err(request_error(Status::DiskFull, text).with_retry_after_ms(1000));
        }
        let unindexed = self.log.unindexed_segment_count();
        if unindexed >= self.config.unindexed_segments {
            let text = format!("{unindexed} full segments wait for their indexes to be written");
            return Err(request_error(Status::Busy, text).with_retry_after_ms(100));
        }
        if self.deferred.len() >= self.config.waiting_produces {
            let text = format!("{} requests are already waiting for the disk", self.deferred.len());
            return Err(request_error(Status::Busy, text).with_retry_after_ms(20));
        }
        Ok(())
    }

    pub(crate) fn check_group_exists(&self, group: u32) -> RequestResult {
        if self.state.registry.group(group).is_some() {
            return Ok(());
        }
        let text = format!("there is no group with id {group} on broker {}", self.config.broker);
        Err(request_error(Status::UnknownGroup, text))
    }

    /// The topic of a queue of this shard, whatever its permission.
    pub(crate) fn topic_of_served_queue(
        &self,
        queue: QueueId,
    ) -> Result<&RegisteredTopic, RequestError> {
        let topic =
            self.state.registry.topic(queue.topic).ok_or_else(|| unknown_topic(queue.topic))?;
        self.check_queue_shard(queue)?;
        check_queue_open(&topic.settings, queue.queue)?;
        Ok(topic)
    }

    /// Checks that a queue can be read on this shard; returns its next offset.
    pub(crate) fn readable_next_offset(&self, queue: QueueId) -> Result<u64, RequestError> {
        self.check_readable(queue)?;
        Ok(self.state.queues.get(queue).map_or(0, |q| q.next))
    }

    /// Returns a number below which all queues of a topic can be read, and whether a rate limit applies
    /// to that.
    pub(crate) fn readable_count_and_is_limited(&self, topic: u32) -> (u32, bool) {
        let settings = self.state.registry.topic(topic).map(|topic| &topic.settings);
        let readable = settings.filter(|settings| settings.permission & PERM_READ != 0);
        readable.map_or((0, false), |settings| {
            let closed = settings.moves.as_ref().and_then(|moves| moves.closed_queues().next());
            (settings.read_queues.min(closed.unwrap_or(u32::MAX)), settings.consume_rate > 0)
        })
    }

    /// Checks that a queue can be read on this shard.
    pub(crate) fn check_readable(&self, queue: QueueId) -> RequestResult {
        let topic =
            self.state.registry.topic(queue.topic).ok_or_else(|| unknown_topic(queue.topic))?;
        let settings = &topic.settings;
        if settings.permission & PERM_READ == 0 {
            let text =
                format!("topic {} cannot be read: its permission is write-only", settings.name);
            return Err(request_error(Status::NotReadable, text));
        }
        check_queue_open(settings, queue.queue)?;
        if queue.queue >= settings.read_queues {
            let text = format!(
                "topic {} has {} read queues here, there is no queue {}",
                settings.name, settings.read_queues, queue.queue
            );
            return Err(request_error(Status::UnknownQueue, text));
        }
        self.check_queue_shard(queue)
    }

    /// Checks that a queue belongs to this shard.
    pub(crate) fn check_queue_shard(&self, id: QueueId) -> RequestResult {
        let shard = shard_of_queue(id.topic, id.queue, self.config.shards);
        if shard == self.config.shard {
            return Ok(());
        }
        let text = format!(
            "queue {} of topic id {} is on shard {shard}, not on {}",
            id.queue, id.topic, self.config.shard
        );
        Err(RequestError { shard, ..request_error(Status::WrongShard, text) })
    }

    /// Checks that the group with this name belongs to this shard.
    pub(crate) fn check_group_shard(&self, group: &str) -> Result<(), RequestError> {
        let shard = shard_of_group(group, self.config.shards);
        if shard == self.config.shard {
            return Ok(());
        }
        let text = format!(
            "group {group} is on shard {shard} of this broker, not on {}",
            self.config.shard
        );
        Err(RequestError { shard, ..request_error(Status::WrongShard, text) })
    }
}

/// Returns why the disk has no space for this many bytes of messages, or `None`.
pub(crate) fn disk_full_reason(cx: &ShardContext, bytes: usize) -> Option<String> {
    let broker = &cx.config.broker;
    if !cx.disk_has_space {
        return Some(format!(
            "the disk of broker {broker} is below its minimum free space: messages are rejected \
             until space is freed"
        ));
    }
    let reason = cx.log.no_space_reason(bytes)?;
    Some(format!("broker {broker} cannot create the next log segment and is retrying: {reason}"))
}

pub(crate) fn unknown_topic(id: u32) -> RequestError {
    let text = format!("there is no topic with id {id} here: ask the name server for its route");
    request_error(Status::UnknownTopic, text)
}

/// Rejects a request for a moving queue that is frozen, has left, or has not arrived. Clients
/// retry, and get the new route meanwhile.
#[inline(always)]
pub(crate) fn check_queue_open(settings: &TopicSettings, number: u32) -> RequestResult {
    if settings.is_queue_closed_by_move(number) {
        Err(queue_moved_error(settings, number))
    } else {
        Ok(())
    }
}

#[cold]
fn queue_moved_error(settings: &TopicSettings, number: u32) -> RequestError {
    let text = format!(
        "queue {number} of topic {} is moving, or has moved to another broker",
        settings.name
    );
    request_error(Status::NotReady, text).with_retry_after_ms(20)
}
