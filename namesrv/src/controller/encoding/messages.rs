//! The JSON of Raft's RPCs: appends, votes and chunks of snapshots, with responses and errors.

use super::super::types::{LogId, Types};
use super::{EncodedEntry, EncodedLogId, EncodedSnapshotMeta, EncodedVote};
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};
use std::io;

/// Entries for a follower. Without any, it is a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EncodedAppend {
    vote: EncodedVote,
    prev_log_id: Option<EncodedLogId>,
    entries: Vec<EncodedEntry>,
    leader_commit: Option<EncodedLogId>,
}

/// Response to [`EncodedAppend`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum EncodedAppendResponse {
    Success,
    /// The logs match only up to this entry.
    PartialSuccess(Option<EncodedLogId>),
    /// The follower does not have `prev_log_id`.
    Conflict,
    HigherVote(EncodedVote),
}

/// A candidate's request for a vote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EncodedVoteRequest {
    vote: EncodedVote,
    last_log_id: Option<EncodedLogId>,
}

/// Response to [`EncodedVoteRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EncodedVoteResponse {
    vote: EncodedVote,
    vote_granted: bool,
    last_log_id: Option<EncodedLogId>,
}

/// A part of the leader's snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    pub(crate) vote: EncodedVote,
    pub(crate) meta: EncodedSnapshotMeta,
    pub(crate) offset: u64,
    pub(crate) data: Vec<u8>,
    /// This is the last chunk.
    pub(crate) done: bool,
}

/// Response to [`SnapshotChunk`]. A higher vote than the sender's rejects the snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotChunkResponse {
    pub(crate) vote: EncodedVote,
}

/// Why a name server did not handle an RPC.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum PeerRaftError {
    #[error("it rejected the chunk: {0:?}")]
    #[serde(rename = "APIError")]
    Rejected(ChunkRejection),
    #[error("its controller has stopped: {0:?}")]
    Fatal(StopReason),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ChunkRejection {
    /// The receiver does not have the earlier chunks, so the sender must begin again.
    SnapshotMismatch { expect: ChunkId, got: ChunkId },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChunkId {
    id: String,
    offset: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum StopReason {
    StorageError(StorageFailure),
    Panicked,
    Stopped,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum StorageFailure {
    #[serde(rename = "IO")]
    Io { source: Box<FailedOperation> },
}

/// No release acts on these fields, but earlier ones need all of them to read the error.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FailedOperation {
    subject: FailedSubject,
    verb: String,
    source: FailureCause,
    backtrace: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
enum FailedSubject {
    Store,
    Vote,
    Logs,
    Snapshot(Option<FailedSnapshot>),
}

#[derive(Debug, Serialize, Deserialize)]
struct FailedSnapshot {
    last_log_id: Option<EncodedLogId>,
    last_membership_log_id: Option<EncodedLogId>,
    snapshot_id: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct FailureCause {
    typ: Option<String>,
    msg: String,
    source: Option<Box<FailureCause>>,
    context: Vec<String>,
    backtrace: Option<String>,
}

impl From<AppendEntriesRequest<Types>> for EncodedAppend {
    fn from(request: AppendEntriesRequest<Types>) -> EncodedAppend {
        EncodedAppend {
            vote: request.vote.into(),
            prev_log_id: request.prev_log_id.map(Into::into),
            entries: request.entries.into_iter().map(Into::into).collect(),
            leader_commit: request.leader_commit.map(Into::into),
        }
    }
}

impl TryFrom<EncodedAppend> for AppendEntriesRequest<Types> {
    type Error = io::Error;

    fn try_from(request: EncodedAppend) -> io::Result<AppendEntriesRequest<Types>> {
        let entries = request.entries.into_iter().map(TryInto::try_into);
        Ok(AppendEntriesRequest {
            vote: request.vote.into(),
            prev_log_id: request.prev_log_id.map(Into::into),
            entries: entries.collect::<io::Result<_>>()?,
            leader_commit: request.leader_commit.map(Into::into),
        })
    }
}

impl EncodedAppendResponse {
    /// Encodes the result of a request that ends with the entry `last`.
    pub(crate) fn new(result: AppendResult<Types>, last: Option<LogId>) -> EncodedAppendResponse {
        match result {
            Ok(matching) if matching == last => Self::Success,
            Ok(matching) => Self::PartialSuccess(matching.map(Into::into)),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }

    /// Returns the result of a request with the entries after `previous`, up to `last`.
    pub(crate) fn into_result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> io::Result<AppendResult<Types>> {
        Ok(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(matching) => {
                let matching = matching.map(LogId::from);
                if !(previous..=last).contains(&matching) {
                    return Err(io::Error::other("it acknowledged an entry that was not sent"));
                }
                Ok(matching)
            }
            Self::Conflict => {
                let before_log = || io::Error::other("it reported a conflict before the log");
                Err(AppendError::Conflict { log_id: previous.ok_or_else(before_log)?, hint: None })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        })
    }
}

impl From<VoteRequest<Types>> for EncodedVoteRequest {
    fn from(VoteRequest { vote, last_log_id, .. }: VoteRequest<Types>) -> EncodedVoteRequest {
        EncodedVoteRequest { vote: vote.into(), last_log_id: last_log_id.map(Into::into) }
    }
}

impl From<EncodedVoteRequest> for VoteRequest<Types> {
    fn from(request: EncodedVoteRequest) -> VoteRequest<Types> {
        VoteRequest::new(request.vote.into(), request.last_log_id.map(Into::into))
    }
}

impl From<VoteResponse<Types>> for EncodedVoteResponse {
    fn from(response: VoteResponse<Types>) -> EncodedVoteResponse {
        EncodedVoteResponse {
            vote: response.vote.into(),
            vote_granted: response.vote_granted,
            last_log_id: response.last_log_id.map(Into::into),
        }
    }
}

impl From<EncodedVoteResponse> for VoteResponse<Types> {
    fn from(response: EncodedVoteResponse) -> VoteResponse<Types> {
        VoteResponse {
            vote: response.vote.into(),
            vote_granted: response.vote_granted,
            last_log_id: response.last_log_id.map(Into::into),
        }
    }
}

impl SnapshotChunk {
    /// The error for a chunk whose predecessors are missing.
    pub(crate) fn mismatch(&self) -> PeerRaftError {
        let at = |offset| ChunkId { id: self.meta.snapshot_id.clone(), offset };
        let (expect, got) = (at(0), at(self.offset));
        PeerRaftError::Rejected(ChunkRejection::SnapshotMismatch { expect, got })
    }
}

impl From<Fatal<Types>> for PeerRaftError {
    fn from(fatal: Fatal<Types>) -> PeerRaftError {
        PeerRaftError::Fatal(match fatal {
            Fatal::StorageError(error) => {
                let source = Box::new(FailedOperation {
                    // The text names the exact subject and operation.
                    subject: FailedSubject::Store,
                    verb: "Write".to_owned(),
                    source: FailureCause { msg: error.to_string(), ..FailureCause::default() },
                    backtrace: None,
                });
                StopReason::StorageError(StorageFailure::Io { source })
            }
            Fatal::Panicked => StopReason::Panicked,
            Fatal::Stopped => StopReason::Stopped,
        })
    }
}

impl From<RaftError<Types>> for PeerRaftError {
    fn from(error: RaftError<Types>) -> PeerRaftError {
        match error {
            RaftError::Fatal(fatal) => fatal.into(),
            RaftError::APIError(never) => match never {},
        }
    }
}
