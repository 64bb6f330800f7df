//! The leader's snapshot on its way to a follower, in chunks that each fit into a frame.
//!
//! Invariant: only the consecutive chunks of one snapshot from one leader are installed.

use super::encoding::EncodedVote;
use super::encoding::messages::{PeerRaftError, SnapshotChunk, SnapshotChunkResponse};
use super::store::machine::Raft;
use super::types::{RaftSnapshot, RaftSnapshotMeta, Vote};
use std::io;
use std::sync::{Mutex, PoisonError};

/// Maximum bytes of a snapshot in one frame; as JSON they are four times as long.
const CHUNK_BYTES: usize = 32 << 10;

/// Returns the chunk that begins at `offset`.
pub(super) fn chunk_at(vote: Vote, snapshot: &RaftSnapshot, offset: usize) -> SnapshotChunk {
    let end = snapshot.snapshot.len().min(offset + CHUNK_BYTES);
    SnapshotChunk {
        vote: vote.into(),
        meta: (&snapshot.meta).into(),
        offset: offset as u64,
        data: snapshot.snapshot[offset..end].to_vec(),
        done: end == snapshot.snapshot.len(),
    }
}

/// Collects the chunks that a follower receives.
#[derive(Debug, Default)]
pub(super) struct SnapshotReceiver(Mutex<Option<PartialSnapshot>>);

#[derive(Debug)]
struct PartialSnapshot {
    sender: EncodedVote,
    id: String,
    table: Vec<u8>,
}

impl SnapshotReceiver {
    /// Takes a chunk, and installs the snapshot after its last one. The outer error is for a
    /// malformed request.
    pub(super) async fn receive(
        &self,
        raft: &Raft,
        chunk: SnapshotChunk,
    ) -> io::Result<Result<SnapshotChunkResponse, PeerRaftError>> {
        let respond = |vote: Vote| SnapshotChunkResponse { vote: vote.into() };
        let sender = Vote::from(chunk.vote);
        let own = match raft.with_raft_state(|state| *state.vote_ref()).await {
            Ok(own) => own,
            Err(fatal) => return Ok(Err(fatal.into())),
        };
        // A deposed leader must not disturb the transfer of its successor.
        if own > sender {
            return Ok(Ok(respond(own)));
        }
        let table = match self.add(&chunk) {
            Ok(Some(table)) => table,
            incomplete => return Ok(incomplete.map(|_| respond(own))),
        };
        let meta = RaftSnapshotMeta::try_from(chunk.meta)?;
        let installed = raft.install_full_snapshot(sender, RaftSnapshot { meta, snapshot: table });
        Ok(installed.await.map(|response| respond(response.vote)).map_err(Into::into))
    }

    /// Returns the table once it is complete. A sender repeats a chunk whose response was lost.
    fn add(&self, chunk: &SnapshotChunk) -> Result<Option<Vec<u8>>, PeerRaftError> {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let id = &chunk.meta.snapshot_id;
        if chunk.offset == 0 {
            *slot = Some(PartialSnapshot { sender: chunk.vote, id: id.clone(), table: Vec::new() });
        }
        let partial = slot.as_mut().filter(|partial| {
            (partial.sender, &partial.id) == (chunk.vote, id)
                && chunk.offset <= partial.table.len() as u64
        });
        let table = &mut partial.ok_or_else(|| chunk.mismatch())?.table;
        table.truncate(chunk.offset as usize);
        table.extend_from_slice(&chunk.data);
        Ok(slot.take_if(|_| chunk.done).map(|whole| whole.table))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_chunks_of_one_transfer_make_a_snapshot() {
        let table: Vec<u8> = (0..=250).cycle().take(3 * CHUNK_BYTES).collect();
        let snapshot = RaftSnapshot { meta: RaftSnapshotMeta::default(), snapshot: table.clone() };
        let chunk =
            |term, index| chunk_at(Vote::new_committed(term, 1), &snapshot, index * CHUNK_BYTES);
        let receiver = SnapshotReceiver::default();
        assert!(receiver.add(&chunk(1, 1)).is_err(), "the start is missing");
        assert_eq!(receiver.add(&chunk(1, 0)).unwrap(), None);
        assert!(receiver.add(&chunk(1, 2)).is_err(), "a gap");
        assert!(receiver.add(&chunk(2, 1)).is_err(), "another leader");
        let mut other = chunk(1, 1);
        other.meta.snapshot_id.push('1');
        assert!(receiver.add(&other).is_err(), "another snapshot");
        assert_eq!(receiver.add(&chunk(1, 1)).unwrap(), None);
        assert_eq!(receiver.add(&chunk(1, 1)).unwrap(), None, "a repetition");
        assert_eq!(receiver.add(&chunk(1, 2)).unwrap(), Some(table));
    }
}
