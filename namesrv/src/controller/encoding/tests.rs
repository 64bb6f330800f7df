//! The controller reads and writes the bytes of its releases.
//!
//! The fixtures were written with openraft 0.9.26, whose own types are the format of RingMQ
//! 0.4.0. Never regenerate them. The logs lack the zeroes at their ends.

use super::super::peers::{
    AddressedPeerRequest, MasterLiveness, NodeStatus, PeerRequest, SnapshotCopy, decode_response,
    encode_response,
};
use super::super::snapshot_transfer::chunk_at;
use super::super::store::{self, log::LogStore, machine::ControllerStateMachine};
use super::super::types::{RaftSnapshot, Types};
use super::messages::*;
use super::*;
use openraft::errors::Fatal;
use openraft::raft::{AppendEntriesRequest, AppendError, VoteRequest, VoteResponse};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{RaftLogReader, RaftSnapshotBuilder};
use ringmq_rules::liveness::LivenessVerdict;
use ringmq_rules::replica_set::{ControllerCommand, ElectedMaster, ReplicaRegistration};
use ringmq_rules::table::{ControllerTable, ReplicaSetEntry, unknown_replica_set};
use serde::de::DeserializeOwned;
use std::path::Path;
use tempfile::TempDir;

fn fixture(name: &str) -> Vec<u8> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/controller");
    std::fs::read(folder.join(name)).unwrap()
}

fn message(name: &str) -> String {
    let all = String::from_utf8(fixture("messages.txt")).unwrap();
    all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap().to_owned()
}

fn log_id(index: u64) -> LogId {
    let (term, node_id) = if index == 0 { (0, 0) } else { (2, 1) };
    LogId::new(LeaderId { term, node_id }, index)
}

fn leader_vote() -> Vote {
    Vote::new_committed(2, 1)
}

fn node(id: NodeId) -> RaftNode {
    RaftNode { address: format!("ns{id}:9876"), disk: u64::MAX - id }
}

fn proposal() -> CommandProposal {
    let address = "b:1".to_owned();
    let new = ReplicaRegistration { id: 5, run: 7, address, leads: 1, ..Default::default() };
    CommandProposal { set: "a".to_owned(), command: ControllerCommand::Register(new) }
}

fn entries() -> Vec<LogEntry> {
    let group = |voters: &[[NodeId; 3]], count| {
        let nodes: BTreeMap<_, _> = (1..=count).map(|id| (id, node(id))).collect();
        let voters = voters.iter().copied().map(BTreeSet::from).collect();
        EntryPayload::Membership(RaftGroup::new(voters, nodes).unwrap())
    };
    let payloads = [
        group(&[[1, 2, 3]], 3),
        EntryPayload::Blank,
        EntryPayload::Normal(proposal()),
        group(&[[1, 2, 3]], 4),
        group(&[[1, 2, 3], [1, 2, 4]], 4),
        EntryPayload::Blank,
    ];
    let entry = |(index, payload)| LogEntry { log_id: log_id(index), payload };
    (0..).zip(payloads).map(entry).collect()
}

/// Applies all entries but the last.
async fn build_snapshot(directory: &Path) -> RaftSnapshot {
    let mut machine = ControllerStateMachine::open(directory, None).unwrap();
    let committed = entries().into_iter().take(5).map(|entry| Ok((entry, None)));
    machine.apply(futures_util::stream::iter(committed)).await.unwrap();
    machine.build_snapshot().await.unwrap()
}

#[tokio::test]
async fn files_are_written_as_released() {
    let dir = TempDir::new().unwrap();
    let assert_file = |name: &str, expected: &str| {
        let mut bytes = std::fs::read(dir.path().join(name)).unwrap();
        while bytes.pop_if(|byte| *byte == 0).is_some() {}
        assert_eq!(bytes.escape_ascii().to_string(), fixture(expected).escape_ascii().to_string());
    };
    let _locked = store::open(dir.path(), 1, node(1).disk).unwrap();
    assert_file("identity", "identity");
    let mut log = LogStore::open(dir.path()).unwrap();
    log.save_vote(&Vote::new(2, 1)).await.unwrap();
    log.save_vote(&leader_vote()).await.unwrap();
    log.save_committed(None).await.unwrap();
    log.blocking_append(entries()).await.unwrap();
    log.truncate_after(Some(log_id(4))).await.unwrap();
    log.save_committed(Some(log_id(4))).await.unwrap();
    assert_file("log", "log");
    build_snapshot(dir.path()).await;
    assert_file("snapshot", "snapshot");
    log.purge(log_id(1)).await.unwrap();
    assert_file("log", "log-purged");
}

#[tokio::test]
async fn released_files_are_read_whole() {
    let expected = build_snapshot(TempDir::new().unwrap().path()).await;
    for (log_name, purged, first) in [("log", None, 0), ("log-purged", Some(log_id(1)), 2)] {
        let dir = TempDir::new().unwrap();
        for (name, from) in [("identity", "identity"), ("snapshot", "snapshot"), ("log", log_name)]
        {
            std::fs::write(dir.path().join(name), fixture(from)).unwrap();
        }
        assert_eq!(store::open(dir.path(), 1, 0).unwrap().identity.disk, node(1).disk);
        let mut log = LogStore::open(dir.path()).unwrap();
        assert_eq!(log.read_vote().await.unwrap(), Some(leader_vote()));
        assert_eq!(log.read_committed().await.unwrap(), Some(log_id(4)));
        assert_eq!(log.last_purged_id(), purged);
        assert_eq!(log.try_get_log_entries(..).await.unwrap(), entries()[first..5]);
        let machine = ControllerStateMachine::open(dir.path(), purged).unwrap();
        assert_eq!(machine.snapshot(), Some((expected.meta.clone(), expected.snapshot.clone())));
    }
}

