//! The names of the other brokers, which may have a deploy that this one has missed.
//!
//! A name server that has just started does not know who is offline. So a broker with functions keeps
//! the names in a file, one on each line.

use crate::directory::replace_file;
use anyhow::Context;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// A name is dropped when the name servers have not listed it in this many updates in a row. After
/// their restart, brokers take some seconds to register.
const UNLISTED_MAX: u32 = 10;

/// What the name servers list, and what they have listed earlier.
#[derive(Debug, Default)]
pub(super) struct Roster {
    file: Option<PathBuf>,
    names: BTreeSet<String>,
    /// What the file has, if it exists.
    stored: Option<BTreeSet<String>>,
    unlisted: u32,
    has_warned: bool,
}

impl Roster {
    pub(super) fn open(file: Option<PathBuf>) -> anyhow::Result<Roster> {
        let Some(path) = &file else { return Ok(Roster::default()) };
        let stored: Option<BTreeSet<String>> = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            read => {
                let text = read.with_context(|| format!("cannot read {}", path.display()))?;
                Some(text.split_whitespace().map(str::to_owned).collect())
            }
        };
        Ok(Roster { file, names: stored.clone().unwrap_or_default(), stored, ..Roster::default() })
    }

    pub(super) fn names(&self) -> &BTreeSet<String> {
        &self.names
    }

    /// These brokers do not return, unless another name server still lists them.
    pub(super) fn forget(&mut self, names: &BTreeSet<String>) {
        self.names.retain(|name| !names.contains(name));
    }

    /// Takes the list of the name servers. Others are dropped only if the broker needs nothing of them.
    pub(super) async fn update(&mut self, listed: BTreeSet<String>, has: Has) {
        let keeps = has.functions || self.stored.is_some();
        let is_shorter = !self.names.is_subset(&listed);
        self.unlisted = if is_shorter && has.all_deploys { self.unlisted + 1 } else { 0 };
        if !keeps || self.unlisted > UNLISTED_MAX {
            self.names.clear();
        }
        self.names.extend(listed);
        if keeps && self.stored.as_ref() != Some(&self.names) {
            self.store().await;
        }
    }

    async fn store(&mut self) {
        let Some(file) = self.file.clone() else { return };
        let text: String = self.names.iter().flat_map(|name| [name, "\n"]).collect();
        let written = tokio::task::spawn_blocking(move || replace_file(&file, &text)).await;
        match written.map_err(anyhow::Error::from).flatten() {
            Ok(()) => (self.stored, self.has_warned) = (Some(self.names.clone()), false),
            Err(_) if std::mem::replace(&mut self.has_warned, true) => {}
            Err(error) => {
                tracing::warn!("the names of the other brokers are not stored: {error:#}")
            }
        }
    }
}

/// What this broker has.
#[derive(Debug, Clone, Copy)]
pub(super) struct Has {
    pub(super) functions: bool,
    pub(super) all_deploys: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn names_outlast_a_restart_and_are_dropped_only_after_a_confirmation() {
        let folder = tempfile::tempdir().unwrap();
        let open = || Roster::open(Some(folder.path().join("peers"))).unwrap();
        let names = |text: &str| text.chars().map(String::from).collect::<BTreeSet<_>>();
        let mut roster = open();
        roster.update(names("abc"), Has { functions: false, all_deploys: true }).await;
        assert!(open().names().is_empty());
        roster.update(names("ab"), Has { functions: true, all_deploys: true }).await;
        assert_eq!(*roster.names(), names("abc"));
        for (all_deploys, expected) in [(false, "abc"), (true, "a")] {
            roster = open();
            for _ in 0..=UNLISTED_MAX {
                roster.update(names("a"), Has { functions: false, all_deploys }).await;
            }
            assert_eq!(*open().names(), names(expected));
        }
    }
}
