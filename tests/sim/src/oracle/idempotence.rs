//! Checks for idempotent producers:
//!
//! - a resent batch is stored once: it is acknowledged with its original offset and position, and
//!   nobody sees it elsewhere;
//! - promise ack-is-durable: a duplicate too is acknowledged only once the batch is as durable as
//!   requested;
//! - no batch is forgotten that its producer may send again.
//!
//! A batch lost in a power failure may be stored again, whether or not it was acknowledged.

use super::messages::{MessageJournal, MessageState};
use crate::disk::SimDisk;
use crate::protocol::ProduceAck;
use crate::{CheckResult, RunSummary, violation};
use ringmq_schema::error::Status;
use std::ops::Range;

impl MessageJournal {
    /// Marks `count` messages from index `first` as ones that may be resent.
    pub fn allow_resend(&mut self, first: u32, count: u32) {
        for message in &mut self.messages[first as usize..(first + count) as usize] {
            message.may_be_resent = true;
        }
    }

    /// Checks the acknowledgement of an idempotent batch, which may have been acknowledged before.
    pub fn check_idempotent_ack(
        &mut self,
        sent: Range<u32>,
        ack: ProduceAck,
        now_us: u64,
        disk: &SimDisk,
        summary: &mut RunSummary,
    ) -> CheckResult {
        let batch = &mut self.messages[sent.start as usize..sent.end as usize];
        if batch.iter().all(|message| message.state == MessageState::Acknowledged) {
            summary.repeated += 1;
            summary.acknowledged -= u64::from(sent.end - sent.start);
        }
        batch.iter_mut().for_each(|message| message.state = MessageState::Unacknowledged);
        self.check_ack(sent, ack, now_us, disk, summary)
    }

    /// Checks that an idempotent batch is not rejected as out of sequence. An earlier copy may be
    /// stored.
    pub fn check_idempotent_rejection(&self, first: u32, status: Status) -> CheckResult {
        if status != Status::OutOfSequence {
            return Ok(());
        }
        let message = &self.messages[first as usize];
        violation(format!("the broker has forgotten a batch that is sent again: {message:?}"))
    }
}
