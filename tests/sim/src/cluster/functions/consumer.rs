//! A consumer with one request at a time. It compares what it gets with the journal.

use super::FunctionBug;
use super::journal::{DeployJournal, QUEUES, SqlSelector};
use crate::cluster::broker::parse_frame;
use crate::protocol::{
    ParsedResponse, PopParams, QueueFetchResult, RequestBuilder, RequestIntent, SimReceipt,
    parse_response,
};
use crate::random::SeededRng;
use crate::{CheckResult, violation};
use ringmq_schema::consume::{Fetch, FetchArgs, FetchQueue, TagFilter, TagFilterArgs};
use ringmq_schema::error::Status;
use ringmq_schema::limits::INVISIBLE_MS_MIN;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeMap;

#[derive(Debug, Clone, Copy)]
pub(super) enum ConsumeMode {
    Fetch,
    /// `keeps`: messages that do not match stay for other filters.
    Pop {
        group: u32,
        keeps: bool,
    },
}

/// Fetches or pops with one filter.
pub(super) struct FilteringConsumer {
    mode: ConsumeMode,
    selector: SqlSelector,
    /// The request in flight, and the deploy after which it was sent.
    request_and_deploy_index: Option<(RequestIntent, usize)>,
    next_offsets: [u64; QUEUES as usize],
    /// Received messages by queue and offset, with the deploy after which each was requested.
    deploy_index_by_received: BTreeMap<(u32, u64), usize>,
}

impl FilteringConsumer {
    pub(super) fn new(mode: ConsumeMode, selector: SqlSelector) -> FilteringConsumer {
        FilteringConsumer {
            mode,
            selector,
            request_and_deploy_index: None,
            next_offsets: Default::default(),
            deploy_index_by_received: BTreeMap::new(),
        }
    }

    pub(super) fn delivered_count(&self) -> u64 {
        self.deploy_index_by_received.len() as u64
    }

    /// The broker has crashed. Fetches begin again, so they read from disk.
    pub(super) fn disconnect(&mut self) {
        (self.request_and_deploy_index, self.next_offsets) = Default::default();
    }

    /// Builds the next request, unless one is in flight.
    pub(super) fn next_request(
        &mut self,
        requests: &mut RequestBuilder,
        topic: u32,
        journal: &DeployJournal,
        random: &mut SeededRng,
    ) -> Option<Vec<u8>> {
        if self.request_and_deploy_index.is_some() {
            return None;
        }
        let wait_ms = *random.pick(&[0, 50, 15_000]);
        let max_records = *random.pick(&[1, 5, 32]);
        let request = match self.mode {
            ConsumeMode::Fetch => {
                requests.table_request(Opcode::Fetch, 0, RequestIntent::FetchCompacted, |fbb| {
                    let sql = Some(fbb.create_string(self.selector.sql()));
                    let filter = TagFilter::create(fbb, &TagFilterArgs { hashes: None, sql });
                    let queue = |(id, offset)| FetchQueue::new(topic, id, offset, 0, 1, 0);
                    let queues: Vec<_> = (0..).zip(self.next_offsets).map(queue).collect();
                    let queues = Some(fbb.create_vector(&queues));
                    let filters = Some(fbb.create_vector(&[filter]));
                    Fetch::create(
                        fbb,
                        &FetchArgs {
                            wait_ms,
                            max_records,
                            queues,
                            filters,
                            ..FetchArgs::default()
                        },
                    )
                })
            }
            ConsumeMode::Pop { group, keeps } => {
                let pop = PopParams {
                    group,
                    topic,
                    max_records,
                    max_bytes: 64 << 10,
                    invisible_ms: INVISIBLE_MS_MIN,
                    wait_ms,
                    filter: None,
                    keeps_unmatched: keeps,
                };
                requests.pop_with_sql(0, pop, Some(self.selector.sql()))
            }
        };
        self.request_and_deploy_index = Some((request.intent, journal.latest_deploy()));
        Some(request.bytes)
    }

