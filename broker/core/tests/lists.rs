//! Lists of all groups and topics: complete over several pages, with the same values as single
//! requests.

use crate::harness::{TestShard, encode};
use crate::pop::PopSpec;
use ringmq_core::ShardConfig;
use ringmq_schema::admin::{
    ListProgress, ListProgressAnswer, ListProgressArgs, ListStored, ListStoredAnswer,
    ListStoredArgs, ProgressPlace, QueueProgress,
};
use ringmq_schema::build::MessageSpec;
use ringmq_schema::consume::CommitEntry;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;

/// More queues than fit in one response.
const QUEUES: u32 = 2500;

/// Reads all pages. Returns group, topic and progress of each queue, and the number of pages.
fn list_progress(
    shard: &mut TestShard,
    group: Option<&str>,
) -> (Vec<(String, String, QueueProgress)>, u32) {
    let mut found = Vec::new();
    let mut after = None::<ProgressPlace>;
    let mut pages = 0;
    loop {
        let response = shard.call(Opcode::ListProgress, &[], |fbb| {
            let group = group.map(|group| fbb.create_string(group));
            ListProgress::create(
                fbb,
                &ListProgressArgs { topic: None, group, after: after.as_ref() },
            )
        });
        let table = response.read_ok::<ListProgressAnswer>();
        for part in table.groups().unwrap() {
            let names = (part.group().unwrap(), part.topic().unwrap());
            let queues = part.queues().unwrap().iter();
            found.extend(queues.map(|q| (names.0.to_owned(), names.1.to_owned(), *q)));
        }
        pages += 1;
        after = table.next().copied();
        if after.is_none() {
            return (found, pages);
        }
    }
}

#[test]
fn groups_and_topics_are_listed_in_pages() {
    let (mut shard, many) = TestShard::with_topic(ShardConfig::new(0, 1, 77), "many", QUEUES);
    let one = shard.create_topic("one", 1);
    let billing = shard.create_group("billing");
    let audit = shard.create_group("audit");
    let targets = (0..QUEUES).map(|queue| (many, queue)).chain([(one, 0); 3]);
    for (number, (topic, queue)) in targets.enumerate() {
        let message_id = (number as u128 + 1).to_be_bytes();
        let spec = MessageSpec { body: b"a body", message_id, ..MessageSpec::default() };
        shard.store(topic, queue, &encode(topic, queue, &spec), 1);
    }
    let commit = |shard: &mut TestShard, group: u32, entries: &[CommitEntry]| {
        shard.commit(group, None, entries).assert_ok();
    };
    let consumed: Vec<_> = (0..QUEUES)
        .map(|queue| CommitEntry::new(many, queue, u64::from(queue % 2), 0, 0, 0))
        .collect();
    commit(&mut shard, billing, &consumed);
    commit(&mut shard, billing, &[CommitEntry::new(one, 0, 1, 0, 0, 0)]);
    let sent = PopSpec { max: 1, ..PopSpec::new(audit, one) }.send(&mut shard);
    shard.finish_call(sent).assert_ok();
    shard.advance(5000);

    let (found, pages) = list_progress(&mut shard, None);
    assert_eq!((found.len(), pages), (QUEUES as usize + 2, 2));
    let waiting: u64 =
        found.iter().filter(|(_, topic, _)| topic == "many").map(|f| f.2.messages()).sum();
    assert_eq!(waiting, u64::from(QUEUES) / 2);
    let of_one = |group: &str| {
        let mut found = found.iter().filter(|(name, topic, _)| name == group && topic == "one");
        let queue = found.next().unwrap().2;
        (queue.committed(), queue.messages(), queue.in_flight(), queue.age_ms() >= 5000)
    };
    assert_eq!(of_one("billing"), (1, 2, 0, true));
    assert_eq!(of_one("audit"), (0, 3, 1, true));
    // One group alone, and one that does not exist.
    assert_eq!(list_progress(&mut shard, Some("audit")).0.len(), 1);
    assert_eq!(list_progress(&mut shard, Some("billing")).0.len(), QUEUES as usize + 1);
    let response = shard.call(Opcode::ListProgress, &[], |fbb| {
        let group = Some(fbb.create_string("nobody"));
        ListProgress::create(fbb, &ListProgressArgs { topic: None, group, after: None })
    });
    assert_eq!(response.status, Status::UnknownGroup);

    // A page of topics ends after some thousand queues.
    let more: Vec<u32> = (0..3).map(|n| shard.create_topic(&format!("more-{n}"), 1)).collect();
    let mut topics = Vec::new();
    let mut after = 0;
    loop {
        let response = shard.call(Opcode::ListStored, &[], |fbb| {
            ListStored::create(fbb, &ListStoredArgs { after })
        });
        let table = response.read::<ListStoredAnswer>();
        topics.extend(table.topics().unwrap().iter().map(|topic| {
            (topic.name().unwrap().to_owned(), topic.messages(), topic.stored(), topic.bytes() > 0)
        }));
        after = table.next();
        if after == 0 {
            break;
        }
    }
    assert_eq!(topics.len(), 2 + more.len());
    assert_eq!(topics[0], ("many".to_owned(), QUEUES.into(), QUEUES.into(), true));
    assert_eq!(topics[1], ("one".to_owned(), 3, 3, true));
    assert_eq!(topics[2], ("more-0".to_owned(), 0, 0, false));
}
