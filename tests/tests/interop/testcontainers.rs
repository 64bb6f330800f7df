//! The Java code of `docs/clients/testcontainers.md` works as printed, with the real library. In the
//! place of Docker, this test runs the container's command and maps its ports.

use super::rocketmq::{StdinDrivenJavaProcess, build_dir_from_env};
use ringmq_test_kit::proxy::TcpProxy;
use ringmq_test_kit::{CliCommand, TestRuntime, assert_contains, run_checked, unshared_address};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

const PAGE: &str = include_str!("../../../docs/clients/testcontainers.md");
const WITHOUT_DOCKER: &str = include_str!("../../interop/testcontainers/WithoutDocker.java");

/// Compiles the page's class and example into a build directory.
fn compile(dir: &Path) {
    let blocks = PAGE.split("```java\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let [class, example] = Vec::from_iter(blocks)[..] else { panic!("a class and an example") };
    let example = example.replace("new RingMQContainer(", "new WithoutDocker(");
    let program = WITHOUT_DOCKER.replace("// The manual's example goes here.", &example);
    fs::write(dir.join("RingMQContainer.java"), class).unwrap();
    fs::write(dir.join("WithoutDocker.java"), program).unwrap();
    let libraries = build_dir_from_env("INTEROP_TESTCONTAINERS").join("lib");
    std::os::unix::fs::symlink(libraries, dir.join("lib")).unwrap();
    let mut javac = Command::new("javac");
    javac.args(["-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", "lib/*", "-d", "classes"]);
    run_checked(javac.args(["RingMQContainer.java", "WithoutDocker.java"]).current_dir(dir));
}

#[test]
fn the_container_class_serves_remoting_and_native_clients_behind_mapped_ports() {
    let (dir, runtime) = (tempfile::tempdir().unwrap(), TestRuntime::new());
    compile(dir.path());
    let mut java = StdinDrivenJavaProcess::start(dir.path(), dir.path(), "WithoutDocker");
    let container = java.call("create");
    let (ports, command) = container.trim_start_matches('[').split_once("]ringmq ").unwrap();

    // The container gets a loopback address of its own, where the default ports are free.
    let inside = unshared_address().ip();
    let command = command.replace("0.0.0.0", &inside.to_string()).replace(" /", " ./");
    let dev = CliCommand::new(&command).current_dir(dir.path()).spawn();
    let ports = ports.split(", ").map(|port| port.parse::<u16>().unwrap());
    let proxies: BTreeMap<u16, TcpProxy> =
        ports.map(|port| (port, TcpProxy::start(&runtime, (inside, port).into()))).collect();
    let mapped = |port: u16| proxies[&port].address();
    let mapping = proxies.keys().map(|port| format!("{port}={}", mapped(*port).port()));

    let namesrv = format!("localhost:{}", mapped(9876).port());
    let received = java.call(&Vec::from_iter(mapping).join(" "));
    assert_eq!(received, format!("{namesrv} a book from /{}", mapped(10921)));

    let cli = |line| CliCommand::new(line).namesrv(&namesrv);
    let route = &cli("topic route orders").json()["brokers"][0];
    assert_eq!(route["address"], mapped(10911).to_string());
    assert_eq!(route["write_queues"], 2, "the topic is that of the file");
    cli("topic produce orders").stdin("a pen\n").succeeds();
    assert_contains(cli("topic consume orders").succeeds(), &["a book\n", "a pen\n"]);
    assert_eq!(dev.terminate(), Some(0));
}
