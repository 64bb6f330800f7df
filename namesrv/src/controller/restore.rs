//! Replaces a missing or corrupt snapshot by that of another name server, before the Raft library
//! starts.
//!
//! This is safe because a snapshot has only committed entries, and the votes and the rest of the
//! log stay: the name server revokes no vote or acknowledgement.

use super::peers::{AddressedPeerRequest, PeerNetwork, PeerRequest, SnapshotCopy};
use super::store::log::LogStore;
use super::store::machine::ControllerStateMachine;
use super::store::{BAD_DATA_DIR_ADVICE, NodeIdentity};
use super::types::RaftSnapshotMeta;
use anyhow::bail;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How long to try copying: the other name servers may be starting too.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// Opens the snapshot in this directory, or that of another name server in its place.
pub(super) async fn open_state_machine(
    directory: &Path,
    NodeIdentity { node, disk }: NodeIdentity,
    log: &LogStore,
    peers: &PeerNetwork,
) -> anyhow::Result<ControllerStateMachine> {
    let fault = match ControllerStateMachine::open(directory, log.last_purged_id()) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => error,
        opened => return Ok(opened?),
    };
    let others = || peers.configured().iter().filter(|(id, _)| **id != node);
    if others().next().is_none() {
        bail!("{fault}, and `peers` has no other name server to copy it from");
    }
    tracing::warn!("{fault}: copying the snapshot of another name server");
    let call = AddressedPeerRequest { to: None, ask: PeerRequest::CopySnapshot { node, disk } };
    let started = Instant::now();
    let mut reasons = BTreeMap::new();
    while started.elapsed() < COPY_TIMEOUT {
        for (id, address) in others() {
            let copy = peers.call::<SnapshotCopy>(address, &call).await;
            let copy =
                copy.and_then(|copy| Ok((RaftSnapshotMeta::try_from(copy.meta)?, copy.table)));
            let reason = match copy {
                Ok((meta, table)) if meta.last_log_id >= log.last_purged_id() => {
                    // The same steps, in the same order, as when the leader sends a snapshot.
                    log.truncate_snapshot_conflicts(meta.last_log_id)?;
                    ControllerStateMachine::store_snapshot(directory, &meta, table.as_bytes())?;
                    log.drop_up_to(meta.last_log_id)?;
                    tracing::info!(from = id, "the snapshot was copied");
                    return Ok(ControllerStateMachine::open(directory, log.last_purged_id())?);
                }
                Ok(_) => "its snapshot is too old".to_owned(),
                Err(error) => error.to_string(),
            };
            reasons.insert(id, format!("{id} at {address}: {reason}"));
        }
        sleep(RETRY_BACKOFF).await;
    }
    let reasons = reasons.into_values().collect::<Vec<_>>().join("; ");
    bail!(
        "{fault}, and no copy is available ({reasons}): start the other name servers, or {BAD_DATA_DIR_ADVICE}"
    )
}
