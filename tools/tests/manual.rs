//! The commands of the tutorial and of some other pages print what these pages show.
//!
//! A page's `console` blocks run from first to last in one bash, in a new directory. Blocks in
//! other languages do not run, but a `toml` block is saved as `cluster.toml`. In a `console` block:
//!
//! - A line that starts with `$ ` is a command. The lines after it are its stdout and stderr.
//! - `$ ringmq dev` starts a new cluster on free ports, which the following commands use. If its
//!   banner suggests a process to kill, `$PID` is that process.
//! - A command must succeed, unless the next one is `echo $?`.
//! - `...` stands for any text within a line, and alone on a line for any number of lines.
//! - Ids, timestamps, ports, rates and short durations are compared by shape. Spacing is ignored.
//! - After the line `<!-- test: repeat -->`, each command of the next block is repeated until its
//!   output matches. That is for read-only commands that observe an asynchronous change.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use ringmq_test_kit::{ServerProcess, Signal, binary};
use rustix::process::{Pid, kill_process_group};

use crate::support::{banner_value, dev_namesrv, start_dev, stop_cleanly, temp_dir};

const REPEAT_MARKER: &str = "<!-- test: repeat -->";
/// In a command, this stands for the HTTP API of the page's cluster.
const HTTP_API: &str = "http://127.0.0.1:8083/v1";
/// The shell prints this after each command, followed by the exit code.
const END_MARKER: &str = "end-of-command:";
/// Timeout for one command, and for all repetitions of one.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn the_tutorial_works_as_printed() {
    run_commands_of_doc_page("docs/start/tutorial.md");
}

#[test]
fn the_command_line_page_works_as_printed() {
    run_commands_of_doc_page("docs/start/command-line.md");
}

#[test]
fn the_apply_page_works_as_printed() {
    run_commands_of_doc_page("docs/operating/apply.md");
}

#[test]
fn the_http_page_works_as_printed() {
    // `cargo test` needs only Rust and a C compiler. `.ci/run` installs these.
    let is_missing = |tool: &&str| Command::new(tool).arg("--version").output().is_err();
    if let Some(tool) = ["curl", "jq"].into_iter().find(is_missing) {
        return ringmq_test_support::output::report_missing_tool(tool);
    }
    run_commands_of_doc_page("docs/clients/http.md");
}

#[test]
fn only_values_that_vary_are_ignored() {
    let same = [
        ("a   b\n", "a b\n\n"),
        ("at 127.0.0.1:9876, ok", "at 127.0.0.1:40123, ok"),
        ("01a2b3c4-d5e6-7000-8000-0123456789ab", "ffa2b3c4-d5e6-7000-8000-ba9876543210"),
        ("2026-01-31T12:00:05.250Z", "2027-02-01T01:02:03.004Z"),
        ("waited 830ms (1.5s)", "waited 1m 2s (20ms)"),
        ("in 0.01 s, 111/s", "in 1.24 s, 1/s"),
        ("a ... c\n...\nz", "a b b c\nx\ny\nz"),
        ("a\n...", "a"),
    ];
    for (expected, actual) in same {
        assert!(output_matches(expected, actual), "{expected:?} {actual:?}");
    }
    let different = [
        ("lag 2", "lag 3"),
        ("kept 3d", "kept 7d"),
        ("830ms", "-"),
        ("a", "a\nb"),
        ("a\nb", "b\na"),
        ("a ... c", "a b\nc"),
        ("...\nz", "y"),
        ("", "error"),
    ];
    for (expected, actual) in different {
        assert!(!output_matches(expected, actual), "{expected:?} {actual:?}");
    }
}

/// A command of a page, with the output that the page shows.
struct DocumentedCommand {
    line: usize,
    command: String,
    expected_output: String,
    may_be_retried: bool,
}

