//! The delayed messages of a queue that has moved here wait for those that its source still has.

use super::{reopen, run_for, send_delayed};
use crate::definitions::sync_definitions;
use crate::harness::{START, TestShard, encode, numbered_body, topic_args};
use ringmq_core::ShardConfig;
use ringmq_schema::admin::{
    AlterTopic, AlterTopicArgs, Definitions, QueryDefinitions, QueryDefinitionsArgs, Topic,
    TopicArgs,
};
use ringmq_schema::build::MessageSpec;
use ringmq_schema::error::Status;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::moves::{
    AcceptMove, AcceptMoveAnswer, AcceptMoveArgs, Forwarded, ImportRun, ImportRunArgs, Move,
    MoveArgs, Stage,
};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::places::{QueueArrival, QueuePlace, QueuePlaces};

const MOVE_ID: u64 = 7;
const DUE_MS: i64 = START.wall_ms + 1_000;
const CUTOFF_MS: i64 = START.wall_ms + 10_000;

/// Broker b, to which the only queue of a topic has switched from broker a.
struct MoveTarget {
    shard: TestShard,
    config: ShardConfig,
    topic: u32,
    topic_on_source: u32,
    life: u64,
}

impl MoveTarget {
    /// The source has yet to copy its delayed messages.
    fn given(config: ShardConfig) -> MoveTarget {
        let mut source = TestShard::empty(ShardConfig { broker: "a".to_owned(), ..config.clone() });
        let args = TopicArgs { shared: true, ..topic_args(1) };
        let topic_on_source = source.upsert_topic(Opcode::CreateTopic, "t", &args).topic().id();
        let layout = TopicLayout::new(vec![("a".into(), 1)]).unwrap().to_bytes();
        source.call(Opcode::AlterTopic, &[], |fbb| {
            let name = Some(fbb.create_string("t"));
            let layout = Some(fbb.create_vector(&layout));
            let topic = Some(Topic::create(fbb, &TopicArgs { name, layout, ..Default::default() }));
            AlterTopic::create(fbb, &AlterTopicArgs { topic })
        });
        let config = ShardConfig { broker: "b".to_owned(), ..config };
        let mut shard = TestShard::empty(config.clone());
        sync_definitions(&mut source, &mut shard);
        let page = shard.call(Opcode::QueryDefinitions, &[], |fbb| {
            QueryDefinitions::create(fbb, &QueryDefinitionsArgs::default())
        });
        let all = page.read::<Definitions>().definitions().unwrap();
        let life = all.iter().find(|it| it.topic().is_some()).unwrap().life();
        let mut target = MoveTarget { shard, config, topic: 0, topic_on_source, life };
        for stage in [Stage::Copying, Stage::Frozen, Stage::Given] {
            target.accept(stage, Forwarded::Nothing);
        }
        target
    }

    /// The source has only delayed messages that are due until the cutoff.
    fn waiting(config: ShardConfig) -> MoveTarget {
        let mut target = MoveTarget::given(config);
        target.accept(Stage::Given, Forwarded::Timers);
        target
    }

    fn accept(&mut self, stage: Stage, forwarded: Forwarded) {
        let mut places =
            QueuePlaces::default().with_created_count(&"a".into(), 1, self.topic_on_source);
        let mut cutoff_ms = 0;
        if stage >= Stage::Given {
            let arrival = Some(QueueArrival {
                source: "a".into(),
                number_on_source: 0,
                first_offset: 0,
                end_offset: 0,
                has_timers: true,
                forwarded: Forwarded::Nothing,
                repairs: 0,
            });
            let place = QueuePlace { generation: 1, host: "b".into(), number_on_host: 0, arrival };
            places = places.with_place(&("a".into(), 0), &place);
            cutoff_ms = CUTOFF_MS;
        }
        let life = self.life;
        let response = self.shard.call(Opcode::AcceptMove, &[], |fbb| {
            let places = places.write(fbb);
            let [topic, broker, peer] = ["t", "a", "b"].map(|name| Some(fbb.create_string(name)));
            let args = MoveArgs {
                id: MOVE_ID,
                broker,
                peer,
                generation: 1,
                stage,
                cutoff_ms,
                ..Default::default()
            };
            let entry = Some(Move::create(fbb, &args));
            AcceptMove::create(fbb, &AcceptMoveArgs { topic, life, places, entry, forwarded })
        });
        let accepted = response.read_ok::<AcceptMoveAnswer>();
        assert_eq!(accepted.number(), 0);
        self.topic = accepted.topic();
    }

    fn report_forwarded_before(&mut self, forwarded_before_ms: i64, step: u64) -> Status {
        let args = ImportRunArgs {
            topic: self.topic,
            id: MOVE_ID,
            step,
            forwarded_before_ms,
            ..Default::default()
        };
        self.shard.call(Opcode::ImportRun, &[], |fbb| ImportRun::create(fbb, &args)).status
    }

