//! Scripts rely on the exit codes, and on the separation of stdout and stderr.

use std::net::TcpListener;
use std::process::{Command, Output};

fn ringmq(arguments: &[&str]) -> Output {
    crate::program().args(arguments).output().expect("the binary runs")
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// An address without a listener: its port was free a moment ago.
fn nobody() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener.local_addr().expect("an address").to_string()
}

#[test]
fn a_command_line_without_sense_is_usage() {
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
fn nobody_there_is_unreachable_and_says_what_to_try() {
    let nobody = nobody();
    for arguments in [&["cluster", "status"][..], &["topic", "ls"], &["group", "ls"]] {
        let mut all = vec!["--namesrv", nobody.as_str(), "--timeout", "2s"];
        all.extend(arguments);
        let output = ringmq(&all);
        assert_eq!(output.status.code(), Some(5), "{arguments:?}: {}", stderr(&output));
        assert!(output.stdout.is_empty(), "{arguments:?}");
        let text = stderr(&output);
        assert!(text.contains(&nobody), "the address is named: {text}");
        assert!(text.lines().last().is_some_and(|line| line.starts_with("try: ")), "{text}");
    }
}

#[test]
fn advice_names_a_program_that_the_shell_finds() {
    let output = ringmq(&["--namesrv", &nobody(), "topic", "ls"]);
    let text = stderr(&output);
    let command = text.split('`').nth(1).expect("a command is quoted");
    let program = command.strip_suffix(" dev").expect("it starts a cluster");
    let version = Command::new("sh").args(["-c", &format!("{program} --version")]).output();
    let version = version.expect("there is a shell").stdout;
    assert!(version.starts_with(b"ringmq "), "{command}");
}

#[test]
fn a_name_server_that_does_not_answer_is_a_timeout() {
    // The kernel accepts the connection, and no answer follows.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = silent.local_addr().expect("an address").to_string();
    let output = ringmq(&["--namesrv", &address, "--timeout", "300ms", "topic", "ls"]);
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
}

#[cfg(target_os = "linux")]
#[test]
fn a_cluster_without_a_broker_is_not_well() {
    let listen = "127.0.0.1:0".parse().expect("an address");
    let config = ringmq_namesrv::NamesrvConfig { listen, ..Default::default() };
    let namesrv = ringmq_namesrv::NameServer::start(config).expect("a free port");
    let address = namesrv.address().to_string();
    let output = ringmq(&["--namesrv", &address, "--timeout", "300ms", "cluster", "status"]);
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
    assert!(stderr(&output).contains("no broker is registered"), "{}", stderr(&output));
}

#[test]
fn options_that_are_meant_otherwise_are_told_how() {
    for (arguments, told) in [
        (&["topic", "consume", "t", "--from", "10m"][..], "write -10m"),
        (&["topic", "produce", "t", "--delay", "-5s"], "not negative"),
        (&["dlq", "resend", "g"], "--all"),
    ] {
        let output = ringmq(arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {}", stderr(&output));
        assert!(stderr(&output).contains(told), "{arguments:?}: {}", stderr(&output));
    }
}

#[test]
fn what_is_waited_for_is_said_and_how_long_a_bare_number_is() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = silent.local_addr().expect("an address").to_string();
    let output = ringmq(&["--namesrv", &address, "--timeout", "2", "topic", "ls"]);
    let text = stderr(&output);
    assert!(text.contains("2 is read as 2 seconds"), "{text}");
    assert!(text.contains(&format!("waiting for a cluster at {address}")), "{text}");
}

#[test]
fn quiet_leaves_the_advice_out() {
    let output = ringmq(&["-q", "--namesrv", &nobody(), "--timeout", "1s", "topic", "ls"]);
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
        let with = |name: &OsStr| {
            crate::program().args([server, "--print-config"]).env(name, latin).output().unwrap()
        };
        let ignored = with(latin);
        assert!(ignored.status.success(), "{server}: {}", stderr(&ignored));
        let refused = with(setting.as_ref());
        let text = stderr(&refused);
        assert!(
            !refused.status.success() && text.contains(setting) && text.contains("not valid UTF-8"),
            "{server}: {text}"
        );
    }
}
