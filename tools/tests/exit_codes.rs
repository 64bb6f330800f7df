//! Scripts rely on the exit codes, and on the separation of stdout and stderr.

use std::net::TcpListener;
use std::process::{Command, Output};

fn ringmq(arguments: &[&str]) -> Output {
    crate::isolated_command().args(arguments).output().expect("the binary runs")
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// An address without a listener: its port was free a moment ago.
fn unused_address() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener.local_addr().expect("an address").to_string()
}

#[test]
fn an_invalid_command_line_is_a_usage_error() {
    for arguments in [
        &["topic", "sing"][..],
        &["topic", "create"],
        &["topic", "create", "t", "--queues", "many"],
        &["topic", "consume", "t", "-f", "%x"],
        &["topic", "consume", "t", "--from", "yesterday"],
        &["group", "reset", "g", "--topic", "t"],
        &["--timeout", "5 parsecs", "cluster", "status"],
        &["-o", "xml", "topic", "ls"],
    ] {
        let output = ringmq(arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {}", stderr(&output));
        assert!(output.stdout.is_empty(), "{arguments:?}");
    }
}

#[test]
fn a_closed_port_exits_as_unreachable_with_advice() {
    let address = unused_address();
    for arguments in [&["cluster", "status"][..], &["topic", "ls"], &["group", "ls"]] {
        let mut all = vec!["--namesrv", address.as_str(), "--timeout", "2s"];
        all.extend(arguments);
        let output = ringmq(&all);
        assert_eq!(output.status.code(), Some(5), "{arguments:?}: {}", stderr(&output));
        assert!(output.stdout.is_empty(), "{arguments:?}");
        let text = stderr(&output);
        assert!(text.contains(&address), "the address is named: {text}");
        assert!(text.lines().last().is_some_and(|line| line.starts_with("try: ")), "{text}");
    }
}

#[test]
fn advice_names_a_program_that_the_shell_finds() {
    let output = ringmq(&["--namesrv", &unused_address(), "topic", "ls"]);
    let text = stderr(&output);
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
    let output = ringmq(&["--namesrv", &address, "--timeout", "300ms", "topic", "ls"]);
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
}

#[cfg(target_os = "linux")]
#[test]
fn a_cluster_without_a_broker_is_unhealthy() {
    let listen = "127.0.0.1:0".parse().expect("an address");
    let config = ringmq_namesrv::NamesrvConfig { listen, ..Default::default() };
    let namesrv = ringmq_namesrv::NameServer::start(config).expect("a free port");
    let address = namesrv.address().to_string();
    let output = ringmq(&["--namesrv", &address, "--timeout", "300ms", "cluster", "status"]);
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
    assert!(stderr(&output).contains("no broker is registered"), "{}", stderr(&output));
}

#[test]
fn misused_options_get_a_hint() {
    for (arguments, hint) in [
        (&["topic", "consume", "t", "--from", "10m"][..], "write -10m"),
        (&["topic", "produce", "t", "--delay", "-5s"], "not negative"),
        (&["dlq", "resend", "g"], "--all"),
    ] {
        let output = ringmq(arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {}", stderr(&output));
        assert!(stderr(&output).contains(hint), "{arguments:?}: {}", stderr(&output));
    }
}

#[test]
fn notes_name_the_awaited_cluster_and_the_unit_of_a_bare_number() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = silent.local_addr().expect("an address").to_string();
    let output = ringmq(&["--namesrv", &address, "--timeout", "2", "topic", "ls"]);
    let text = stderr(&output);
    assert!(text.contains("2 is read as 2 seconds"), "{text}");
    assert!(text.contains(&format!("waiting for a cluster at {address}")), "{text}");
}

#[test]
fn quiet_leaves_the_advice_out() {
    let output = ringmq(&["-q", "--namesrv", &unused_address(), "--timeout", "1s", "topic", "ls"]);
    assert_eq!(output.status.code(), Some(5));
    let text = stderr(&output);
    assert!(text.starts_with("error: ") && !text.contains("try: "), "{text}");
}

#[test]
fn completions_go_to_stdout() {
    for shell in ["bash", "zsh", "fish"] {
        let output = ringmq(&["generate", "completions", shell]);
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        assert!(String::from_utf8_lossy(&output.stdout).contains("quickstart"), "{shell}");
    }
}

#[cfg(target_os = "linux")]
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
        let run_with_variable = |name: &OsStr| {
            crate::isolated_command()
                .args([server, "--print-config"])
                .env(name, latin)
                .output()
                .unwrap()
        };
        let ignored = run_with_variable(latin);
        assert!(ignored.status.success(), "{server}: {}", stderr(&ignored));
        let rejected = run_with_variable(setting.as_ref());
        let text = stderr(&rejected);
        assert!(
            !rejected.status.success()
                && text.contains(setting)
                && text.contains("not valid UTF-8"),
            "{server}: {text}"
        );
    }
}
