//! The objects that one round uploads.

use std::collections::{HashMap, VecDeque};

use indicatif::ProgressBar;
use ringmq_terminal::failure::Failure;

use super::manifest::{DATA, checksum_of, sha256};
use super::store::{REQUESTS_MAX, Request, Store};

pub(super) struct Uploads<'a> {
    store: &'a Store,
    round: u64,
    /// The names of the objects that this round may use, by checksum.
    usable: HashMap<String, String>,
    in_flight: VecDeque<(Request<()>, u64)>,
    /// Counts the bytes that the store has taken.
    progress: &'a ProgressBar,
}

impl<'a> Uploads<'a> {
    pub(super) fn new(
        store: &'a Store,
        round: u64,
        usable: Vec<String>,
        progress: &'a ProgressBar,
    ) -> Uploads<'a> {
        let usable = usable.into_iter().map(|name| (checksum_of(&name).to_owned(), name)).collect();
        Uploads { store, round, usable, in_flight: VecDeque::new(), progress }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.usable.get(checksum_of(name)).is_some_and(|usable| usable == name)
    }

    /// Starts an upload, unless the store has this content. Returns the object's name.
    pub(super) fn add(&mut self, content: Vec<u8>) -> Result<String, Failure> {
        let checksum = sha256(&content);
        if let Some(name) = self.usable.get(&checksum) {
            return Ok(name.clone());
        }
        self.wait_until(REQUESTS_MAX - 1)?;
        let name = format!("{DATA}/{:010}-{checksum}", self.round);
        let bytes = content.len() as u64;
        self.in_flight.push_back((self.store.put(&name, content), bytes));
        self.usable.insert(checksum, name.clone());
        Ok(name)
    }

    /// Waits until the store has all objects.
    pub(super) fn finish(mut self) -> Result<(), Failure> {
        self.wait_until(0)
    }

    fn wait_until(&mut self, in_flight_max: usize) -> Result<(), Failure> {
        while self.in_flight.len() > in_flight_max
            && let Some((request, bytes)) = self.in_flight.pop_front()
        {
            self.store.wait(request)?;
            self.progress.inc(bytes);
        }
        Ok(())
    }
}

impl Drop for Uploads<'_> {
    fn drop(&mut self) {
        self.in_flight.iter().for_each(|(request, _)| request.abort());
    }
}
