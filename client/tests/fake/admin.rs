//! The fake brokers' handlers of admin requests.

use super::serve::{FakeResponder, FakeServer};
use ringmq_schema::admin::*;
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_queue;

impl FakeServer {
    pub(super) fn handle_admin(&self, shard: u16, table: &[u8], responder: FakeResponder) {
        match responder.opcode {
            Opcode::QueryQueues => {
                let topic = read_table::<QueryQueues>(table).unwrap().topic();
                self.query_queues(shard, topic, &responder);
            }
            Opcode::DescribeGroup => {
                self.describe_group(read_table::<DescribeGroup>(table).unwrap().name(), &responder);
            }
            Opcode::DeleteGroup => {
                let name = read_table::<DeleteGroup>(table).unwrap().name().to_owned();
                self.with_broker(|broker| broker.groups.remove(&name));
                responder.respond_empty();
            }
            _ => responder.reject(Status::Unsupported, "not in memory"),
        }
    }

    fn query_queues(&self, shard: u16, topic: u32, responder: &FakeResponder) {
        let queues: Vec<QueueStat> = self.with_broker(|broker| {
            let found = broker.topics.values().find(|(id, _)| *id == topic);
            let queues = 0..found.map_or(0, |(_, queues)| *queues);
            let queues = queues.filter(|queue| shard_of_queue(topic, *queue, 2) == shard);
            let end = |queue| broker.queues.get(&(topic, queue)).map_or(0, Vec::len) as u64;
            let min = |queue| broker.min_offsets.get(&(topic, queue)).copied().unwrap_or(0);
            queues.map(|queue| QueueStat::new(queue, 0, min(queue), end(queue), 0, 0)).collect()
        });
        responder.respond(&[], |fbb| {
            let queues = Some(fbb.create_vector(&queues));
            QueryQueuesAnswer::create(fbb, &QueryQueuesAnswerArgs { queues, jumps: None })
        });
    }

    fn describe_group(&self, name: &str, responder: &FakeResponder) {
        // The group's id, and each member's id, topics and queues.
        let found = self.with_broker(|broker| {
            let group = broker.groups.get(name)?;
            let members = group.members.iter().map(|(id, member)| {
                let queues = member.assignment.iter();
                let queues: Vec<MemberQueue> = queues
                    .map(|(key, generation)| MemberQueue::new(key.0, key.1, *generation, 0))
                    .collect();
                (*id, member.topics.clone(), queues)
            });
            Some((group.id, members.collect::<Vec<_>>()))
        });
        let Some((id, members)) = found else {
            return responder.reject(Status::UnknownGroup, "no such group");
        };
        responder.respond(&[], |fbb| {
            let mut tables = Vec::new();
            for ((high, low), topics, queues) in &members {
                let mut subscriptions = Vec::new();
                for topic in topics {
                    let topic = Some(fbb.create_string(topic));
                    let expression = Some(fbb.create_string("*"));
                    let args = MemberSubscriptionArgs { topic, expression, kind: 0 };
                    subscriptions.push(MemberSubscription::create(fbb, &args));
                }
                let args = GroupMemberArgs {
                    member_high: *high,
                    member_low: *low,
                    subscriptions: Some(fbb.create_vector(&subscriptions)),
                    queues: Some(fbb.create_vector(queues)),
                    ..Default::default()
                };
                tables.push(GroupMember::create(fbb, &args));
            }
            let name = Some(fbb.create_string(name));
            let group = GroupArgs { name, id, version: 1, ..Default::default() };
            let group = Some(Group::create(fbb, &group));
            let members = Some(fbb.create_vector(&tables));
            let args = DescribeGroupAnswerArgs { group, members, ..Default::default() };
            DescribeGroupAnswer::create(fbb, &args)
        });
    }
}
