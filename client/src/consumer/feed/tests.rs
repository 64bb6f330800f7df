//! Tests of the fetch buffer with late responses and late listener calls.

use super::FetchBuffer;
use super::early_fetch::RESPONSE_BYTES_MIN;
use crate::connection::ResponseFrame;
use crate::consumer::budget::BufferLimits;
use crate::consumer::lanes::BufferedPayload;
use crate::consumer::lease::SessionTimeout;
use crate::consumer::missed::MissedListener;
use crate::consumer::queue_assignment::{AssignmentId, QueueAssignment};
use crate::consumer::queue_buffer::{ConsumePosition, DecodedRecord};
use crate::error::ErrorKind;
use crate::filter::Filter;
use crate::queues::BrokerShard;
use crate::record::Record;
use crate::types::Queue;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{FetchAnswer, FetchAnswerArgs, FetchedQueue};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::FlatBufferBuilder;
use ringmq_schema::record::{RecordHeader, RecordKind, UnitHeader, write_padding};
use ringmq_schema::zerocopy::{FromBytes, IntoBytes};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

const TOPIC: u32 = 7;

fn assignment() -> QueueAssignment {
    let broker: Arc<str> = "broker-a".into();
    QueueAssignment {
        inherited: Arc::default(),
        queue: Arc::new(Queue::new("orders", Arc::clone(&broker), 0)),
        place: BrokerShard { broker, shard: 0 },
        topic_id: TOPIC,
        group_id: 1,
        generation: 1,
        filter: Arc::new(Filter::all()),
        lease: None,
        is_orderly: false,
    }
}

/// A fetch response with the queue's records at these offsets.
fn response(offsets: std::ops::Range<u64>) -> ResponseFrame {
    response_with_status(offsets, Status::Ok)
}

fn response_with_status(offsets: std::ops::Range<u64>, status: Status) -> ResponseFrame {
    response_with_run(offsets.clone(), status, &empty_messages(offsets))
}

fn empty_messages(offsets: std::ops::Range<u64>) -> Vec<u8> {
    let mut records = Vec::new();
    for offset in offsets {
        let mut header = RecordHeader::new(RecordKind::Message, 0);
        header.topic = TOPIC.into();
        header.offset = offset.into();
        header.update_checksum();
        records.extend_from_slice(header.as_bytes());
    }
    records
}

fn response_with_run(offsets: std::ops::Range<u64>, status: Status, run: &[u8]) -> ResponseFrame {
    response_in_backlog(offsets.clone(), offsets.end, status, run)
}

fn response_in_backlog(
    offsets: std::ops::Range<u64>,
    end: u64,
    status: Status,
    run: &[u8],
) -> ResponseFrame {
    let mut fbb = FlatBufferBuilder::new();
    let count = offsets.clone().count() as u32;
    let fetched = FetchedQueue::new(TOPIC, 0, offsets.end, end, 0, count, status.code(), 0);
    let queues = Some(fbb.create_vector(&[fetched]));
    let table = FetchAnswer::create(&mut fbb, &FetchAnswerArgs { queues, ..Default::default() });
    fbb.finish(table, None);
    ResponseFrame::from_parts(fbb.finished_data(), run)
}

/// The first record of the queue.
fn first_record() -> Record {
    let mut bytes = Vec::new();
    let spec = MessageSpec { body: b"never", ..MessageSpec::default() };
    RecordBuilder::new().append(&mut bytes, TOPIC, 0, &spec).expect("a good message");
    let (header, _) = RecordHeader::mut_from_prefix(&mut bytes).expect("it begins with that");
    header.update_checksum();
    Record::verify(&assignment().queue, 0, bytes.into()).expect("as it was built")
}

fn buffer_with_queue(orderly: bool) -> FetchBuffer {
    let limits = BufferLimits { queue_records: 100, queue_bytes: 1 << 20, budget_bytes: 1 << 20 };
    buffer_with_limits(limits, orderly)
}

fn buffer_with_limits(limits: BufferLimits, orderly: bool) -> FetchBuffer {
    let feed = FetchBuffer::new(limits, MissedListener::default());
    feed.apply_broker_incarnation(
        &assignment().place.broker,
        None,
        0,
        &HashMap::new(),
        &Default::default(),
    );
    let start = ConsumePosition::new(0);
    let assignment = QueueAssignment { is_orderly: orderly, ..assignment() };
    feed.add_queue(assignment, 0, start, Some(start), Arc::new(Notify::new()));
    feed
}

