//! Producers of transactions as processes, and what each of them was told.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

/// How the local transaction of a number ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Local {
    /// Its message is to be delivered.
    Succeeds,
    /// Nobody may ever get its message.
    Fails,
}

/// See [`Local`].
pub fn local(number: u64) -> Local {
    if number % 3 == 1 { Local::Fails } else { Local::Succeeds }
}

/// Numbers of transactions, by what producers were told.
#[derive(Debug, Default, Clone)]
pub struct Told {
    /// The half message is stored.
    pub begun: BTreeSet<u64>,
    /// The message is delivered.
    pub committed: BTreeSet<u64>,
    /// The message is dropped.
    pub rolled_back: BTreeSet<u64>,
}

impl Told {
    /// What was said in all.
    pub fn count(&self) -> usize {
        self.begun.len() + self.committed.len() + self.rolled_back.len()
    }

    fn note(&mut self, line: &str) {
        // A line that a kill cut off says nothing: the next word is missing, or shorter than it was.
        let Some((what, number)) = line.split_once(' ') else { return };
        let Ok(number) = number.parse() else { return };
        match what {
            "begun" => self.begun.insert(number),
            "committed" => self.committed.insert(number),
            "rolled" => self.rolled_back.insert(number),
            _ => false,
        };
    }
}

/// A producer in a process of its own; killed when it is dropped.
#[derive(Debug)]
pub struct TransactionProducer {
    child: Child,
    reader: Option<std::thread::JoinHandle<()>>,
}

impl TransactionProducer {
    /// Starts `ringmq-test-transactions`, which numbers its transactions from `first` on.
    pub fn start(namesrv: &str, first: u64, tasks: u32, told: &Arc<Mutex<Told>>) -> Self {
        let mut command = Command::new(crate::server::example("ringmq-test-transactions"));
        command.args([namesrv, &first.to_string(), &tasks.to_string()]);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a process starts");
        let stdout = child.stdout.take().expect("piped");
        let told = Arc::clone(told);
        let reader = std::thread::spawn(move || {
            let mut lines = BufReader::new(stdout);
            let mut line = String::new();
            while lines.read_line(&mut line).is_ok_and(|bytes| bytes > 0) {
                if let Some(whole) = line.strip_suffix('\n') {
                    told.lock().expect("not poisoned").note(whole);
                }
                line.clear();
            }
        });
        TransactionProducer { child, reader: Some(reader) }
    }
}

impl Drop for TransactionProducer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if let Some(reader) = self.reader.take() {
            let _ = reader.join();
        }
    }
}