    /// Checks a response. Returns the group and the receipts to acknowledge.
    pub(super) fn handle_response(
        &mut self,
        bytes: &[u8],
        journal: &DeployJournal,
        bug: Option<FunctionBug>,
    ) -> CheckResult<Option<(u32, Vec<SimReceipt>)>> {
        let Some((intent, since)) = self.request_and_deploy_index.take() else {
            return violation("a second response");
        };
        let expects_not_ready =
            journal.was_function_missing(since) && self.selector != SqlSelector::WithoutCall;
        match (parse_response(&parse_frame(bytes)?, &intent)?, self.mode) {
            (ParsedResponse::Rejected { status: Status::NotReady, .. }, _) if expects_not_ready => {
                Ok(None)
            }
            (ParsedResponse::Fetched(mut queues), _) if !expects_not_ready => {
                if bug == Some(FunctionBug::OneMessageDropped)
                    && self.deploy_index_by_received.is_empty()
                    && let Some(first) = queues.iter_mut().find(|it| it.records.len() > 1)
                {
                    first.records.remove(0);
                }
                queues.iter().try_for_each(|queue| self.check_fetched(queue, since, journal))?;
                Ok(None)
            }
            (ParsedResponse::Popped(popped), ConsumeMode::Pop { group, keeps })
                if !expects_not_ready =>
            {
                let mut receipts = Vec::new();
                for (one, _) in popped {
                    let message = (one.queue.1, one.offset);
                    // A redelivery was selected by an earlier version.
                    self.check_filter_result(
                        journal,
                        message,
                        if one.attempt == 1 { since } else { 0 },
                        true,
                    )?;
                    let is_marked = self
                        .deploy_index_by_received
                        .range(message..(message.0 + 1, 0))
                        .any(|(_, at)| *at < since);
                    if !(bug == Some(FunctionBug::MarksSurviveDeploy) && keeps && is_marked) {
                        self.deploy_index_by_received.insert(message, since);
                    }
                    receipts.push(one.receipt());
                }
                Ok((!receipts.is_empty()).then_some((group, receipts)))
            }
            (other, kind) => {
                violation(format!("{kind:?} with {:?} gets {other:.300?}", self.selector))
            }
        }
    }

    fn check_fetched(
        &mut self,
        fetched: &QueueFetchResult,
        since: usize,
        journal: &DeployJournal,
    ) -> CheckResult {
        let queue = fetched.queue.1;
        let from = std::mem::replace(&mut self.next_offsets[queue as usize], fetched.next_offset);
        let mut offsets = fetched.records.iter().map(|record| record.offset).peekable();
        for offset in from..fetched.next_offset {
            let is_delivered = offsets.next_if_eq(&offset).is_some();
            self.check_filter_result(journal, (queue, offset), since, is_delivered)?;
            self.deploy_index_by_received.extend(is_delivered.then_some(((queue, offset), since)));
        }
        match (fetched.status, offsets.next()) {
            (Status::Ok, None) => Ok(()),
            _ => violation(format!("a fetch from {from} gets {fetched:.300?}")),
        }
    }

    fn check_filter_result(
        &self,
        journal: &DeployJournal,
        message: (u32, u64),
        since: usize,
        is_delivered: bool,
    ) -> CheckResult {
        if journal.is_filter_result_possible(self.selector, message, since, is_delivered) {
            return Ok(());
        }
        let what = if is_delivered { "delivered" } else { "skipped" };
        violation(format!(
            "wrongly {what}: {message:?} for {:?} with {:?}",
            self.mode, self.selector
        ))
    }

    /// Checks that the consumer has received every matching message.
    pub(super) fn check_complete(&self, journal: &DeployJournal) -> CheckResult {
        for queue in 0..QUEUES {
            let since = match self.mode {
                ConsumeMode::Fetch
                    if self.next_offsets[queue as usize] == journal.end_offset(queue) =>
                {
                    continue;
                }
                ConsumeMode::Fetch => {
                    return violation(format!(
                        "{:?} is stuck at {:?}",
                        self.selector, self.next_offsets
                    ));
                }
                ConsumeMode::Pop { keeps: true, .. } => journal.latest_deploy(),
                ConsumeMode::Pop { keeps: false, .. } => 0,
            };
            let all = (0..journal.end_offset(queue)).map(|offset| (queue, offset));
            let mut skipped =
                all.filter(|message| !self.deploy_index_by_received.contains_key(message));
            skipped
                .try_for_each(|message| self.check_filter_result(journal, message, since, false))?;
        }
        Ok(())
    }
}
