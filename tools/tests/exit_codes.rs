//! Scripts rely on the exit codes, and on the separation of stdout and stderr.

use std::net::TcpListener;
use std::process::Command;

use ringmq_test_kit::{CliCommand, Cluster, CommandOutput, run_checked};

/// An address without a listener: its port was free a moment ago.
fn unused_address() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener.local_addr().expect("an address").to_string()
}

#[test]
fn an_invalid_command_line_is_a_usage_error() {
    for line in [
        "topic sing",
        "topic create",
        "topic create t --queues many",
        "topic consume t -f %x",
        "topic consume t --from yesterday",
        "group reset g --topic t",
        "-o xml topic ls",
    ] {
        assert_eq!(CliCommand::new(line).exits_with(2).stdout, "", "{line}");
    }
    let status = CliCommand::new("cluster status").global_flag("--timeout", "5 parsecs");
    assert_eq!(status.exits_with(2).stdout, "");
}

#[test]
fn a_closed_port_exits_as_unreachable_with_advice() {
    let address = unused_address();
    for line in ["cluster status", "topic ls", "group ls"] {
        let command = CliCommand::new(&format!("--timeout 2s {line}")).namesrv(&address);
        let CommandOutput { stdout, stderr: text, .. } = command.exits_with(5);
        assert!(stdout.is_empty(), "{line}");
        assert!(text.contains(&address), "the address is named: {text}");
        assert!(text.lines().last().is_some_and(|line| line.starts_with("try: ")), "{text}");
    }
}

#[test]
fn advice_names_a_program_that_the_shell_finds() {
    let text = CliCommand::new("topic ls").namesrv(&unused_address()).output().stderr;
    let command = text.split('`').nth(1).expect("a command is quoted");
    let program = command.strip_suffix(" dev").expect("it starts a cluster");
    let version = Command::new("sh").args(["-c", &format!("{program} --version")]).output();
    let version = version.expect("there is a shell").stdout;
    assert!(version.starts_with(b"ringmq "), "{command}");
}

#[test]
fn an_unresponsive_name_server_is_a_timeout() {
    // The kernel accepts the connection, and no response follows.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = silent.local_addr().expect("an address").to_string();
    CliCommand::new("--timeout 300ms topic ls").namesrv(&address).exits_with(5);
}

#[test]
fn a_cluster_without_a_broker_is_unhealthy() {
    let cluster = Cluster::builder().start();
    cluster.cli("--timeout 300ms cluster status").fails_with(5, "no broker is registered");
}

#[test]
fn misused_options_get_a_hint() {
    CliCommand::new("topic consume t --from 10m").fails_with(2, "write -10m");
    CliCommand::new("topic produce t --delay -5s").fails_with(2, "not negative");
    CliCommand::new("dlq resend g").fails_with(2, "--all");
}

#[test]
fn notes_name_the_awaited_cluster_and_the_unit_of_a_bare_number() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = silent.local_addr().expect("an address").to_string();
    let text = CliCommand::new("--timeout 2 topic ls").namesrv(&address).output().stderr;
    assert!(text.contains("2 is read as 2 seconds"), "{text}");
    assert!(text.contains(&format!("waiting for a cluster at {address}")), "{text}");
}

#[test]
fn quiet_leaves_the_advice_out() {
    let command = CliCommand::new("-q --timeout 1s topic ls").namesrv(&unused_address());
    let text = command.exits_with(5).stderr;
    assert!(text.starts_with("error: ") && !text.contains("try: "), "{text}");
}

#[test]
fn completions_go_to_stdout() {
    for shell in ["bash", "zsh", "fish"] {
        let script = CliCommand::new("generate completions").arg(shell).succeeds();
        assert!(script.contains("quickstart"), "{shell}");
    }
}

#[test]
fn a_variable_that_is_not_utf_8_stops_a_server_only_if_it_is_a_setting() {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    let latin = OsStr::from_bytes(b"caf\xe9");
    for (server, setting) in [
        ("broker", "RINGMQ_DATA_DIR"),
        ("broker", "NAMESRV_ADDR"),
        ("namesrv", "RINGMQ_NAMESRV_NAME"),
        ("gateway", "RINGMQ_GATEWAY_NAMESRV"),
    ] {
        let print = CliCommand::new(server).arg("--print-config");
        run_checked(print.command().env(latin, latin));
        let CommandOutput { code, stderr: text, .. } = print.env(setting, latin).output();
        let is_named = text.contains(setting) && text.contains("not valid UTF-8");
        assert!(code != Some(0) && is_named, "{server}: {text}");
    }
}
