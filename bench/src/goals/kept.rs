//! Results as files: `bench/results/NAME.json`, with every round.

use std::path::Path;

use ringmq_load::environment::Environment;
use ringmq_load::json::{read_json, write_json};
use serde::{Deserialize, Serialize};

use super::Results;
use super::subjects::{SUBJECTS, Subject};

/// One of the files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Kept {
    /// The command that measured it.
    pub command: String,
    /// The commit that was measured; with a `+` if files were changed.
    pub commit: String,
    /// When it ended.
    pub measured_at_ms: u64,
    /// The machine.
    pub environment: Environment,
    /// The figures.
    #[serde(rename = "outcome")]
    pub results: Results,
}

impl Subject {
    fn file(&self) -> String {
        format!("{}.json", self.name)
    }

    /// Writes its file.
    pub fn keep(&self, directory: &Path, kept: &Kept) -> anyhow::Result<()> {
        write_json(directory, &self.file(), kept)
    }
}

/// The results of all subjects that have a file.
pub fn read_all(directory: &Path) -> anyhow::Result<Vec<(&'static Subject, Kept)>> {
    let with_file = |subject: &&Subject| directory.join(subject.file()).exists();
    let read =
        |subject: &'static Subject| Ok((subject, read_json(&directory.join(subject.file()))?));
    SUBJECTS.iter().filter(with_file).map(read).collect()
}
