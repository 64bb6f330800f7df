//! The admin client: creates and deletes topics, resets offsets and queries statistics.

use crate::client::{ClientContext, WorkloadPhase};
use crate::oracle::topics::{ExpectedTopic, TopicLifecycle};
use crate::plan::{Scenario, SimulationPlan};
use crate::protocol::{OffsetCommit, RequestIntent, RetentionLimits};

/// Name of a topic that exists for the whole run.
pub fn permanent_topic(number: usize) -> String {
    format!("lasting-{number}")
}

const SHORT_RETENTION_TOPIC: &str = "brief";

/// Maximum topics per run, because each is audited after every restart.
const TOPICS_MAX: usize = 10;

/// A client that sends random admin requests, with one topic change in flight at a time.
#[derive(Debug)]
pub struct SimAdmin {
    permanent_topics: Vec<String>,
    in_flight: bool,
}

impl SimAdmin {
    /// Creates an admin that first creates the plan's topics.
    pub fn new(plan: &SimulationPlan) -> SimAdmin {
        let mut permanent_topics: Vec<String> = (0..plan.topics).map(permanent_topic).collect();
        if plan.scenario == Scenario::SmallDisk {
            permanent_topics.push(SHORT_RETENTION_TOPIC.to_owned());
        }
        SimAdmin { permanent_topics, in_flight: false }
    }

    /// Creates a missing permanent topic, or may send a random admin request.
    pub fn wake(&mut self, context: &mut ClientContext<'_>) {
        if self.in_flight || !context.topics_listed || context.phase == WorkloadPhase::AuditOnly {
            return;
        }
        let missing = self
            .permanent_topics
            .iter()
            .find(|name| !context.oracle.topics.live().any(|(_, _, topic)| topic.name == **name));
        if let Some(name) = missing.cloned() {
            return self.create_topic(context, &name);
        }
        if context.phase != WorkloadPhase::Active || context.plan.scenario != Scenario::MixedFaults
        {
            return;
        }
        match context.random.below(24) {
            0 if context.oracle.topics.all().len() < TOPICS_MAX => {
                let number = context.random.below(6);
                self.create_topic(context, &format!("passing-{number}"));
            }
            1 => self.delete_topic(context),
            2 => self.reset_offset(context),
            3 => {
                let shard = context.random.below(u64::from(context.plan.shards)) as u16;
                let request = context.requests.query_shard(shard);
                context.send(request);
            }
            _ => {}
        }
    }

    fn create_topic(&mut self, context: &mut ClientContext<'_>, name: &str) {
        let exists = |t: &ExpectedTopic| t.name == name && t.state != TopicLifecycle::Absent;
        if context.oracle.topics.all().iter().any(exists) {
            return;
        }
        let queues = context.random.between_skewed_low(1, 8) as u32;
        let flush = *context.random.pick(&[0, 0, 1, 2]);
        // Permanent topics have no retention limit, so that group members and probes find every
        // message.
        let retention = match name {
            SHORT_RETENTION_TOPIC => {
                RetentionLimits { ms: *context.random.pick(&[500, 2_000]), bytes: 0 }
            }
            _ if name.starts_with("passing") && context.random.percent(50) => {
                RetentionLimits { ms: 0, bytes: *context.random.pick(&[1, 64 << 10, 256 << 10]) }
            }
            _ => RetentionLimits::default(),
        };
        let expires = retention != RetentionLimits::default();
        let is_storm = context.plan.scenario == Scenario::MixedFaults;
        let is_fifo = !expires && is_storm && context.random.once_in(3);
        let topic =
            context.oracle.topics.record_create_request(name, queues, flush, expires, is_fifo);
        let request = context.requests.create_topic(topic, name, queues, flush, retention, is_fifo);
        self.in_flight = true;
        context.send(request);
    }

    fn delete_topic(&mut self, context: &mut ClientContext<'_>) {
        let transient =
            context.oracle.topics.live().find(|(_, _, t)| t.name.starts_with("passing"));
        let Some((topic, name)) = transient.map(|(index, _, t)| (index, t.name.clone())) else {
            return;
        };
        let request = context.requests.delete_topic(topic, &name);
        self.in_flight = true;
        context.send(request);
    }

    fn reset_offset(&mut self, context: &mut ClientContext<'_>) {
        let queues = context.queues();
        let groups = context.oracle.groups.group_ids();
        if groups.is_empty() {
            return;
        }
        let group = *context.random.pick(&groups);
        let queue = *context.random.pick(&queues);
        // Only where the group has committed: elsewhere it may not be known.
        let Some(end) = context.oracle.groups.min_committed(group, queue) else { return };
        let offset = context.random.below(end + 1);
        let entry = OffsetCommit { queue, offset, generation: 0 };
        let request = context.requests.reset_offset(context.shard_of(queue), group, entry);
        context.send(request);
    }

    /// Marks a topic creation or deletion as finished.
    pub fn handle_response(&mut self, intent: &RequestIntent) {
        if matches!(intent, RequestIntent::CreateTopic { .. } | RequestIntent::DeleteTopic { .. }) {
            self.in_flight = false;
        }
    }

    /// Forgets the request in flight.
    pub fn abandon_requests(&mut self) {
        self.in_flight = false;
    }
}
