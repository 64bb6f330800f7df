//! Members of a consumer group as processes, and what each of them did when.

use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex};

/// Broker, queue, offset.
pub type BrokerQueueOffset = (String, u32, u64);

/// The clock of [`ListenerCall`], ns: all processes of a machine share it.
pub fn monotonic_now_ns() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    u64::try_from(now.tv_sec * 1_000_000_000 + now.tv_nsec).expect("it counts from the start")
}

/// A message that a member's listener was called with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerCall {
    /// Where the message is stored.
    pub location: BrokerQueueOffset,
    /// Its body in hexadecimal.
    pub body: String,
    /// When the listener was called, on the clock that all processes of a machine share, ns.
    pub started_ns: u64,
    /// When the listener returned. `None`: it is still running, or the member died in it.
    pub ended_ns: Option<u64>,
}

/// A member of a group in a process of its own; killed when it is dropped.
#[derive(Debug)]
pub struct ConsumerProcess {
    child: Child,
    stdin: Option<ChildStdin>,
    deliveries: Arc<Mutex<Vec<ListenerCall>>>,
    reader: Option<std::thread::JoinHandle<()>>,
}

impl ConsumerProcess {
    /// Starts `ringmq-test-consumer` with these arguments.
    pub fn start(args: &[&str]) -> ConsumerProcess {
        let mut command = Command::new(ringmq_test_kit::example("ringmq-test-consumer"));
        command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("a process starts");
        let stdin = child.stdin.take();
        let stdout = child.stdout.take().expect("piped");
        let deliveries: Arc<Mutex<Vec<ListenerCall>>> = Arc::default();
        let sink = Arc::clone(&deliveries);
        let reader = std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                record_output_line(&mut sink.lock().expect("not poisoned"), &line);
            }
        });
        ConsumerProcess { child, stdin, deliveries, reader: Some(reader) }
    }

    /// The deliveries to this member so far, in order.
    pub fn deliveries(&self) -> Vec<ListenerCall> {
        self.deliveries.lock().expect("not poisoned").clone()
    }

    /// Whether any message was delivered to this member.
    pub fn has_deliveries(&self) -> bool {
        !self.deliveries.lock().expect("not poisoned").is_empty()
    }

    /// Whether neither [`ConsumerProcess::kill`] nor [`ConsumerProcess::close`] was called.
    pub fn is_alive(&self) -> bool {
        self.reader.is_some()
    }

    /// Kills the process with SIGKILL. The deliveries that it has printed are still recorded.
    pub fn kill(&mut self) {
        self.child.kill().expect("it was ours");
        self.child.wait().expect("it was ours");
        self.join_output_reader();
    }

    /// Signals the member to leave its group; [`ConsumerProcess::close`] waits for it.
    pub fn request_leave(&mut self) {
        drop(self.stdin.take());
    }

    /// Leaves the group gracefully, and waits for the process to exit.
    pub fn close(&mut self) {
        self.request_leave();
        let status = self.child.wait().expect("it was ours");
        assert!(status.success(), "a member left with {status}");
        self.join_output_reader();
    }

    fn join_output_reader(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.join().expect("lines are read");
        }
    }
}

impl Drop for ConsumerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Records a line of the member's output: `> broker queue offset ns body` when a listener is
/// called, `< broker queue offset ns` when it returns. A line that a kill has truncated is ignored.
fn record_output_line(deliveries: &mut Vec<ListenerCall>, line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    let [sign, broker, queue, offset, at_ns, ref rest @ ..] = words[..] else { return };
    let (Ok(queue), Ok(offset), Ok(at_ns)) = (queue.parse(), offset.parse(), at_ns.parse()) else {
        return;
    };
    let location = (broker.to_owned(), queue, offset);
    match (sign, rest) {
        (">", [body]) => {
            let body = (*body).to_owned();
            deliveries.push(ListenerCall { location, body, started_ns: at_ns, ended_ns: None });
        }
        ("<", []) => {
            let open = deliveries.iter_mut().rev().find(|one| one.location == location);
            open.expect("what ends began").ended_ns = Some(at_ns);
        }
        _ => {}
    }
}
