//! The README's commands and the introductory Rust examples behave as documented.

use ringmq_test_kit::{
    CliCommand, Cluster, CommandOutput, ServerProcess, Signal, binary, eventually, example,
    run_checked, unshared_address,
};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

const README_EXAMPLE: &str = "ringmq-test-readme";
const CRATE_DOCS_EXAMPLE: &str = "ringmq-test-crate-docs";

fn run_example(name: &str, namesrv: &str) -> CommandOutput {
    CommandOutput::capture(Command::new(example(name)).arg(namesrv))
}

#[test]
fn the_examples_print_what_they_send_and_end_cleanly() {
    let cluster = Cluster::single().start();
    // Run twice: the second time, the topics and groups already exist.
    for _ in 0..2 {
        let CommandOutput { code, stdout, stderr } = run_example(README_EXAMPLE, cluster.namesrv());
        assert_eq!((code, stderr.as_str()), (Some(0), ""));
        let lines: Vec<&str> = stdout.lines().collect();
        assert!(lines[0].starts_with("sent to queue "), "{stdout}");
        assert_eq!(lines[1..], ["received hello"]);

        let CommandOutput { code, stdout, stderr } =
            run_example(CRATE_DOCS_EXAMPLE, cluster.namesrv());
        assert_eq!((code, stderr.as_str()), (Some(0), ""));
        // The listener prints asynchronously, so the order of lines varies.
        let lines: BTreeSet<&str> = stdout.lines().collect();
        assert!(lines.iter().any(|line| line.starts_with("stored at offset ")), "{stdout}");
        for line in ["bill a book", "audit a book", "ship a book"] {
            assert!(lines.contains(line), "{stdout}");
        }
        assert_eq!(lines.len(), 4, "{stdout}");
    }
    cluster.run(async |client| {
        for group in ["audit", "billing"] {
            let members = client.admin().describe_group(group).await.unwrap().members;
            assert!(members.is_empty(), "{group} was not left: {members:?}");
        }
    });
    cluster.shut_down();
}

#[test]
fn the_quickstart_of_the_readme_checks_every_message_and_cleans_up() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let quickstart = |directory: &Path| {
        let mut command = Command::new(binary("ringmq-quickstart"));
        command.args(["--count", "2000", "--in-flight", "4", "--calm", "0", "--dir"]);
        let output = CommandOutput::capture(command.arg(directory));
        (output.code, output.text())
    };
    let (code, text) = quickstart(dir.path());
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("2 000 acknowledged, 2 000 received: nothing lost"), "{text}");
    assert!(text.contains("cargo install --locked --path client/cli"), "{text}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

    let (code, text) = quickstart(&dir.path().join("missing"));
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("choose another directory with --dir"), "{text}");
}

#[test]
fn the_commands_that_dev_prints_work_as_printed() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let dev = CliCommand::new("dev --namesrv-port 0 --broker-port 0 --http-port 0");
    let dev = dev.current_dir(directory.path()).spawn();
    dev.wait_for_output("Ctrl-C stops");
    let banner = dev.stdout();
    assert!(banner.contains("topic produce demo"), "commands to paste: {banner}");
    assert!(banner.contains("\n  runtime "), "{banner}");
    // The line is `  broker       ADDRESS (N shards)`.
    let broker = banner.lines().find_map(|line| line.trim().strip_prefix("broker ")).unwrap();
    let address = broker.split_whitespace().next().unwrap();
    let text = CliCommand::new("topic ls").namesrv(address).output().stderr;
    assert!(text.contains("a name server?"), "{text}");
    let commands = banner.lines().skip_while(|line| *line != "In another terminal:").skip(1);
    let commands: Vec<&str> = commands.take_while(|line| !line.is_empty()).collect();
    assert_eq!(commands.len(), 3, "{banner}");
    let shell = |command| run_checked(Command::new("sh").args(["-c", command]).current_dir("/"));
    let printed: Vec<String> = commands.into_iter().map(shell).collect();
    assert!(printed[0].contains("demo"), "{}", printed[0]);
    assert_eq!(printed[1..], ["", "hello\n"]);
    assert_eq!(dev.terminate(), Some(0), "a clean stop");
}

/// Runs an example of `client/examples`, asserts that it succeeds, and returns its stdout lines.
fn example_output(name: &str, cluster: &Cluster) -> Vec<String> {
    let mut command = Command::new(example(name));
    let output =
        CommandOutput::capture(command.arg(cluster.namesrv()).current_dir(cluster.directory()));
    assert!(output.code == Some(0) && output.stderr.is_empty(), "{name}: {output:?}");
    output.stdout.lines().map(str::to_owned).collect()
}

