//! A name server whose data directory is a copy, and so may have forgotten votes and entries.
//!
//! Together with a lagging name server, it would be a majority that lacks committed entries. So it
//! first asks *all* other voters how far they are. Until it has come as far itself, it supports no
//! leader and no candidate that is behind any of them. A directory that was only moved is no older
//! than they are, and needs just their responses.
//!
//! The file `origin` contains its own creation time, which no copy keeps. It is created anew when
//! the log has grown, so a restore over the present files is noticed too. The rollback of a whole
//! volume is not, and neither is a copy on a file system without creation times.

use super::encoding::messages::{EncodedVoteResponse, PeerRaftError};
use super::node::Controller;
use super::peers::{AddressedPeerRequest, PeerRequest};
use super::types::{LogId, Types, Vote};
use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{VoteRequest, VoteResponse};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

const ORIGIN_FILE: &str = "origin";
/// Interval between comparisons with the other voters.
const COMPARE_INTERVAL: Duration = Duration::from_millis(200);
/// `origin` is created anew at most this often.
const MARK_INTERVAL: Duration = Duration::from_secs(1);

/// What a name server on a copy of its directory knows of the other voters.
#[derive(Debug)]
pub(super) struct CopiedDirectory {
    origin: PathBuf,
    /// The vote and the last entry of each; `None`: not all have responded.
    others: Option<Vec<VoteResponse<Types>>>,
    /// The voters that did not respond last time.
    missing: Vec<String>,
    /// No other voter has a newer log, so this one may stand for election.
    pub(super) has_newest_log: bool,
}

impl CopiedDirectory {
    /// Returns `None` unless this data directory is known to be a copy.
    pub(super) fn detect(directory: &Path) -> Option<CopiedDirectory> {
        let origin = directory.join(ORIGIN_FILE);
        let recorded: u128 = fs::read_to_string(&origin).ok()?.parse().ok()?;
        let is_copy = recorded != created_ns(&origin)?;
        let missing = Vec::new();
        is_copy.then_some(CopiedDirectory { origin, others: None, missing, has_newest_log: false })
    }

    /// Whether no other voter has promised more than this vote.
    pub(super) fn accepts_vote(&self, vote: Vote) -> bool {
        self.all_others(|other| vote.leader_id >= other.vote.leader_id)
    }

    /// Whether no other voter has a newer log than one that ends with this entry.
    pub(super) fn accepts_log(&self, last: Option<LogId>) -> bool {
        self.all_others(|other| last >= other.last_log_id)
    }

    fn all_others(&self, holds: impl FnMut(&VoteResponse<Types>) -> bool) -> bool {
        self.others.as_ref().is_some_and(|others| others.iter().all(holds))
    }

    /// Why this name server does not participate yet.
    pub(super) fn fault(&self) -> String {
        if self.missing.is_empty() {
            return "its data directory may be an old copy, and is catching up".to_owned();
        }
        format!(
            "its data directory may be an old copy, so it waits for name server {}: start that, or \
             rebuild the controller. If the directory was moved and lacks nothing, delete {} and \
             restart",
            self.missing.join(" and "),
            self.origin.display()
        )
    }
}

/// A request for a vote that every name server denies. Its response has their vote and last entry.
pub(super) fn progress_query() -> VoteRequest<Types> {
    VoteRequest::new(Vote::new(0, 0), None)
}

fn created_ns(path: &Path) -> Option<u128> {
    Some(fs::metadata(path).ok()?.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos())
}

/// Creates `origin` anew. It needs no flush: neither the previous nor an empty file means a copy.
fn mark_as_original(directory: &Path) -> io::Result<()> {
    let origin = directory.join(ORIGIN_FILE);
    let new = origin.with_added_extension("new");
    fs::write(&new, "")?;
    fs::write(&new, created_ns(&new).map(|ns| ns.to_string()).unwrap_or_default())?;
    fs::rename(new, origin)
}

impl Controller {
    /// Lets a copy of a data directory catch up, and then keeps later copies recognizable.
    pub(super) async fn guard_against_copies(self: Arc<Controller>, directory: PathBuf) {
        // Raft's metrics have the stored members only after a first call.
        let _ = self.raft().is_initialized().await;
        if self.health().copy.is_some() {
            tracing::warn!("the data directory is a copy: waiting for all other name servers");
            while !self.has_caught_up_with_voters().await {
                sleep(COMPARE_INTERVAL).await;
            }
            self.health().copy = None;
            tracing::info!("the copy of the data directory is up to date");
        }
        let mut marked = None;
        loop {
            let last = Some(self.raft().metrics().borrow_watched().last_log_index);
            if last != marked {
                let directory = directory.clone();
                // The probe of the disk reports writes that fail.
                if let Ok(Ok(())) = spawn_blocking(move || mark_as_original(&directory)).await {
                    marked = last;
                }
            }
            sleep(MARK_INTERVAL).await;
        }
    }

    async fn has_caught_up_with_voters(&self) -> bool {
        let mut voters = self.voters();
        voters.remove(&self.node_id());
        let queries = voters.iter().map(async |(id, node)| {
            let ask = PeerRequest::Vote(progress_query().into());
            let call = AddressedPeerRequest { to: Some((*id, node.disk)), ask };
            let response: io::Result<Result<EncodedVoteResponse, PeerRaftError>> =
                self.peers().call(&node.address, &call).await;
            match response {
                Ok(Ok(response)) => Ok(VoteResponse::<Types>::from(response)),
                _ => Err(format!("{id} at {}", node.address)),
            }
        });
        let responses = join_all(queries).await;
        let Ok(own) = self.raft().vote(progress_query()).await else { return false };
        let mut health = self.health();
        let Some(copy) = &mut health.copy else { return true };
        copy.missing = responses.iter().filter_map(|it| it.as_ref().err().cloned()).collect();
        if copy.missing.is_empty() {
            copy.others = Some(responses.into_iter().flatten().collect());
        }
        copy.has_newest_log = copy.accepts_log(own.last_log_id);
        copy.has_newest_log && copy.accepts_vote(own.vote)
    }
}

#[cfg(test)]
mod tests {
    use super::super::types::LeaderId;
    use super::*;

    fn entry(term: u64, index: u64) -> Option<LogId> {
        Some(LogId::new(LeaderId { term, node_id: 1 }, index))
    }

    #[test]
    fn a_copy_supports_nobody_who_is_behind_another_voter() {
        let (origin, missing) = (PathBuf::new(), Vec::new());
        let mut copy = CopiedDirectory { origin, others: None, missing, has_newest_log: false };
        assert!(!copy.accepts_vote(Vote::new(9, 1)) && !copy.accepts_log(entry(9, 9)));
        copy.others = Some(vec![
            VoteResponse::new(Vote::new_committed(2, 1), entry(2, 5), false),
            VoteResponse::new(Vote::new(3, 2), entry(2, 7), false),
        ]);
        assert!(copy.accepts_vote(Vote::new(3, 2)) && copy.accepts_log(entry(2, 7)));
        assert!(!copy.accepts_vote(Vote::new_committed(3, 1)) && !copy.accepts_log(entry(2, 6)));
    }

    #[test]
    fn a_directory_is_no_copy_without_proof() {
        let dir = tempfile::tempdir().unwrap();
        assert!(CopiedDirectory::detect(dir.path()).is_none());
        mark_as_original(dir.path()).unwrap();
        assert!(CopiedDirectory::detect(dir.path()).is_none());
        fs::write(dir.path().join(ORIGIN_FILE), "").unwrap();
        assert!(CopiedDirectory::detect(dir.path()).is_none());
    }
}