/// Runs all commands of a page, and reports every difference.
fn run_commands_of_doc_page(page: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page);
    let text = std::fs::read_to_string(path).unwrap();
    let steps = parse_commands(&text);
    assert!(steps.first().is_some_and(|step| step.command == "ringmq dev"), "{page}: no cluster");
    let dir = temp_dir();
    if let Some((file, _)) = text.split_once("```toml\n").and_then(|it| it.1.split_once("```")) {
        std::fs::write(dir.path().join("cluster.toml"), file).unwrap();
    }
    let mut cluster: Option<ServerProcess> = None;
    let mut shell = BashSession::start(dir.path());
    let mut differences = String::new();
    for (index, step) in steps.iter().enumerate() {
        let location = format!("{page}:{}: $ {}", step.line, step.command);
        let may_fail = steps.get(index + 1).is_some_and(|next| next.command == "echo $?");
        let is_right = |(actual, code): &(String, i32)| {
            (*code == 0 || may_fail) && output_matches(&step.expected_output, actual)
        };
        let mut run = |command: &str| {
            shell.run(command).unwrap_or_else(|output| {
                panic!(
                    "{differences}\n{location}\ndid not end within {COMMAND_TIMEOUT:?}:\n{output}"
                )
            })
        };
        let result = if let Some(options) = step.command.strip_prefix("ringmq dev") {
            cluster.take().inspect(|dev| stop_cleanly(dev, Signal::INT));
            let dev = cluster.insert(start_dev(dir.path(), &format!("--shards 2 {options}")));
            let pid = banner_value(dev, "kill -9 ").unwrap_or_default();
            run(&format!("export NAMESRV_ADDR={} PID={pid}", dev_namesrv(dev)));
            (normalized_banner(dev), 0)
        } else {
            let api = banner_value(cluster.as_ref().unwrap(), "HTTP API");
            let command = step.command.replace(HTTP_API, &api.unwrap());
            let started_at = Instant::now();
            loop {
                let result = run(&command);
                if is_right(&result)
                    || !step.may_be_retried
                    || started_at.elapsed() > COMMAND_TIMEOUT
                {
                    break result;
                }
                std::thread::park_timeout(Duration::from_millis(50));
            }
        };
        if !is_right(&result) {
            let expected = &step.expected_output;
            let (actual, code) = result;
            differences +=
                &format!("\n{location}\n--- expected\n{expected}--- actual, exit {code}\n{actual}");
        }
    }
    assert!(differences.is_empty(), "{differences}");
    stop_cleanly(&cluster.unwrap(), Signal::INT);
}

/// The startup banner as a user sees it, who has `ringmq` on the path and uses the default port.
fn normalized_banner(dev: &ServerProcess) -> String {
    let (option, banner) = (format!(" --namesrv {}", dev_namesrv(dev)), dev.stdout());
    let lines = banner.lines().map(|line| match line.split_once(&option) {
        Some((program, arguments)) => {
            let input = program.split_once(" | ").map(|(input, _)| format!("{input} |"));
            format!("{} ringmq{arguments}\n", input.as_deref().unwrap_or(" "))
        }
        None => format!("{line}\n"),
    });
    lines.collect()
}

fn parse_commands(page: &str) -> Vec<DocumentedCommand> {
    let mut steps: Vec<DocumentedCommand> = Vec::new();
    let mut repeats = false;
    let mut lines = (1..).zip(page.lines());
    while let Some((_, text)) = lines.next() {
        repeats |= text == REPEAT_MARKER;
        if text.trim() != "```console" {
            continue;
        }
        for (line, text) in lines.by_ref().take_while(|(_, text)| text.trim() != "```") {
            if let Some(command) = text.trim_start().strip_prefix("$ ") {
                steps.push(DocumentedCommand {
                    line,
                    command: command.to_owned(),
                    expected_output: String::new(),
                    may_be_retried: repeats,
                });
            } else {
                let step = steps.last_mut().expect("a block starts with a command");
                step.expected_output += &format!("{text}\n");
            }
        }
        repeats = false;
    }
    steps
}

/// A bash that keeps its variables from one command to the next.
struct BashSession {
    child: Child,
    lines: Receiver<String>,
    last_exit_code: i32,
}

