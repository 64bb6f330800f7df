//! A consumer with one request at a time. It compares what it gets with the journal.

use super::Bug;
use super::journal::{Journal, QUEUES, Selector};
use crate::cluster::broker::whole;
use crate::random::Random;
use crate::talk::{Fetched, Intent, PopOf, ReceiptOf, Reply, Words, parse};
use crate::{Verdict, violation};
use ringmq_schema::consume::{Fetch, FetchArgs, FetchQueue, TagFilter, TagFilterArgs};
use ringmq_schema::error::Status;
use ringmq_schema::limits::INVISIBLE_MS_MIN;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{Pop, PopArgs};
use std::collections::BTreeMap;

#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Fetch,
    /// `keeps`: messages that do not match stay for other filters.
    Pop {
        group: u32,
        keeps: bool,
    },
}

/// Fetches or pops with one filter.
pub(super) struct Consumer {
    kind: Kind,
    selector: Selector,
    /// Its request, and the deploy after which it was sent.
    asked: Option<(Intent, usize)>,
    next: [u64; QUEUES as usize],
    /// By queue and offset: the deploy after which it asked for the message.
    got: BTreeMap<(u32, u64), usize>,
}

impl Consumer {
    pub(super) fn new(kind: Kind, selector: Selector) -> Consumer {
        Consumer { kind, selector, asked: None, next: Default::default(), got: BTreeMap::new() }
    }

    pub(super) fn delivered(&self) -> u64 {
        self.got.len() as u64
    }

    /// The broker has crashed. Fetches begin again, so they read from disk.
    pub(super) fn disconnect(&mut self) {
        (self.asked, self.next) = Default::default();
    }

    /// Its next request, unless one is in flight.
    pub(super) fn ask(
        &mut self,
        words: &mut Words,
        topic: u32,
        journal: &Journal,
        random: &mut Random,
    ) -> Option<Vec<u8>> {
        if self.asked.is_some() {
            return None;
        }
        let (wait_ms, max_records) = (*random.pick(&[0, 50, 15_000]), *random.pick(&[1, 5, 32]));
        let request = match self.kind {
            Kind::Fetch => words.request(Opcode::Fetch, 0, false, &[], Intent::ReadTable, |fbb| {
                let sql = Some(fbb.create_string(self.selector.sql()));
                let filter = TagFilter::create(fbb, &TagFilterArgs { hashes: None, sql });
                let queue = |(id, offset)| FetchQueue::new(topic, id, offset, 0, 1, 0);
                let queues: Vec<_> = (0..).zip(self.next).map(queue).collect();
                let (queues, filters) =
                    (Some(fbb.create_vector(&queues)), Some(fbb.create_vector(&[filter])));
                Fetch::create(
                    fbb,
                    &FetchArgs { wait_ms, max_records, queues, filters, ..FetchArgs::default() },
                )
            }),
            Kind::Pop { group, keeps } => {
                let (max_bytes, invisible_ms) = (64 << 10, INVISIBLE_MS_MIN);
                let pop = PopOf {
                    group,
                    topic,
                    max_records,
                    max_bytes,
                    invisible_ms,
                    wait_ms,
                    wish: None,
                    keeps,
                };
                words.request(Opcode::Pop, 0, false, &[], Intent::Pop(pop), |fbb| {
                    let sql = Some(fbb.create_string(self.selector.sql()));
                    let from_first =
                        PopArgs { start: -1, keep_unwanted: keeps, ..PopArgs::default() };
                    Pop::create(
                        fbb,
                        &PopArgs {
                            group,
                            topic,
                            max_records,
                            max_bytes,
                            invisible_ms,
                            wait_ms,
                            sql,
                            ..from_first
                        },
                    )
                })
            }
        };
        self.asked = Some((request.intent, journal.deploy()));
        Some(request.bytes)
    }

    /// Takes a response. Returns the group and the receipts to acknowledge.
    pub(super) fn hear(
        &mut self,
        bytes: &[u8],
        journal: &Journal,
        bug: Option<Bug>,
    ) -> Verdict<Option<(u32, Vec<ReceiptOf>)>> {
        let Some((intent, since)) = self.asked.take() else {
            return violation("a second response");
        };
        let waits = journal.was_missing(since) && self.selector != Selector::WithoutCall;
        match (parse(&whole(bytes)?, &intent)?, self.kind) {
            (Reply::Refused { status: Status::NotReady, .. }, _) if waits => Ok(None),
            (Reply::Fetched(queues), _) if !waits => {
                queues.iter().try_for_each(|queue| self.fetched(queue, since, journal))?;
                Ok(None)
            }
            (Reply::Popped(popped), Kind::Pop { group, keeps }) if !waits => {
                let mut receipts = Vec::new();
                for (one, _) in popped {
                    let place = (one.queue.1, one.offset);
                    // A redelivery was selected by an earlier version.
                    self.check(journal, place, if one.attempt == 1 { since } else { 0 }, true)?;
                    let is_marked =
                        self.got.range(place..(place.0 + 1, 0)).any(|(_, at)| *at < since);
                    if !(bug == Some(Bug::MarksSurviveDeploy) && keeps && is_marked) {
                        self.got.insert(place, since);
                    }
                    receipts.push(ReceiptOf {
                        queue: one.queue,
                        offset: one.offset,
                        nonce: one.nonce,
                    });
                }
                Ok((!receipts.is_empty()).then_some((group, receipts)))
            }
            (other, kind) => {
                violation(format!("{kind:?} with {:?} gets {other:.300?}", self.selector))
            }
        }
    }

    fn fetched(&mut self, fetched: &Fetched, since: usize, journal: &Journal) -> Verdict {
        let queue = fetched.queue.1;
        let from = std::mem::replace(&mut self.next[queue as usize], fetched.next_offset);
        let mut offsets = fetched.records.iter().map(|record| record.offset).peekable();
        for offset in from..fetched.next_offset {
            let is_delivered = offsets.next_if_eq(&offset).is_some();
            self.check(journal, (queue, offset), since, is_delivered)?;
            self.got.extend(is_delivered.then_some(((queue, offset), since)));
        }
        match (fetched.status, offsets.next()) {
            (Status::Ok, None) => Ok(()),
            _ => violation(format!("a fetch from {from} gets {fetched:.300?}")),
        }
    }

    fn check(
        &self,
        journal: &Journal,
        place: (u32, u64),
        since: usize,
        is_delivered: bool,
    ) -> Verdict {
        if journal.allows(self.selector, place, since, is_delivered) {
            return Ok(());
        }
        let what = if is_delivered { "delivered" } else { "skipped" };
        violation(format!("wrongly {what}: {place:?} for {:?} with {:?}", self.kind, self.selector))
    }

    /// Checks that it has got everything.
    pub(super) fn check_end(&self, journal: &Journal) -> Verdict {
        for queue in 0..QUEUES {
            let since = match self.kind {
                Kind::Fetch if self.next[queue as usize] == journal.end(queue) => continue,
                Kind::Fetch => {
                    return violation(format!("{:?} is stuck at {:?}", self.selector, self.next));
                }
                Kind::Pop { keeps: true, .. } => journal.deploy(),
                Kind::Pop { keeps: false, .. } => 0,
            };
            let all = (0..journal.end(queue)).map(|offset| (queue, offset));
            let mut skipped = all.filter(|place| !self.got.contains_key(place));
            skipped.try_for_each(|place| self.check(journal, place, since, false))?;
        }
        Ok(())
    }
}
