//! Histories in which each command succeeds. They run beside the generated ones, of which a short
//! run has too few for that.

use ringmq_operators::HistoryStep::*;
use ringmq_operators::{
    ClusterSetup, HistoryBatch, HistoryBroker, HistoryGroup, HistoryStep, HistoryTopic,
    LearnerFault, MAX_BROKERS, MessageNumber, MetadataObject, ObjectField, OperatorHistory,
};

const A: HistoryBroker = HistoryBroker(0);
const B: HistoryBroker = HistoryBroker(1);
const NORMAL: HistoryTopic = HistoryTopic::Normal;

/// Each history, with its name.
pub(crate) fn histories() -> [(&'static str, OperatorHistory); 8] {
    [
        ("access", access()),
        ("groups", groups()),
        ("files", pending_messages_and_files()),
        ("moves", moves()),
        ("topic", restored_topic()),
        ("promotion", replica_set(false, &[Failover(A), RepairSlave(A)])),
        ("election", replica_set(true, &[Failover(A), ContinueAlone(A)])),
        ("site", lost_site()),
    ]
}

/// One broker gets one batch.
pub(crate) fn plain_send() -> OperatorHistory {
    history(&[create_topic(NORMAL), send(NORMAL, 0)])
}

/// A history that begins with the start of broker `a`.
fn history(steps: &[HistoryStep]) -> OperatorHistory {
    let setup = ClusterSetup { shards: [2; MAX_BROKERS], ..ClusterSetup::default() };
    OperatorHistory { setup, steps: [&[start(A)], steps].concat() }
}

fn start(broker: HistoryBroker) -> HistoryStep {
    Start { broker, released: false }
}

fn create_topic(topic: HistoryTopic) -> HistoryStep {
    Create { object: MetadataObject::Topic(topic), fields: vec![(ObjectField::Queues, 2)] }
}

fn alter(object: MetadataObject, field: ObjectField, value: u64) -> HistoryStep {
    Alter { object, fields: vec![(field, value)], only_on: None }
}

fn delete(object: MetadataObject) -> HistoryStep {
    Delete { object, no_trash: false }
}

/// Sends twelve messages. Delayed ones and transactions stay pending.
fn send(topic: HistoryTopic, first: MessageNumber) -> HistoryStep {
    let pending = matches!(topic, HistoryTopic::Delay | HistoryTopic::Transaction);
    Send(HistoryBatch { topic, numbers: first..first + 12, body_bytes: 32, keys: 7, pending })
}

fn access() -> OperatorHistory {
    let user = MetadataObject::User;
    let mut history = history(&[
        Create { object: user, fields: Vec::new() },
        alter(user, ObjectField::MaxTopics, 5000),
        alter(user, ObjectField::Acl(0), 1),
        alter(user, ObjectField::Acl(0), 0),
        alter(user, ObjectField::AccessKey(0), 1),
        alter(user, ObjectField::AccessKey(0), 0),
        ChangePassword,
        delete(user),
        Create { object: MetadataObject::Function, fields: vec![(ObjectField::Module, 20)] },
        delete(MetadataObject::Function),
    ]);
    history.setup.access_control = true;
    history
}

fn groups() -> OperatorHistory {
    let group = HistoryGroup::Earliest;
    let object = MetadataObject::Group(group);
    let reject = Consume { group: HistoryGroup::Pop, topic: NORMAL, max: 3, reject: true };
    history(&[
        create_topic(NORMAL),
        reject.clone(),
        send(NORMAL, 0),
        reject.clone(),
        ResendDeadLetters,
        reject.clone(),
        DiscardDeadLetters,
        reject,
        RetryDeadLetters,
        Create { object, fields: Vec::new() },
        alter(object, ObjectField::MaxAttempts, 20),
        Consume { group, topic: NORMAL, max: 1000, reject: false },
        Reset { group, topic: NORMAL, to_last: false },
        DeleteOffsets { group, topic: NORMAL },
        delete(object),
        Resend(NORMAL),
        Purge(NORMAL),
        delete(MetadataObject::Topic(NORMAL)),
    ])
}

fn restored_topic() -> OperatorHistory {
    let mut history = history(&[
        create_topic(NORMAL),
        send(NORMAL, 0),
        Backup(A),
        delete(MetadataObject::Topic(NORMAL)),
        RestoreTopic { topic: NORMAL, from: vec![A] },
    ]);
    history.setup.backup_fault_seed = Some(1);
    history
}

fn pending_messages_and_files() -> OperatorHistory {
    history(&[
        create_topic(HistoryTopic::Delay),
        send(HistoryTopic::Delay, 0),
        Discard(HistoryTopic::Delay),
        create_topic(HistoryTopic::Transaction),
        send(HistoryTopic::Transaction, 12),
        Discard(HistoryTopic::Transaction),
        Commit,
        Backup(A),
        Stop { broker: A, kill: false },
        MoveShard(A),
        Salvage { broker: A, lost_shard: 1 },
    ])
}

fn moves() -> OperatorHistory {
    history(&[
        Finalize,
        create_topic(NORMAL),
        Fix(NORMAL),
        Grow(NORMAL),
        send(NORMAL, 0),
        start(B),
        Stop { broker: B, kill: false },
        Forget(B),
        start(B),
        Drain(B),
        Undrain(B),
        SetMoveRate { broker: A, bytes: 256 << 10 },
        Rebalance { topic: NORMAL, wait: true },
        CancelMoves,
        EmptyTrash(NORMAL),
        Retire { broker: A, to: Some(B), wait: true },
        Decommission(A),
    ])
}

fn lost_site() -> OperatorHistory {
    let batch =
        HistoryBatch { topic: NORMAL, numbers: 12..24, body_bytes: 32, keys: 7, pending: false };
    let mut history = plain_send();
    history.setup.has_learners = true;
    history.steps.extend([
        Consume { group: HistoryGroup::Earliest, topic: NORMAL, max: 3, reject: false },
        LoseFirstSite { batch, fault: LearnerFault::Kill },
    ]);
    history
}

fn replica_set(has_controller: bool, steps: &[HistoryStep]) -> OperatorHistory {
    let mut history = plain_send();
    history.setup.replica_set = Some(A);
    history.setup.controller = has_controller;
    history.steps.extend_from_slice(steps);
    history
}
