//! `tune check` on this host, and `bench`.

use ringmq_test_kit::CliCommand;

use crate::support::parse_json;

#[test]
fn this_host_can_be_checked() {
    let output = CliCommand::new("-o json tune check").output();
    // The host of the test may be unfit for a broker.
    assert!(matches!(output.code, Some(0 | 1)), "{}", output.stderr);
    let document = parse_json(&output.stdout);
    let findings = document["tune"]["findings"].as_array().expect("findings");
    for check in
        ["kernel", "runtime", "file system", "mount options", "memlock", "swap", "interrupts"]
    {
        let found = findings.iter().find(|finding| finding["check"] == check);
        let found = found.unwrap_or_else(|| panic!("{check} is looked at"));
        assert!(found["found"].as_str().is_some_and(|found| !found.is_empty()), "{found}");
        let remedied = found["remedy"].is_string();
        assert_eq!(remedied, found["state"] == "warn" || found["state"] == "bad", "{found}");
    }
    let shown = CliCommand::new("tune check").output().stdout;
    assert!(shown.contains("kernel") && shown.contains("file system"), "{shown}");
}

#[test]
fn the_bench_has_its_own_exit_codes() {
    let help = CliCommand::new("bench --help").succeeds();
    assert!(help.contains("Usage: ringmq bench <COMMAND>"), "{help}");
    for (code, line) in [
        (2, "bench produce --rate fast"),
        (2, "bench"),
        (2, "bench workload nowhere.yaml"),
        (1, "bench compare nowhere nowhere"),
    ] {
        CliCommand::new(line).exits_with(code);
    }
    // The name server is taken over.
    CliCommand::new("--namesrv 127.0.0.1:1 bench produce --count 1").fails_with(1, "127.0.0.1:1");
}
