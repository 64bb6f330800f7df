//! The binary: ready line, settings, signals, health.

use ringmq_test_kit::{CommandOutput, ServerProcess};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

const BINARY: &str = env!("CARGO_BIN_EXE_ringmq-namesrv");

fn run(args: &[&str]) -> (i32, String, String) {
    let CommandOutput { code, stdout, stderr } =
        CommandOutput::capture(Command::new(BINARY).args(args));
    (code.unwrap(), stdout, stderr)
}

/// Starts a name server on a free port, in this directory, and waits for its ready line.
fn start(directory: &Path, flags: &[&str]) -> ServerProcess {
    let mut command = Command::new(BINARY);
    command.args(["--listen", "127.0.0.1:0"]).args(flags).current_dir(directory);
    ServerProcess::try_run("namesrv", command).unwrap()
}

#[test]
fn it_says_when_it_is_ready_serves_and_ends_on_sigterm() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), &["--http-listen=127.0.0.1:0", "--data-dir="]);
    let line = server.stdout();
    let mut words = line.split_whitespace();
    assert!(words.by_ref().take(2).eq(["ready", "namesrv"]), "{line}");
    let listen = words.next().and_then(|word| word.strip_prefix("listen=")).unwrap();
    let http = words.next().and_then(|word| word.strip_prefix("http=")).unwrap();
    TcpStream::connect(listen).unwrap();
    for (path, part) in [
        ("/healthz", "200"),
        ("/readyz", "200"),
        ("/metrics", "ringmq_namesrv_connections"),
        ("/metrics", "version=0.0.4"),
    ] {
        let mut stream = TcpStream::connect(http).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        assert!(text.contains(part), "{path}: {text}");
    }
    assert_eq!(server.terminate(), Some(0));
}

#[test]
fn with_an_empty_data_dir_setting_nothing_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), &["--data-dir="]);
    assert_eq!(server.terminate(), Some(0));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn other_users_of_the_host_cannot_read_the_stored_users() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), &[]);
    for path in ["ringmq-namesrv-data", "ringmq-namesrv-data/cluster"] {
        let mode = std::fs::metadata(dir.path().join(path)).unwrap().permissions().mode();
        assert_eq!(mode & 0o007, 0, "{path} has the mode {mode:o}");
    }
    assert_eq!(server.terminate(), Some(0));
}

#[test]
fn settings_are_printed_and_errors_name_their_cause() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "expiry = \"3 s\"\n").unwrap();
    let path = file.path().to_str().unwrap();
    let (code, out, _) = run(&["--config", path, "--insecure", "--print-config"]);
    assert_eq!(code, 0);
    assert!(out.contains("expiry = \"3 s\""), "{out}");
    assert!(out.lines().any(|l| l.starts_with("insecure = true") && l.contains("# flag")), "{out}");
    let (code, _, error) = run(&["--listen=0.0.0.0:0"]);
    assert_eq!(code, 1);
    assert!(error.contains("--insecure"), "{error}");
    std::fs::write(file.path(), "expirey = \"3 s\"\n").unwrap();
    let (code, _, error) = run(&["--config", path]);
    assert_eq!(code, 1);
    assert!(error.contains("did you mean \"expiry\""), "{error}");
    assert_eq!(run(&["--nonsense"]).0, 2);
    let (code, out, _) = run(&["--check-config"]);
    assert!(code == 0 && out.contains("valid"), "{out}");
    let files = ["--tls-cert=/nowhere/a.pem", "--tls-key=/nowhere/a.key"];
    let (code, _, error) = run(&[&["--check-config"], &files[..]].concat());
    assert!(code == 1 && error.contains("/nowhere/a.pem"), "{error}");
}
