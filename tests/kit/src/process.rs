//! A program that a test has started: its output, its signals and its end. It is killed when it is
//! dropped, and fails the test if it has panicked.

use crate::wait::{eventually, eventually_ok};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long the end of a killed program's log may take. A child of its own may keep the pipe open.
const LOG_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A server, or any program that runs beside the test. Its methods concern its latest run.
#[derive(Debug)]
pub struct ServerProcess {
    name: String,
    runs: Mutex<Vec<ProcessRun>>,
    is_quiet: AtomicBool,
}

#[derive(Debug)]
struct ProcessRun {
    child: Child,
    stdout: CapturedOutput,
    stderr: CapturedOutput,
    /// The test has killed or stopped it, or has waited for its end.
    is_ended: bool,
}

/// A pipe that is read all the time, because a full one would stop the program.
#[derive(Debug)]
struct CapturedOutput {
    text: Arc<Mutex<String>>,
    reader: Option<JoinHandle<()>>,
}

impl CapturedOutput {
    fn start(pipe: impl Read + Send + 'static, echo_as: Option<String>) -> CapturedOutput {
        let text = Arc::<Mutex<String>>::default();
        let sink = Arc::clone(&text);
        let reader = std::thread::spawn(move || {
            for line in BufReader::new(pipe).split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line);
                echo_as.iter().for_each(|name| eprintln!("[{name}] {line}"));
                lock(&sink).extend([&line, "\n"]);
            }
        });
        CapturedOutput { text, reader: Some(reader) }
    }

    fn is_closed(&self) -> bool {
        self.reader.as_ref().is_none_or(JoinHandle::is_finished)
    }

    fn read_to_end(&mut self) -> String {
        drop(self.reader.take().map(JoinHandle::join));
        lock(&self.text).clone()
    }
}

impl ServerProcess {
    pub(crate) fn new(name: &str) -> ServerProcess {
        ServerProcess { name: name.to_owned(), runs: Mutex::default(), is_quiet: false.into() }
    }

    /// Runs a command, and waits for its ready line. If it exits first, the error has its status
    /// and its standard error.
    pub fn try_run(name: &str, command: Command) -> Result<ServerProcess, String> {
        let process = ServerProcess::spawn(name, command)?;
        process.wait_until_ready().map(|()| process)
    }

    /// Runs a command, and does not wait.
    pub fn spawn(name: &str, command: Command) -> Result<ServerProcess, String> {
        let process = ServerProcess::new(name);
        process.launch(command).map(|()| process)
    }

    pub(crate) fn launch(&self, mut command: Command) -> Result<(), String> {
        assert!(!self.is_started(), "{} runs already", self.name);
        // A server reads RINGMQ_* as settings, which the tests' own variables are not.
        // RINGMQ_RUNTIME stays, so that all tests can run on either runtime.
        let is_test_variable = |key: &str| key.starts_with("RINGMQ_") && key != "RINGMQ_RUNTIME";
        for (key, _) in std::env::vars_os() {
            if key.to_str().is_some_and(is_test_variable)
                && command.get_envs().all(|(explicit, _)| explicit != key)
            {
                command.env_remove(key);
            }
        }
        if !command.get_envs().any(|(key, level)| key == "RINGMQ_LOG" && level.is_some()) {
            command.env("RINGMQ_LOG", std::env::var_os("TEST_LOG").unwrap_or("warn".into()));
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| error.to_string())?;
        let echo_as = (!self.is_quiet.load(Ordering::Relaxed)).then(|| self.name.clone());
        let stdout = CapturedOutput::start(child.stdout.take().expect("piped"), None);
        let stderr = CapturedOutput::start(child.stderr.take().expect("piped"), echo_as);
        lock(&self.runs).push(ProcessRun { child, stdout, stderr, is_ended: false });
        Ok(())
    }

    /// Its name in the test's output.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its next runs do not copy their logs to the test's output.
    pub fn set_quiet(&self) {
        self.is_quiet.store(true, Ordering::Relaxed);
    }

    fn with_run<T>(&self, work: impl FnOnce(&mut ProcessRun) -> T) -> T {
        work(lock(&self.runs).last_mut().unwrap_or_else(|| panic!("{} never ran", self.name)))
    }

    /// Whether it was started, and the test has not ended it. It may have exited by itself.
    pub fn is_started(&self) -> bool {
        lock(&self.runs).last().is_some_and(|run| !run.is_ended)
    }

    /// Waits for its ready line. If it exits first, the error has its status and standard error.
    pub fn wait_until_ready(&self) -> Result<(), String> {
        if self.ready_line().is_some() {
            return Ok(());
        }
        let log = self.kill_and_read_log();
        Err(format!("{}: {log}", self.wait_for_status()))
    }

    fn ready_line(&self) -> Option<String> {
        eventually_ok(&format!("{} is ready", self.name), || {
            let is_closed = self.with_run(|run| run.stdout.is_closed());
            let line = self.stdout().lines().find(|it| it.starts_with("ready")).map(str::to_owned);
            if line.is_some() || is_closed { Ok(line) } else { Err(String::new()) }
        })
    }

    /// The value of `key=value` in the ready line.
    pub fn ready_line_value(&self, key: &str) -> String {
        let (prefix, ready) = (format!("{key}="), self.ready_line().unwrap_or_default());
        let found = ready.split_whitespace().find_map(|word| word.strip_prefix(&prefix));
        found.unwrap_or_else(|| panic!("{} says no {key}: {ready}", self.name)).to_owned()
    }

    /// The address of a listener in the ready line, such as `grpc`, `mqtt` or `http`.
    pub fn address_of(&self, listener: &str) -> SocketAddr {
        self.ready_line_value(listener).parse().expect("an address")
    }