#[test]
fn records_that_arrive_after_a_queue_was_revoked_are_not_committed() {
    for orderly in [false, true] {
        let feed = buffer_with_queue(orderly);
        let broker: Arc<str> = "broker-a".into();
        let plan = feed.plan_fetch(&broker, 0).expect("there is a queue to fetch");
        feed.buffer_response_and_drop_fenced(&plan, &response(0..3), |_, _| false)
            .expect("a good answer");
        let taken: Vec<_> = std::iter::from_fn(|| {
            let taken = feed.finish_and_take_next_record(None, Instant::now())?;
            feed.finish_delivery(taken.ticket);
            Some(taken.ticket.assignment_id)
        })
        .collect();
        let [id, _, _] = taken[..] else { panic!("three were given out, not {taken:?}") };
        let plan = feed.plan_fetch(&broker, 0).expect("there is room for more");
        assert_eq!(plan.queues[0].offset, 3);

        feed.begin_revoking_queue(id);
        feed.buffer_response_and_drop_fenced(&plan, &response(3..6), |_, _| false)
            .expect("a good answer");
        assert!(
            feed.finish_and_take_next_record(None, Instant::now()).is_none(),
            "a revoked queue gives nothing out"
        );
        let commits = feed.uncommitted_positions(Some(id));
        // promise: at-least-once. No listener had more than the first three.
        assert_eq!(commits.iter().map(|commit| commit.position.offset).collect::<Vec<_>>(), [3]);
    }
}

#[test]
fn after_a_failed_fetch_the_broker_verifies_the_records() {
    let feed = buffer_with_queue(false);
    let broker: Arc<str> = "broker-a".into();
    let plan = || feed.plan_fetch(&broker, 0).expect("there is a queue to fetch");
    let first = plan();
    assert!(!first.verify_on_broker);
    feed.fail_fetch(&first);
    let checked = plan();
    assert!(checked.verify_on_broker);
    feed.buffer_response_and_drop_fenced(&checked, &response(0..3), |_, _| false)
        .expect("a good answer");
    let next = plan();
    assert!(!next.verify_on_broker, "files are sent again");
    feed.buffer_response_and_drop_fenced(
        &next,
        &response_with_status(3..3, Status::ReadFailed),
        |_, _| false,
    )
    .expect("a good answer");
    let until = feed.plan_fetch(&broker, 0).err().flatten().expect("the queue waits a moment");
    assert!(until > Instant::now());
}

/// promise: at-least-once. The broker does not check a run that it sends from its file.
#[test]
fn no_flipped_bit_in_a_run_from_the_file_makes_the_consumer_pass_over_a_message() {
    // Lengths are powers of two, so that many a wrong length ends where another record begins.
    const UNIT_BYTES: usize = 512;
    let mut run = Vec::new();
    for (number, first) in [0, 2, 4].into_iter().enumerate() {
        let position = number * UNIT_BYTES;
        let unit = UnitHeader::new(UNIT_BYTES as u32, position as u64, 1, 0, 0, 7, 0, 0);
        run.extend_from_slice(unit.as_bytes());
        run.extend(empty_messages(first..first + 2));
        let filled = run.len();
        run.resize(position + UNIT_BYTES, 0);
        write_padding(&mut run[filled..], false);
    }
    let receive = |run: &[u8]| {
        let feed = buffer_with_queue(false);
        let plan = || feed.plan_fetch(&assignment().place.broker, 0).expect("the queue has space");
        let response = response_with_run(0..6, Status::Ok, run);
        feed.buffer_response_and_drop_fenced(&plan(), &response, |_, _| false)
            .expect("its table is good");
        let taken = std::iter::from_fn(|| feed.finish_and_take_next_record(None, Instant::now()));
        (taken.map(|taken| taken.ticket.offset).collect::<Vec<_>>(), plan())
    };
    let (offsets, next) = receive(&run);
    assert_eq!((offsets, next.verify_on_broker), (Vec::from_iter(0..6), false));
    for bit in 0..run.len() * 8 {
        let mut corrupt = run.clone();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        let (offsets, next) = receive(&corrupt);
        assert_eq!(offsets, Vec::from_iter(0..next.queues[0].offset), "bit {bit}");
        assert!(offsets.len() == 6 || next.verify_on_broker, "bit {bit}");
    }
}

