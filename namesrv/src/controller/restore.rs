//! Replaces a missing or corrupt snapshot by that of another name server, before the Raft library
//! starts.
//!
//! This is safe because a snapshot has only committed entries, and the votes and the rest of the log
//! stay: the name server takes back nothing that it has said.

use super::peers::{Ask, Call, Copied, Peers};
use super::store::log::LogStore;
use super::store::machine::Machine;
use super::store::{Identity, REMEDY};
use anyhow::bail;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The other name servers may be starting too.
const WAIT: Duration = Duration::from_secs(10);
const ASK_EVERY: Duration = Duration::from_millis(200);

/// Opens the snapshot in this directory, or that of another name server in its place.
pub(super) async fn open_machine(
    directory: &Path,
    Identity { node, disk }: Identity,
    log: &LogStore,
    peers: &Peers,
) -> anyhow::Result<Machine> {
    let fault = match Machine::open(directory, log.purged()) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => error,
        opened => return Ok(opened?),
    };
    let others = || peers.configured().iter().filter(|(id, _)| **id != node);
    if others().next().is_none() {
        bail!("{fault}, and `peers` has no other name server to copy it from");
    }
    tracing::warn!("{fault}: copying the snapshot of another name server");
    let (call, begun) = (Call { to: None, ask: Ask::CopySnapshot { node, disk } }, Instant::now());
    let mut reasons = BTreeMap::new();
    while begun.elapsed() < WAIT {
        for (id, address) in others() {
            let why = match peers.call::<Copied>(address, &call).await {
                Ok(Copied { meta, table }) if meta.last_log_id >= log.purged() => {
                    // The same steps, in the same order, as when the leader sends a snapshot.
                    log.drop_conflicts(meta.last_log_id)?;
                    Machine::store(directory, &meta, table.as_bytes())?;
                    log.drop_up_to(meta.last_log_id)?;
                    tracing::info!(from = id, "the snapshot was copied");
                    return Ok(Machine::open(directory, log.purged())?);
                }
                Ok(_) => "its snapshot is too old".to_owned(),
                Err(error) => error.to_string(),
            };
            reasons.insert(id, format!("{id} at {address}: {why}"));
        }
        sleep(ASK_EVERY).await;
    }
    let reasons = reasons.into_values().collect::<Vec<_>>().join("; ");
    bail!(
        "{fault}, and no copy is available ({reasons}): start the other name servers, or {REMEDY}"
    )
}
