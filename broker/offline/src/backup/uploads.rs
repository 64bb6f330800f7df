//! The objects that one round uploads.

use std::collections::{HashMap, VecDeque};

use indicatif::ProgressBar;

use super::manifest::{DATA_PREFIX, object_checksum, sha256};
use super::store::{BackupStore, REQUESTS_MAX, StoreRequest};
use crate::error::OfflineError;

pub(super) struct BackupRoundUploader<'a> {
    store: &'a BackupStore,
    round: u64,
    /// The names of the objects that this round may use, by checksum.
    reusable_by_checksum: HashMap<String, String>,
    in_flight: VecDeque<(StoreRequest<()>, u64)>,
    /// Counts the bytes that the store has acknowledged.
    progress: &'a ProgressBar,
}

impl<'a> BackupRoundUploader<'a> {
    pub(super) fn new(
        store: &'a BackupStore,
        round: u64,
        usable: Vec<String>,
        progress: &'a ProgressBar,
    ) -> BackupRoundUploader<'a> {
        let usable =
            usable.into_iter().map(|name| (object_checksum(&name).to_owned(), name)).collect();
        BackupRoundUploader {
            store,
            round,
            reusable_by_checksum: usable,
            in_flight: VecDeque::new(),
            progress,
        }
    }

    pub(super) fn has_object(&self, name: &str) -> bool {
        self.reusable_by_checksum.get(object_checksum(name)).is_some_and(|usable| usable == name)
    }

    /// Starts an upload, unless the store has this content. Returns the object's name.
    pub(super) fn start_upload_unless_stored(
        &mut self,
        content: Vec<u8>,
    ) -> Result<String, OfflineError> {
        let checksum = sha256(&content);
        if let Some(name) = self.reusable_by_checksum.get(&checksum) {
            return Ok(name.clone());
        }
        self.drain_to(REQUESTS_MAX - 1)?;
        let name = format!("{DATA_PREFIX}/{:010}-{checksum}", self.round);
        let bytes = content.len() as u64;
        self.in_flight.push_back((self.store.put(&name, content)?, bytes));
        self.reusable_by_checksum.insert(checksum, name.clone());
        Ok(name)
    }

    /// Waits until the store has all objects.
    pub(super) fn finish(mut self) -> Result<(), OfflineError> {
        self.drain_to(0)
    }

    fn drain_to(&mut self, in_flight_max: usize) -> Result<(), OfflineError> {
        while self.in_flight.len() > in_flight_max
            && let Some((request, bytes)) = self.in_flight.pop_front()
        {
            self.store.wait(request)?;
            self.progress.inc(bytes);
        }
        Ok(())
    }
}

impl Drop for BackupRoundUploader<'_> {
    fn drop(&mut self) {
        self.in_flight.iter().for_each(|(request, _)| request.abort());
    }
}
