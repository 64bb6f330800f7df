//! Results as files: `bench/results/NAME.json`, with every round.

use std::path::Path;

use ringmq_load::environment::HostEnvironment;
use ringmq_load::json::{read_json, write_json};
use serde::{Deserialize, Serialize};

use super::GoalBenchmarkResults;
use super::subjects::{GoalBenchmarkDefinition, SUBJECTS};

/// The content of a result file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SavedRun {
    /// The command line of the run.
    pub command: String,
    /// The commit that was measured; with a `+` if files were changed.
    pub commit: String,
    /// When the run ended.
    pub measured_at_ms: u64,
    /// The machine.
    pub environment: HostEnvironment,
    /// The measurements.
    #[serde(rename = "outcome")]
    pub results: GoalBenchmarkResults,
}

impl GoalBenchmarkDefinition {
    fn file_name(&self) -> String {
        format!("{}.json", self.name)
    }

    /// Writes the subject's result file.
    pub fn save(&self, directory: &Path, saved: &SavedRun) -> anyhow::Result<()> {
        write_json(directory, &self.file_name(), saved)
    }
}

/// The results of all subjects that have a file.
pub fn read_all(
    directory: &Path,
) -> anyhow::Result<Vec<(&'static GoalBenchmarkDefinition, SavedRun)>> {
    let with_file =
        |subject: &&GoalBenchmarkDefinition| directory.join(subject.file_name()).exists();
    let read = |subject: &'static GoalBenchmarkDefinition| {
        Ok((subject, read_json(&directory.join(subject.file_name()))?))
    };
    SUBJECTS.iter().filter(with_file).map(read).collect()
}