    fn try_send(&mut self, number: u64, deliver_ms: i64, message_group: Option<&str>) -> Status {
        let body = numbered_body(number, 100);
        let spec = MessageSpec { body: &body, deliver_ms, message_group, ..MessageSpec::default() };
        self.shard.try_store(self.topic, 0, &encode(self.topic, 0, &spec), 1).status
    }

    fn send(&mut self, number: u64, deliver_ms: i64) {
        assert_eq!(self.try_send(number, deliver_ms, Some("g")), Status::Ok);
    }

    fn restarted(self, is_clean: bool) -> MoveTarget {
        MoveTarget { shard: reopen(self.shard, self.config.clone(), is_clean), ..self }
    }

    /// All messages of the queue after this time.
    fn delivered_after(&mut self, ms: u64) -> Vec<u64> {
        run_for(&mut self.shard, ms);
        self.shard.read_queue(self.topic, 0, 0)
    }
}

/// promise: fifo
#[test]
fn message_groups_wait_for_the_source_through_restarts_and_others_pass() {
    let mut target = MoveTarget::waiting(super::config());
    let other = target.shard.create_topic("other", 1);
    target.send(1, DUE_MS);
    target.send(2, DUE_MS);
    assert_eq!(target.try_send(3, DUE_MS, None), Status::Ok);
    target.send(4, DUE_MS + 1_000);
    send_delayed(&mut target.shard, other, &[(9, DUE_MS + 500)], 100);
    assert_eq!(target.delivered_after(3_000), [3]);
    assert_eq!(target.shard.read_queue(other, 0, 0), [9]);
    // It is due on arrival.
    target.send(5, DUE_MS);
    for is_clean in [false, true] {
        target = target.restarted(is_clean);
        assert_eq!(target.delivered_after(100), [3]);
    }
    assert_eq!(target.report_forwarded_before(DUE_MS, 0), Status::Ok);
    assert_eq!(target.report_forwarded_before(DUE_MS + 1, 1), Status::Fenced, "an import is lost");
    assert_eq!(target.delivered_after(100), [3]);
    assert_eq!(target.report_forwarded_before(DUE_MS + 1, 0), Status::Ok);
    assert_eq!(target.delivered_after(100), [3, 1, 2, 5]);
    target = target.restarted(false);
    assert_eq!(target.delivered_after(100), [3, 1, 2, 5]);
    target.accept(Stage::Forwarding, Forwarded::Nothing);
    assert_eq!(target.delivered_after(100), [3, 1, 2, 5, 4]);
    assert_eq!(target.restarted(false).delivered_after(100), [3, 1, 2, 5, 4]);
}

#[test]
fn a_send_after_the_cutoff_waits_for_the_copy_and_then_for_nothing() {
    let mut target = MoveTarget::given(super::config());
    assert_eq!(target.try_send(1, CUTOFF_MS + 1, Some("g")), Status::Busy);
    assert_eq!(target.try_send(2, CUTOFF_MS + 1, None), Status::Ok);
    target.send(3, CUTOFF_MS);
    target.accept(Stage::Given, Forwarded::Timers);
    target.send(1, CUTOFF_MS + 1);
    assert_eq!(target.delivered_after(11_000), [2, 1]);
}

#[test]
fn all_delivery_waits_at_the_limit_of_parked_timers() {
    let mut target = MoveTarget::waiting(ShardConfig { timers_behind: 2, ..super::config() });
    (1..=3).for_each(|number| target.send(number, DUE_MS));
    assert_eq!(target.try_send(4, DUE_MS, None), Status::Ok);
    assert!(target.delivered_after(2_000).is_empty());
    target.accept(Stage::Forwarding, Forwarded::Nothing);
    assert_eq!(target.delivered_after(100), [1, 2, 3, 4]);
}

/// The later timer is staged while the parked ones return.
#[test]
fn more_parked_timers_than_fit_in_memory_return_in_order() {
    let mut target = MoveTarget::waiting(super::config());
    (0..1_100).for_each(|number| target.send(number, DUE_MS));
    target.send(1_100, DUE_MS + 1_100);
    assert!(target.delivered_after(2_000).is_empty());
    target.accept(Stage::Forwarding, Forwarded::Nothing);
    assert_eq!(target.delivered_after(1_000), Vec::from_iter(0..=1_100));
}

#[test]
fn parked_timers_keep_no_expired_segment() {
    let mut target = MoveTarget::waiting(ShardConfig {
        retention_ms: 2_000,
        clock_hold_ms: 0,
        ..super::config()
    });
    let other = target.shard.create_expiring_topic("other", 1, 2_000);
    (1..=3).for_each(|number| target.send(number, DUE_MS));
    assert!(target.delivered_after(2_000).is_empty());
    for number in 0..400 {
        target.shard.store_numbered(other, 0, number, 1, 2_000);
        run_for(&mut target.shard, 50);
    }
    assert!(target.shard.core.metrics().timers_moved >= 3);
    target = target.restarted(false);
    assert!(target.delivered_after(100).is_empty());
    target.accept(Stage::Forwarding, Forwarded::Nothing);
    assert_eq!(target.delivered_after(100), [1, 2, 3]);
}