    /// The address at which the server listens.
    pub fn address(&self) -> SocketAddr {
        self.address_of("listen")
    }

    /// What it has written to standard output so far.
    pub fn stdout(&self) -> String {
        self.with_run(|run| lock(&run.stdout.text).clone())
    }

    /// What it has written to standard error so far.
    pub fn log(&self) -> String {
        self.with_run(|run| lock(&run.stderr.text).clone())
    }

    /// What all its runs have written to standard error.
    pub fn logs_of_all_runs(&self) -> String {
        lock(&self.runs).iter().map(|run| lock(&run.stderr.text).clone()).collect()
    }

    /// Waits until its standard output or error has this text.
    pub fn wait_for_output(&self, text: &str) {
        eventually_ok(text, || {
            let printed = self.stdout() + &self.log();
            if printed.contains(text) { Ok(()) } else { Err(printed) }
        });
    }

    /// Sends a GET to the server's HTTP port. Returns the status and the body.
    pub fn http_get(&self, path: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.address_of("http")).expect("it serves HTTP");
        let request = format!("GET {path} HTTP/1.1\r\nHost: tests\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("it reads");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("it answers in text");
        let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        (status.expect("a status"), body.to_owned())
    }

    /// The sum of a metric over its labels.
    pub fn metric(&self, name: &str) -> f64 {
        sum_of_metric(&self.http_get("/metrics").1, name, "")
    }

    /// The sum of a metric's samples whose labels contain this text, such as `reason="expired"`.
    pub fn metric_with(&self, name: &str, labels: &str) -> f64 {
        sum_of_metric(&self.http_get("/metrics").1, name, labels)
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.with_run(|run| run.child.id())
    }

    /// Sends a signal, and does not wait for its effect.
    pub fn signal(&self, signal: Signal) {
        assert!(self.is_started(), "{} has ended", self.name);
        kill_process(self.with_run(|run| Pid::from_child(&run.child)), signal).expect("it runs");
    }

    /// Sends SIGSTOP: connections are still accepted, but get no response.
    pub fn freeze(&self) {
        assert!(self.is_started(), "{} has ended", self.name);
        self.with_run(|run| crate::wait::freeze(&run.child));
    }

    /// Resumes a frozen server with SIGCONT.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGTERM, without waiting for the exit.
    pub fn send_sigterm(&self) {
        self.signal(Signal::TERM);
    }

    /// SIGKILL, without waiting for the end.
    pub fn send_kill(&self) {
        // It may have ended by itself.
        self.with_run(|run| drop(run.child.kill()));
    }

    /// kill -9, unless it has ended, and waits until it is gone.
    pub fn kill(&self) {
        self.send_kill();
        self.wait_for_status();
    }

    /// [`ServerProcess::kill`]. Returns all that it wrote to standard error.
    pub fn kill_and_read_log(&self) -> String {
        self.kill();
        self.read_log_to_end()
    }

    /// All that it wrote to standard error. It must have ended.
    pub fn read_log_to_end(&self) -> String {
        self.with_run(|run| run.stderr.read_to_end())
    }

    /// All that it wrote to standard output. It must have ended.
    pub fn read_stdout_to_end(&self) -> String {
        self.with_run(|run| run.stdout.read_to_end())
    }

    /// Sends SIGTERM, waits for the exit, and returns the exit code.
    pub fn terminate(&self) -> Option<i32> {
        self.send_sigterm();
        self.wait_for_exit()
    }

    /// Waits for its exit, and returns the exit code.
    pub fn wait_for_exit(&self) -> Option<i32> {
        self.wait_for_status().code()
    }

    fn wait_for_status(&self) -> ExitStatus {
        let mut status = None;
        eventually(&format!("{} ends", self.name), || {
            self.with_run(|run| {
                status = run.child.try_wait().expect("it was ours");
                run.is_ended = status.is_some();
                run.is_ended
            })
        });
        status.expect("it has ended")
    }

    /// Whether the process has exited, except for threads that are blocked on a disk in the kernel.
    pub fn has_exited(&self) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/stat", self.pid()));
        let state = status.ok().and_then(|text| text.rsplit(") ").next()?.chars().next());
        state.is_none_or(|state| state == 'Z')
            || self.with_run(|run| !matches!(run.child.try_wait(), Ok(None)))
    }
}

impl Drop for ServerProcess {
    /// A panic in a task ends only its connection, which a client can take for a proper close.
    fn drop(&mut self) {
        // A broker probes io_uring in this thread, because glommio panics if it is denied a ring.
        let is_panic =
            |line: &&str| line.contains(" panicked at ") && !line.contains("'preflight'");
        if let Some(run) = lock(&self.runs).last_mut() {
            run.kill_and_drain_log();
        }
        let logs = self.logs_of_all_runs();
        if let Some(line) = logs.lines().find(is_panic)
            && !std::thread::panicking()
        {
            panic!("{} has panicked: {line}", self.name);
        }
    }
}

impl ProcessRun {
    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    fn kill_and_drain_log(&mut self) {
        self.kill();
        let killed = Instant::now();
        while !self.stderr.is_closed() && killed.elapsed() < LOG_DRAIN_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for ProcessRun {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The sum of a metric's samples whose labels contain this text.
pub fn sum_of_metric(metrics: &str, name: &str, labels: &str) -> f64 {
    let samples = metrics.lines().filter_map(|line| line.strip_prefix(name));
    let samples = samples.filter(|rest| rest.starts_with(['{', ' ']) && rest.contains(labels));
    samples.filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

/// A test that has panicked must still be able to end its processes.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