#[tokio::test]
async fn requests_are_read_and_written_as_released() {
    let snapshot = build_snapshot(TempDir::new().unwrap().path()).await;
    let vote = leader_vote();
    let append = |prev_log_id, entries, leader_commit| {
        let request = AppendEntriesRequest { vote, prev_log_id, entries, leader_commit };
        PeerRequest::Append(request.into())
    };
    let mut chunk = SnapshotChunk { done: false, ..chunk_at(vote, &snapshot, 8) };
    chunk.data.truncate(4);
    let master = ElectedMaster { number: 0, run: 7 };
    let to = Some((2, node(2).disk));
    for (name, to, ask) in [
        ("append", to, append(None, entries(), None)),
        ("heartbeat", to, append(Some(log_id(5)), Vec::new(), Some(log_id(4)))),
        ("vote", to, PeerRequest::Vote(VoteRequest::new(Vote::new(3, 1), Some(log_id(5))).into())),
        ("snapshot", to, PeerRequest::Snapshot(chunk)),
        ("give", to, PeerRequest::Give(proposal())),
        ("heard", to, PeerRequest::Heard { set: "a".to_owned(), master }),
        ("who", None, PeerRequest::Who),
        ("join", None, PeerRequest::Join { node: 4, at: node(4), members: [1, 2, 4].into() }),
        ("copy", None, PeerRequest::CopySnapshot { node: 1, disk: node(1).disk }),
    ] {
        let released = message(name);
        assert_eq!(serde_json::to_string(&AddressedPeerRequest { to, ask }).unwrap(), released);
        // What the library gets must encode to the same bytes again.
        let AddressedPeerRequest { to, ask } = serde_json::from_str(&released).unwrap();
        let ask = match ask {
            PeerRequest::Append(read) => {
                PeerRequest::Append(AppendEntriesRequest::try_from(read).unwrap().into())
            }
            PeerRequest::Vote(read) => PeerRequest::Vote(VoteRequest::from(read).into()),
            other => other,
        };
        assert_eq!(serde_json::to_string(&AddressedPeerRequest { to, ask }).unwrap(), released);
    }
}

type RaftResult<T> = Result<T, PeerRaftError>;

/// Reads a released response, and checks that it is written in the same way.
#[track_caller]
fn read_response<T: Serialize + DeserializeOwned>(name: &str) -> T {
    let read = decode_response(message(name).as_bytes()).unwrap();
    assert_eq!(encode_response(Ok(&read)), message(name));
    read
}

#[track_caller]
fn check_response<T: Serialize + DeserializeOwned>(name: &str, response: T) -> T {
    assert_eq!(encode_response(Ok(&response)), message(name));
    read_response(name)
}

#[test]
fn responses_to_appends_and_votes_are_read_and_written_as_released() {
    let (previous, last) = (Some(log_id(3)), Some(log_id(5)));
    for (name, result) in [
        ("append-success", Ok(last)),
        ("append-partial", Ok(Some(log_id(4)))),
        ("append-conflict", Err(AppendError::Conflict { log_id: log_id(3), hint: None })),
        ("append-higher-vote", Err(AppendError::HigherVote(Vote::new(3, 2)))),
    ] {
        let response = RaftResult::Ok(EncodedAppendResponse::new(result.clone(), last));
        let read = check_response(name, response).unwrap();
        assert_eq!(read.into_result(previous, last).unwrap(), result);
    }
    for (name, response) in [
        ("vote-granted", VoteResponse::<Types>::new(Vote::new(3, 1), Some(log_id(4)), true)),
        ("vote-rejected", VoteResponse::new(leader_vote(), None, false)),
    ] {
        let read =
            check_response(name, RaftResult::<EncodedVoteResponse>::Ok(response.clone().into()));
        assert_eq!(VoteResponse::from(read.unwrap()), response);
    }
}

#[tokio::test]
async fn other_responses_and_errors_are_read_and_written_as_released() {
    let snapshot = build_snapshot(TempDir::new().unwrap().path()).await;
    let received = SnapshotChunkResponse { vote: leader_vote().into() };
    check_response("snapshot-received", RaftResult::Ok(received)).unwrap();
    for (name, error) in [
        ("snapshot-mismatch", chunk_at(leader_vote(), &snapshot, 8).mismatch()),
        ("stopped", Fatal::Stopped.into()),
        ("panicked", Fatal::Panicked.into()),
    ] {
        check_response(name, RaftResult::<()>::Err(error)).unwrap_err();
    }
    for name in ["log-error", "snapshot-error"] {
        let error = read_response::<RaftResult<()>>(name).unwrap_err();
        assert!(error.to_string().contains("disk full"), "{error}");
    }
    check_response("give-applied", ControllerTable::default().apply(2, &proposal())).unwrap();
    let rejected = Err::<ReplicaSetEntry, _>(unknown_replica_set("b"));
    check_response("give-rejected", rejected).unwrap_err();
    let opinion = LivenessVerdict::Silent;
    check_response("heard-response", MasterLiveness { opinion, alone: Some(2) });
    let (peers, members) = ([(1, node(1).address)].into(), [(1, node(1))].into());
    let status = NodeStatus { disk: node(1).disk, peers, members, ..NodeStatus::default() };
    check_response("who-response", status);
    check_response("join-response", ());
    let table = String::from_utf8(snapshot.snapshot).unwrap();
    check_response("copy-response", SnapshotCopy { meta: (&snapshot.meta).into(), table });
    let reason = "it has no snapshot";
    assert_eq!(encode_response::<()>(Err(reason)), message("error"));
    assert_eq!(decode_response::<()>(message("error").as_bytes()).unwrap_err().to_string(), reason);
}
