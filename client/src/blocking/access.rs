//! Blocking access to a consumer group, for applications that assign its queues themselves.

use super::macros::waiting;
use super::runtime::BlockingRuntime;
use crate::{BrokerStatus, Companions, Filter, Pulled, Queue, ReceiptHandle, Record, Sharers};
use std::sync::Arc;
use std::time::Duration;

/// Offsets and receipts of a group, without being a member. See
/// [`ringmq::GroupAccess`](crate::GroupAccess).
#[derive(Clone)]
pub struct GroupAccess {
    pub(super) inner: crate::GroupAccess,
    pub(super) runtime: Arc<BlockingRuntime>,
}

waiting! { GroupAccess {
    fn committed(self: &Self, queue: &Queue) -> Result<Option<u64>>;
    fn commit(self: &Self, queue: &Queue, offset: u64) -> Result<()>;
    fn return_message(
        self: &Self, record: &Record, pause: Option<Duration>, dead_letter: bool, error: &str
    ) -> Result<bool>;
    fn pull_unowned(
        self: &Self, queue: &Queue, filter: &Filter, offset: u64, max: usize, wait: Duration
    ) -> Result<Pulled>;
    fn share(
        self: &Self, broker: &BrokerStatus, sharers: &Sharers, wait: Duration
    ) -> Result<Companions>;
    fn ack(self: &Self, handle: &ReceiptHandle) -> Result<()>;
    fn give_back(self: &Self, handle: &ReceiptHandle) -> Result<()>;
    fn hide(self: &Self, handle: &ReceiptHandle, time: Duration) -> Result<ReceiptHandle>;
} }
