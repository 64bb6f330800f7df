//! The broker's copy of the [`KnownLogs`], for name servers that have lost theirs. Slaves have one too.
//!
//! The file `peers.logs` has a line for each name: the name, the log, the other log, and both times.
//! It only guards against a mistake, so a broker starts and runs even if it cannot use the file.

use super::shared::lock;
use super::wall_ms;
use crate::data_dir::NEW_LOG;
use crate::directory::replace_file;
use crate::disk::removal::remove_if_exists;
use ringmq_schema::known_logs::{KnownLog, KnownLogs, log_of_data_dir};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};

const FILE: &str = "peers.logs";

/// The known logs, and their file.
#[derive(Debug, Default)]
pub(crate) struct KnownLogStore {
    logs: Mutex<KnownLogs>,
    path: OnceLock<PathBuf>,
    /// What the file has, and whether the last write failed. The lock is held during a write.
    stored: Mutex<(KnownLogs, bool)>,
    replaces_lost_log: AtomicBool,
}

/// The names of the brokers that were retired or forgotten.
pub(super) fn free_names(logs: &KnownLogs) -> impl Iterator<Item = String> {
    logs.iter().filter(|(_, known)| known.log == 0).map(|(name, _)| name.to_owned())
}

impl KnownLogStore {
    /// Reads the file that is beside that of the peers.
    pub(super) fn open(&self, peers_file: Option<&Path>) {
        let Some(peers_file) = peers_file else { return };
        let path = self.path.get_or_init(|| peers_file.with_file_name(FILE));
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
            Err(error) => return tracing::warn!("cannot read {}: {error}", path.display()),
        };
        let mut logs = lock(&self.logs);
        for line in text.lines() {
            match parse_line(line) {
                Some((name, known)) => _ = logs.merge(name, known),
                None => tracing::warn!("{} has a corrupt line: {line:?}", path.display()),
            }
        }
        lock(&self.stored).0 = logs.clone();
    }

    /// Decides whether a directory that began empty is the first of its name, after a name server has
    /// accepted it. The marker of any other stays, so that a crash cannot leave out its jumps. This
    /// blocks the thread.
    pub(super) fn review_new_log(&self, name: &str) {
        let Some(marker) = self.path.get().map(|it| it.with_file_name(NEW_LOG)) else { return };
        let was_freed = lock(&self.logs).get(name).is_some_and(|it| it.decided_ms > 0);
        if was_freed {
            self.replaces_lost_log.store(marker.exists(), Ordering::Relaxed);
        } else if let Err(error) = remove_if_exists(&marker) {
            tracing::warn!("cannot remove {}: {error}", marker.display());
        }
    }

    /// Whether this log began empty under a name that has had another log.
    pub(crate) fn replaces_lost_log(&self) -> bool {
        self.replaces_lost_log.load(Ordering::Relaxed)
    }

    /// Adds what a name server knows. Returns what that one is missing.
    pub(super) fn exchange(&self, theirs: &KnownLogs) -> KnownLogs {
        let mut logs = lock(&self.logs);
        logs.merge_all(theirs);
        logs.unknown_to(theirs)
    }

    /// Whether the name is known by another log than that of this data directory.
    pub(super) fn has_other_log(&self, name: &str, data_dir_id: u64) -> bool {
        let known = lock(&self.logs).get(name).map(|it| it.log).filter(|log| *log != 0);
        known.zip(log_of_data_dir(data_dir_id)).is_some_and(|(known, own)| known != own)
    }

    /// See [`free_names`].
    pub(super) fn free_names(&self) -> Vec<String> {
        free_names(&lock(&self.logs)).collect()
    }

    /// Stores the directory with which a master has introduced itself. This blocks the thread.
    pub(crate) fn store_introduced(&self, name: &str, data_dir_id: u64) {
        if let Some(log) = log_of_data_dir(data_dir_id) {
            lock(&self.logs).observe(name, log, wall_ms());
            self.store();
        }
    }

    /// Whether the file is outdated, and no write is in flight.
    pub(super) fn needs_write(&self) -> bool {
        self.stored.try_lock().is_ok_and(|stored| stored.0 != *lock(&self.logs))
    }

    /// Writes the file, also with what changes meanwhile. This blocks the thread.
    pub(super) fn store(&self) {
        let Some(path) = self.path.get() else { return };
        let (stored, has_failed) = &mut *lock(&self.stored);
        loop {
            let logs = lock(&self.logs).clone();
            if logs == *stored {
                return;
            }
            let result = replace_file(path, &logs.iter().map(format_line).collect::<String>());
            match (std::mem::replace(has_failed, result.is_err()), result) {
                (_, Ok(())) => *stored = logs,
                (false, Err(error)) => {
                    return tracing::warn!("the brokers' logs are not stored: {error:#}");
                }
                (true, Err(_)) => return,
            }
        }
    }
}

fn format_line((name, known): (&str, KnownLog)) -> String {
    let KnownLog { log, other_log, decided_ms, seen_ms } = known;
    format!("{name} {log:016x} {other_log:016x} {decided_ms} {seen_ms}\n")
}

fn parse_line(line: &str) -> Option<(&str, KnownLog)> {
    let mut words = line.split(' ');
    let name = words.next()?;
    let mut number = |radix| u64::from_str_radix(words.next()?, radix).ok();
    // Early files of format 10 have the bits that a salvage changes.
    let [log, other_log] = [number(16)?, number(16)?].map(|id| log_of_data_dir(id).unwrap_or(0));
    Some((name, KnownLog { log, other_log, decided_ms: number(10)?, seen_ms: number(10)? }))
}
