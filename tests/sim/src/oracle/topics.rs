//! Tracks the topics that admins created and deleted.
//!
//! Checks that an acknowledged topic exists with its id and settings until it is deleted, that a
//! deleted topic does not return, and that ids are never reused.

use crate::protocol::ReportedTopic;
use crate::{CheckResult, violation};
use ringmq_schema::names::is_reserved;
use std::collections::BTreeMap;

/// What the oracle knows about whether a topic exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopicLifecycle {
    /// Creation was requested; the outcome is unknown.
    Creating,
    /// The topic exists.
    Live,
    /// Deletion was requested; the outcome is unknown.
    Deleting,
    /// The topic does not exist, and must not appear.
    Absent,
}

/// A topic as the oracle expects it. Recreating a name makes a new entry.
#[derive(Debug, Clone)]
pub struct ExpectedTopic {
    pub name: String,
    pub queues: u32,
    pub flush: u8,
    pub id: Option<u32>,
    pub state: TopicLifecycle,
    /// Its creation was acknowledged, or the name servers were told: it must be served everywhere.
    pub is_announced: bool,
    /// The topic has a retention limit.
    pub has_retention_limit: bool,
    /// Its messages have message groups, and come in their order.
    pub is_fifo: bool,
}

/// Checks the existence, ids and settings of topics.
#[derive(Debug, Default)]
pub struct TopicOracle {
    all: Vec<ExpectedTopic>,
    index_by_id: BTreeMap<u32, usize>,
}

impl TopicOracle {
    /// Records a topic whose creation is about to be requested. Returns its index.
    pub fn record_create_request(
        &mut self,
        name: &str,
        queues: u32,
        flush: u8,
        expires: bool,
        is_fifo: bool,
    ) -> usize {
        let name = name.to_owned();
        self.all.push(ExpectedTopic {
            name,
            queues,
            flush,
            id: None,
            state: TopicLifecycle::Creating,
            is_announced: false,
            has_retention_limit: expires,
            is_fifo,
        });
        self.all.len() - 1
    }

    /// All topics of the run, deleted ones included.
    pub fn all(&self) -> &[ExpectedTopic] {
        &self.all
    }

    /// Topics that can be used, with their ids.
    pub fn live(&self) -> impl Iterator<Item = (usize, u32, &ExpectedTopic)> {
        let live = self.all.iter().enumerate().filter(|(_, t)| t.state == TopicLifecycle::Live);
        live.filter_map(|(index, topic)| Some((index, topic.id?, topic)))
    }

    /// Topics that exist or may still exist, with their ids.
    pub fn live_or_deleting(&self) -> impl Iterator<Item = (u32, &ExpectedTopic)> {
        let known =
            |t: &&ExpectedTopic| matches!(t.state, TopicLifecycle::Live | TopicLifecycle::Deleting);
        self.all.iter().filter(known).filter_map(|topic| Some((topic.id?, topic)))
    }

    /// Whether a queue of this topic must be served.
    pub fn must_serve(&self, id: u32) -> bool {
        let topic = self.index_by_id.get(&id).map(|index| &self.all[*index]);
        topic.is_some_and(|topic| topic.is_announced && topic.state == TopicLifecycle::Live)
    }

    /// Whether an index must have every message of this topic. A rebuilt index omits expired
    /// messages; for such topics, readers show that no others are missing.
    pub fn must_be_indexed(&self, id: u32) -> bool {
        self.must_serve(id) && !self.may_expire(id)
    }

    /// Whether the admins created a topic with this id.
    pub fn is_known(&self, id: u32) -> bool {
        self.index_by_id.contains_key(&id)
    }

    /// Whether this topic has a retention limit.
    pub fn may_expire(&self, id: u32) -> bool {
        self.index_by_id.get(&id).is_some_and(|index| self.all[*index].has_retention_limit)
    }

    /// Whether messages of this topic need message groups.
    pub fn is_fifo(&self, id: u32) -> bool {
        self.index_by_id.get(&id).is_some_and(|index| self.all[*index].is_fifo)
    }

    /// Records that a topic was announced to the name servers, so it is on all shards.
    pub fn mark_announced(&mut self, id: u32) {
        if let Some(index) = self.index_by_id.get(&id) {
            self.all[*index].is_announced = true;
        }
    }

    /// Checks and records the response to a topic creation.
    pub fn check_created(&mut self, index: usize, seen: Option<&ReportedTopic>) -> CheckResult {
        let Some(seen) = seen else { return violation("a created topic is not named") };
        self.check_and_mark_live(index, seen)?;
        self.all[index].is_announced = true;
        Ok(())
    }

    /// Records that a creation was definitely rejected.
    pub fn record_create_rejected(&mut self, index: usize) {
        self.all[index].state = TopicLifecycle::Absent;
    }

    fn check_and_mark_live(&mut self, index: usize, seen: &ReportedTopic) -> CheckResult {
        let topic = &mut self.all[index];
        let same = topic.name == seen.name
            && topic.queues == seen.queues
            && topic.flush == seen.flush
            && topic.is_fifo == seen.is_fifo
            && topic.id.is_none_or(|id| id == seen.id);
        if !same || seen.id == 0 {
            return violation(format!("{topic:?} is told as {seen:?}"));
        }
        let owner = *self.index_by_id.entry(seen.id).or_insert(index);
        if owner != index {
            return violation(format!("{seen:?} has the id of {:?}", self.all[owner]));
        }
        topic.id = Some(seen.id);
        topic.state = TopicLifecycle::Live;
        Ok(())
    }

    /// Records a deletion request.
    pub fn record_delete_request(&mut self, index: usize) {
        self.all[index].state = TopicLifecycle::Deleting;
    }

    /// Records that a deletion was rejected without any effect.
    pub fn record_delete_rejected(&mut self, index: usize) {
        self.all[index].state = TopicLifecycle::Live;
    }

    /// Records a successful deletion.
    pub fn record_deleted(&mut self, index: usize) {
        self.all[index].state = TopicLifecycle::Absent;
    }

    /// Checks the topic list after a restart, while no creation or deletion is in flight.
    pub fn check_listing(&mut self, seen: &[ReportedTopic]) -> CheckResult {
        // Skip groups' own topics and system topics, which the broker manages.
        for one in seen.iter().filter(|one| !is_reserved(&one.name)) {
            let index = self.all.iter().rposition(|topic| {
                topic.name == one.name
                    && topic.id.is_none_or(|id| id == one.id)
                    && topic.state != TopicLifecycle::Absent
            });
            let Some(index) = index else {
                return violation(format!("{one:?} is there, and should not: {:?}", self.all));
            };
            self.check_and_mark_live(index, one)?;
        }
        for topic in &mut self.all {
            let exists = seen.iter().any(|one| topic.id == Some(one.id));
            if !exists && topic.state == TopicLifecycle::Live {
                return violation(format!("{topic:?} is not there any more"));
            }
            if !exists {
                topic.state = TopicLifecycle::Absent;
            }
        }
        Ok(())
    }
}
