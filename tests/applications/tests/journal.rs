//! The journal of one application: a file to which its instances and the test append lines.
//!
//! Each line is one write, so the file orders the events of all processes, and survives SIGKILL.
//! Timestamps and the client's log lines are for people; the oracle uses only the order.
//! The programs in `tests/interop/applications` write the same lines.

use crate::canary::CanaryCommand;
use crate::deployment::Member;
use ringmq::ErrorKind;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::time::UNIX_EPOCH;

/// The instance of a pair that has the plan's `mishap`, `fault` and `ending`.
pub(crate) const FIRST_INSTANCE: usize = 0;
/// The instance that joins it or succeeds it.
pub(crate) const SECOND_INSTANCE: usize = 1;

/// An instance and what happened to it.
pub(crate) type JournalEntry = (usize, AppEvent);

/// Something that happened to an instance. Input messages are named by their number, and output
/// messages by an id for each send.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppEvent {
    /// `listen` or `build` has returned.
    Subscribed,
    /// The same for a client whose filter may not have reached the brokers yet.
    Listening,
    /// A call of the handler, with one message or a batch.
    Began(Vec<u64>),
    /// The call with these messages will outlast a rebalance or the listener timeout.
    Lingers(Vec<u64>),
    Ended(Vec<u64>, HandlerOutcome),
    Polled(Vec<u64>),
    /// The queue of this message is paused.
    Paused(u64),
    Resumed,
    /// The instance stops before it has processed all records of its last poll.
    Interrupted,
    /// `commit` returned `Ok` after these messages were processed.
    Committed(Vec<u64>),
    Acked(u64),
    Enqueued(u64),
    Sent(u64),
    SendFailed {
        id: u64,
        maybe_stored: bool,
        error: String,
    },
    Recalled(u64),
    /// Any other call of the client failed.
    Failed(String),
    Panicked(String),
    /// The poison message ends the process.
    Crashing,
    Closing,
    Closed(Result<(), String>),
    /// A thread that only sleeps woke up late, or a send of a canary release was slow.
    Stalled,

    // The test writes the remaining events.
    Started(Member),
    /// These messages are about to be sent with a tag that narrow filters reject.
    TaggedNew(Vec<u64>),
    /// Every call fails from here on, or no longer.
    Outage(bool),
    /// What `ringmq` has printed for a command of an operator.
    Command(String),
    /// `ringmq group pop` has printed this message without an acknowledgement, which takes an attempt.
    Popped(u64),
    /// `ringmq dlq retry` is about to run for these dead letters.
    Retrying(Vec<u64>),
    CanaryBegan(CanaryCommand),
    /// Whether the command has succeeded.
    CanaryEnded(CanaryCommand, bool),
    /// The running command has warned that it was too slow to keep the two groups apart.
    CanaryOverlapped,
    /// The brokers have begun to move a queue.
    Moving(Result<(), String>),
    FaultBegan,
    FaultEnding,
    Killing,
    Exited,
    /// What the brokers report next is no older than this entry.
    Querying,
    /// The committed offset of each queue.
    Offsets(Vec<u64>),
    /// The dead letters that are not handled.
    DeadLetters(Vec<u64>),
    /// All messages are sent, and the group has no lag and no retries.
    Drained,
    /// The ids in each queue of the output topic.
    Stored(Vec<Vec<u64>>),
    GaveUp(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HandlerOutcome {
    Processed,
    Failed,
    Cancelled,
}

/// The test's handle of the journal file, with the entries read so far.
pub(crate) struct AppJournal {
    pub(crate) file: File,
    pub(crate) entries: Vec<JournalEntry>,
    reader: BufReader<File>,
    line: String,
}

/// An error as the journal has it: its kind, then its text.
pub(crate) fn describe_error(error: &ringmq::Error) -> String {
    format!("{:?}: {error}", error.kind())
}

impl AppEvent {
    pub(crate) fn send_failed(id: u64, error: &ringmq::Error) -> AppEvent {
        let maybe_stored = matches!(error.kind(), ErrorKind::Unknown | ErrorKind::StoredWeaker);
        AppEvent::SendFailed { id, maybe_stored, error: describe_error(error) }
    }

    pub(crate) fn append(&self, instance: usize, mut file: impl Write) {
        let ms = UNIX_EPOCH.elapsed().unwrap().as_millis();
        let time = format!("{:02}:{:02}.{:03}", ms / 60_000 % 60, ms / 1000 % 60, ms % 1000);
        let line = serde_json::to_string(&(time, instance, self)).unwrap() + "\n";
        file.write_all(line.as_bytes()).unwrap();
    }
}

impl AppJournal {
    pub(crate) fn create(path: &Path) -> AppJournal {
        let file = File::options().append(true).create_new(true).open(path).unwrap();
        let reader = BufReader::new(File::open(path).unwrap());
        AppJournal { file, entries: Vec::new(), reader, line: String::new() }
    }

    pub(crate) fn record(&mut self, instance: usize, event: AppEvent) {
        event.append(instance, &self.file);
        self.read_new_entries();
    }

    /// Reads the lines that are new and complete.
    pub(crate) fn read_new_entries(&mut self) {
        while self.reader.read_line(&mut self.line).unwrap() > 0 && self.line.ends_with('\n') {
            // SIGKILL can cut a write at a page boundary. The next entry then ends that line.
            let mut starts = self.line.match_indices("[\"");
            let entry = starts.find_map(|(at, _)| serde_json::from_str(&self.line[at..]).ok());
            self.entries.extend(entry.map(|it: (String, usize, AppEvent)| (it.1, it.2)));
            self.line.clear();
        }
    }

    pub(crate) fn events(&self) -> impl Iterator<Item = &AppEvent> {
        self.entries.iter().map(|(_, event)| event)
    }
}
