//! Transactional producers as processes, and which of their requests were acknowledged.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

/// The outcome of a producer's local transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalOutcome {
    /// Its message is to be delivered.
    Succeeds,
    /// Nobody may ever get its message.
    Fails,
}

/// The outcome of the local transaction with this number: every third fails.
pub fn local_outcome(number: u64) -> LocalOutcome {
    if number % 3 == 1 { LocalOutcome::Fails } else { LocalOutcome::Succeeds }
}

/// Numbers of transactions, by the step that was acknowledged to their producers.
#[derive(Debug, Default, Clone)]
pub struct TransactionJournal {
    /// The half message is stored.
    pub half_stored: BTreeSet<u64>,
    /// The commit was acknowledged.
    pub committed: BTreeSet<u64>,
    /// The rollback was acknowledged.
    pub rolled_back: BTreeSet<u64>,
}

impl TransactionJournal {
    /// The total number of acknowledged steps.
    pub fn count(&self) -> usize {
        self.half_stored.len() + self.committed.len() + self.rolled_back.len()
    }

    fn record_line(&mut self, line: &str) {
        // A line that a kill has truncated must not count: its number is missing or incomplete.
        let Some((step, number)) = line.split_once(' ') else { return };
        let Ok(number) = number.parse() else { return };
        match step {
            "begun" => self.half_stored.insert(number),
            "committed" => self.committed.insert(number),
            "rolled" => self.rolled_back.insert(number),
            _ => false,
        };
    }
}

/// A producer in a process of its own; killed when it is dropped.
#[derive(Debug)]
pub struct TransactionProducerProcess {
    child: Child,
    reader: Option<std::thread::JoinHandle<()>>,
}

impl TransactionProducerProcess {
    /// Starts `ringmq-test-transactions`, which numbers its transactions from `first` on.
    pub fn start(
        namesrv: &str,
        first: u64,
        tasks: u32,
        journal: &Arc<Mutex<TransactionJournal>>,
    ) -> Self {
        let mut command = Command::new(ringmq_test_kit::example("ringmq-test-transactions"));
        command.args([namesrv, &first.to_string(), &tasks.to_string()]);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a process starts");
        let stdout = child.stdout.take().expect("piped");
        let journal = Arc::clone(journal);
        let reader = std::thread::spawn(move || {
            let mut lines = BufReader::new(stdout);
            let mut line = String::new();
            while lines.read_line(&mut line).is_ok_and(|bytes| bytes > 0) {
                if let Some(complete) = line.strip_suffix('\n') {
                    journal.lock().expect("not poisoned").record_line(complete);
                }
                line.clear();
            }
        });
        TransactionProducerProcess { child, reader: Some(reader) }
    }
}

impl Drop for TransactionProducerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if let Some(reader) = self.reader.take() {
            let _ = reader.join();
        }
    }
}