impl BashSession {
    fn start(dir: &Path) -> BashSession {
        let inherited = std::env::var_os("PATH").unwrap_or_default();
        let program_dir = binary("ringmq").parent().unwrap().to_owned();
        let path = std::env::join_paths(
            [program_dir].into_iter().chain(std::env::split_paths(&inherited)),
        );
        let (output, writer) = std::io::pipe().unwrap();
        let child = Command::new("bash")
            .args(["--norc", "-o", "pipefail"])
            // The settings of whoever runs the test must not apply.
            .env_clear()
            .env("PATH", path.unwrap())
            .env("HOME", dir)
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(writer.try_clone().unwrap())
            .stderr(writer)
            .process_group(0)
            .spawn()
            .expect("bash is installed");
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            let mut lines = BufReader::new(output).lines().map_while(Result::ok);
            lines.try_for_each(|line| sender.send(line))
        });
        BashSession { child, lines, last_exit_code: 0 }
    }

    /// Returns the output and the exit code, or the output so far if the command does not end.
    fn run(&mut self, command: &str) -> Result<(String, i32), String> {
        // The subshell restores `$?`, and the redirection hides the script from the command.
        let script = format!(
            "(exit {})\n{{ {command}\n}} </dev/null\necho \"{END_MARKER}$?\"\n",
            self.last_exit_code
        );
        self.child.stdin.as_mut().unwrap().write_all(script.as_bytes()).unwrap();
        let started_at = Instant::now();
        let mut output = String::new();
        while let Ok(line) =
            self.lines.recv_timeout(COMMAND_TIMEOUT.saturating_sub(started_at.elapsed()))
        {
            if let Some((rest, code)) = line.split_once(END_MARKER) {
                self.last_exit_code = code.parse().unwrap();
                return Ok((output + rest, self.last_exit_code));
            }
            output += &format!("{line}\n");
        }
        Err(output)
    }
}

impl Drop for BashSession {
    fn drop(&mut self) {
        // The process group has the shell and the commands that it runs in the background.
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }
}

fn output_matches(expected: &str, actual: &str) -> bool {
    let normalize = |text: &str| -> Vec<String> {
        text.lines().map(normalize_line).filter(|line| !line.is_empty()).collect()
    };
    lines_match(&normalize(expected), &normalize(actual))
}

fn lines_match(expected: &[String], actual: &[String]) -> bool {
    match (expected, actual) {
        ([], _) => actual.is_empty(),
        ([any, rest @ ..], _) if any == "..." => {
            (0..=actual.len()).any(|skipped| lines_match(rest, &actual[skipped..]))
        }
        ([line, rest @ ..], [first, others @ ..]) => {
            line_matches(line, first) && lines_match(rest, others)
        }
        (_, []) => false,
    }
}

fn line_matches(expected: &str, actual: &str) -> bool {
    let Some((start, rest)) = expected.split_once("...") else { return expected == actual };
    actual.strip_prefix(start).is_some_and(|actual| {
        (0..=actual.len()).filter_map(|at| actual.get(at..)).any(|end| line_matches(rest, end))
    })
}

/// A line with single spaces, and with placeholders for the values that differ from run to run.
fn normalize_line(line: &str) -> String {
    // In `0.01 s, 111/s`, a space precedes the unit.
    let line = line.replace(" s, ", "s, ");
    let words = line.split_whitespace().map(|word| {
        let value = word.trim_matches(|character| "\"(),.:;`".contains(character));
        let is_hex = |part: &str| part.len() >= 12 && part.chars().all(|c| c.is_ascii_hexdigit());
        let has_unit =
            |unit| value.strip_suffix(unit).is_some_and(|number| number.parse::<f64>().is_ok());
        if let Some((before, port)) = word.split_once("127.0.0.1:") {
            format!("{before}<address>{}", port.trim_start_matches(|c: char| c.is_ascii_digit()))
        } else if value.split(|character: char| !character.is_alphanumeric()).any(is_hex) {
            word.replace(value, "<id>")
        } else if value.parse::<jiff::Timestamp>().is_ok() {
            word.replace(value, "<time>")
        } else if ["µs", "ms", "s", "m"].into_iter().any(has_unit) {
            word.replace(value, "<duration>")
        } else if has_unit("/s") {
            word.replace(value, "<rate>")
        } else {
            word.to_owned()
        }
    });
    // A duration has one or two words: `830ms`, `5m 12s`.
    let line = words.collect::<Vec<_>>().join(" ");
    line.replace("<duration> <duration>", "<duration>")
}