#[test]
fn the_next_owner_of_a_queue_continues_the_count_of_failed_attempts() {
    let feed = buffer_with_queue(true);
    let broker: Arc<str> = "broker-a".into();
    let plan = feed.plan_fetch(&broker, 0).expect("there is a queue to fetch");
    feed.buffer_response_and_drop_fenced(&plan, &response(0..2), |_, _| false)
        .expect("a good answer");
    assert!(feed.uncommitted_positions(None).is_empty(), "nothing was consumed");
    let taken = feed.finish_and_take_next_record(None, Instant::now()).expect("the first");
    let message = first_record().with_attempt(4);
    feed.schedule_retry(
        taken.ticket,
        BufferedPayload::Retry(Box::new(message)),
        Duration::from_secs(60),
    );
    let commits = feed.uncommitted_positions(None);
    let [commit] = &commits[..] else { panic!("{} commits", commits.len()) };
    assert_eq!(commit.position, ConsumePosition { offset: 0, failed_attempts: 3 });
    feed.mark_committed(commit, false);
    assert!(feed.uncommitted_positions(None).is_empty());
    feed.begin_revoking_queue(commit.id);
    feed.unassign(commit.id);

    let start = ConsumePosition { offset: 0, failed_attempts: 3 };
    feed.add_queue(assignment(), 0, start, Some(start), Arc::new(Notify::new()));
    assert!(feed.uncommitted_positions(None).is_empty(), "as it was committed");
    let mut taken = DecodedRecord {
        ticket: taken.ticket,
        record: Ok(first_record()),
        matches_filter: true,
        is_resumed: true,
    };
    taken.resume_attempts(start.failed_attempts);
    assert_eq!(taken.record.ok().map(|record| record.delivery_attempt()), Some(4));
}

#[test]
fn an_orderly_queue_that_is_assigned_again_waits_for_the_call_that_still_runs() {
    let feed = buffer_with_queue(true);
    let broker: Arc<str> = "broker-a".into();
    let fill = || {
        let plan = feed.plan_fetch(&broker, 0).expect("there is a queue to fetch");
        feed.buffer_response_and_drop_fenced(&plan, &response(0..2), |_, _| false)
            .expect("a good answer");
    };
    fill();
    let first = feed.finish_and_take_next_record(None, Instant::now()).expect("the first");
    feed.unassign(first.ticket.assignment_id);
    let start = ConsumePosition::new(0);
    feed.add_queue(
        QueueAssignment { is_orderly: true, ..assignment() },
        0,
        start,
        Some(start),
        Arc::new(Notify::new()),
    );
    fill();
    assert!(
        feed.finish_and_take_next_record(None, Instant::now()).is_none(),
        "one message at a time"
    );
    assert!(!feed.has_no_record_in_process(None), "the call still runs");
    feed.finish_delivery(first.ticket);
    let again =
        feed.finish_and_take_next_record(None, Instant::now()).expect("the first once more");
    assert_eq!(again.ticket.offset, 0);
    assert!(
        feed.finish_and_take_next_record(None, Instant::now()).is_none(),
        "one message at a time"
    );
    feed.finish_delivery(again.ticket);
    assert!(feed.finish_and_take_next_record(None, Instant::now()).is_some());
}

/// What has become of a record that a listener got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallOutcome {
    Consumed,
    Failed,
    Abandoned,
    StillRunning,
}