/// Whether a process has a handler for SIGINT, which is signal 2.
fn has_sigint_handler(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    u64::from_str_radix(caught.trim(), 16).unwrap() & (1 << (2 - 1)) != 0
}

#[test]
fn the_client_examples_do_what_they_describe() {
    let cluster = Cluster::single().start();
    let printed = |name| example_output(name, &cluster);

    let lines = printed("order_service");
    for line in [
        "order 1: paid at attempt 1",
        "order 2: the bank does not answer",
        "order 2: paid at attempt 2",
        "order 3: paid at attempt 1",
    ] {
        assert!(lines.iter().any(|printed| printed == line), "{line} is not in {lines:?}");
    }

    let lines = printed("delayed_reminder");
    assert_eq!(lines[0], "cancelled: the meeting");
    assert!(lines[1].ends_with(" s: the tea is ready"), "{lines:?}");
    assert_eq!(lines.len(), 2, "{lines:?}");

    let lines = printed("ordered_by_customer");
    assert_eq!(lines.len(), 6, "{lines:?}");
    for customer in ["Ada: ", "Ben: "] {
        let steps: Vec<_> = lines.iter().filter_map(|line| line.strip_prefix(customer)).collect();
        assert_eq!(steps, ["signs up", "orders", "pays"]);
    }

    let lines = printed("transaction");
    let shipped: Vec<_> = lines.iter().filter(|line| line.ends_with(": shipped")).collect();
    assert_eq!(shipped, ["order 1: shipped", "order 3: shipped"], "{lines:?}");

    assert_eq!(printed("request_reply"), ["a book costs 12 EUR"]);
    assert_eq!(printed("sql_filter"), ["bicycle for 700"]);
    assert_eq!(printed("own_offsets"), ["offset 0: 10", "offset 1: 20", "offset 2: 30"]);
    assert_eq!(printed("own_offsets"), ["offset 3: 10", "offset 4: 20", "offset 5: 30"]);
    let lines = printed("blocking");
    assert_eq!(lines[1..], ["received: Dear reader"], "{lines:?}");

    let mut command = Command::new(example("graceful_shutdown"));
    command.arg(cluster.namesrv());
    let service = ServerProcess::spawn("graceful_shutdown", command).unwrap();
    eventually("it prints", || !service.stdout().is_empty());
    eventually("it waits for Ctrl-C", || has_sigint_handler(service.pid()));
    service.signal(Signal::INT);
    assert_eq!(service.wait_for_exit(), Some(0));
    let printed = service.read_stdout_to_end();
    let count = |end| printed.lines().filter(|line| line.ends_with(end)).count();
    assert_eq!(count(" begins"), count(" is done"), "{printed}");
    assert_eq!(printed.lines().last(), Some("stopped"));
    cluster.shut_down();
}

#[test]
fn the_rust_client_page_links_every_example() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let page = std::fs::read_to_string(format!("{root}/docs/clients/rust.md")).unwrap();
    for file in std::fs::read_dir(format!("{root}/client/examples")).unwrap() {
        let file = file.unwrap().file_name().into_string().unwrap();
        assert!(page.contains(&format!("client/examples/{file})")), "{file} is not on the page");
    }
}

#[test]
fn the_readme_states_the_minimum_rust_version() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let read = |name| std::fs::read_to_string(format!("{root}/{name}")).unwrap();
    let manifest = read("Cargo.toml");
    let needed = manifest.lines().find_map(|line| line.strip_prefix("rust-version = ")).unwrap();
    for page in ["README.md", "CONTRIBUTING.md"] {
        let expected = format!("Rust {} or newer", needed.trim_matches('"'));
        assert!(read(page).contains(&expected), "{page} does not say {expected}");
    }
}

#[test]
fn without_a_cluster_the_examples_report_the_unreachable_address() {
    // At 127.0.0.1, a server of another test could take the port.
    let closed_address = unshared_address().to_string();
    for example in [README_EXAMPLE, CRATE_DOCS_EXAMPLE] {
        let CommandOutput { code, stdout, stderr } = run_example(example, &closed_address);
        assert_eq!((code, stdout.as_str()), (Some(1), ""));
        let lines: Vec<&str> = stderr.lines().collect();
        let [line] = lines[..] else { panic!("{stderr}") };
        assert!(line.starts_with(&format!("Error: cannot connect ({closed_address}): ")), "{line}");
        assert_eq!(line.matches("Connection refused").count(), 1, "{line}");
    }
}