/// Delivers one record for each outcome, and begins to close while the queue is revoked.
fn closing_buffer(outcomes: &[CallOutcome]) -> (FetchBuffer, AssignmentId) {
    let feed = buffer_with_queue(false);
    let (id, mut assignment) = feed.assignments().remove(0);
    assignment.lease = Some(SessionTimeout::new(Duration::MAX).lease(Instant::now()));
    feed.lock().assigned_queues.get_mut(&id).expect("it was just added").assignment = assignment;
    let plan = feed.plan_fetch(&"broker-a".into(), 0).expect("there is a queue to fetch");
    feed.buffer_response_and_drop_fenced(&plan, &response(0..5), |_, _| false)
        .expect("a good answer");
    for outcome in outcomes {
        let taken = feed.finish_and_take_next_record(None, Instant::now()).expect("there are five");
        match outcome {
            CallOutcome::Consumed => feed.finish_delivery(taken.ticket),
            CallOutcome::Failed => {
                let retry = BufferedPayload::Retry(Box::new(first_record().with_attempt(2)));
                feed.schedule_retry(taken.ticket, retry, Duration::from_secs(60));
            }
            CallOutcome::Abandoned => feed.abandon_delivery(taken.ticket),
            CallOutcome::StillRunning => {}
        }
    }
    feed.begin_revoking_queue(id);
    feed.begin_draining_all_queues();
    (feed, id)
}

#[test]
fn a_close_is_fenced_only_if_the_next_owner_repeats_records_that_may_be_consumed() {
    use CallOutcome::{Abandoned, Consumed, Failed, StillRunning};
    let all = [Consumed, Failed, Abandoned, StillRunning];
    let triples = all.iter().flat_map(|a| all.iter().flat_map(move |b| all.map(|c| [*a, *b, c])));
    for outcomes in triples {
        for is_committed in [false, true] {
            let (feed, id) = closing_buffer(&outcomes);
            let mut next_owner_starts_at = 0;
            for commit in feed.uncommitted_positions(None).iter().filter(|_| is_committed) {
                feed.mark_committed(commit, false);
                next_owner_starts_at = commit.position.offset as usize;
            }
            feed.unassign(id);
            let repeats = outcomes[next_owner_starts_at..]
                .iter()
                .any(|outcome| matches!(outcome, Consumed | StillRunning));
            assert_eq!(
                feed.check_lost_while_draining().map_err(|error| error.kind()).err(),
                repeats.then_some(ErrorKind::Fenced),
                "{outcomes:?}, committed: {is_committed}"
            );
        }
    }
}

#[test]
fn an_early_fetch_is_used_only_if_the_next_plan_asks_for_the_same() {
    const RECORDS: u64 = (RESPONSE_BYTES_MIN / size_of::<RecordHeader>() + 1) as u64;
    let broker: Arc<str> = "broker-a".into();
    // `None`: nothing is sent early.
    let is_used = |limits, end, corrupt: bool, between: fn(&FetchBuffer, AssignmentId)| {
        let feed = buffer_with_limits(limits, false);
        let plan = feed.plan_fetch(&broker, 0).expect("there is a queue to fetch");
        let mut run = empty_messages(0..RECORDS);
        *run.last_mut().expect("it has records") ^= u8::from(corrupt);
        let response = response_in_backlog(0..RECORDS, end, Status::Ok, &run);
        let predicted = feed.predict_next_fetch(&broker, 0, &plan, &response)?;
        feed.buffer_response_and_drop_fenced(&plan, &response, |_, _| false).expect("a table");
        between(&feed, plan.queues[0].id);
        Some(feed.plan_fetch(&broker, 0).is_ok_and(|next| next.is_served_by(&predicted)))
    };
    let wide = BufferLimits { queue_records: 1 << 20, queue_bytes: 1 << 30, budget_bytes: 1 << 30 };
    assert_eq!(is_used(wide, 2 * RECORDS, false, |_, _| ()), Some(true));
    assert_eq!(is_used(wide, 2 * RECORDS, true, |_, _| ()), Some(false));
    assert_eq!(is_used(wide, 2 * RECORDS, false, |feed, id| feed.seek(id, 5)), Some(false));
    assert_eq!(is_used(wide, 2 * RECORDS, false, |feed, id| feed.unassign(id)), Some(false));
    assert_eq!(is_used(wide, RECORDS, false, |_, _| ()), None, "the backlog has ended");
    for narrow in [
        BufferLimits { queue_records: RECORDS as usize, ..wide },
        BufferLimits { queue_bytes: RESPONSE_BYTES_MIN, ..wide },
        BufferLimits { budget_bytes: RESPONSE_BYTES_MIN, ..wide },
    ] {
        assert_eq!(is_used(narrow, 2 * RECORDS, false, |_, _| ()), None, "{narrow:?}");
    }
}
