//! `cargo xtask interop`: official clients of RocketMQ, and clients of MQTT and JMS, use a cluster
//! through the gateway.

use crate::faults::is_installed;
use crate::{cargo, root, target_dir};
use anyhow::{Context, ensure};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

/// A Java client of each generation, and the gRPC one: source directory, release, and build
/// directory.
const JAVA_CLIENTS: [[&str; 3]; 3] =
    [["java", "4.9.8", "4.9.8"], ["java", "5.3.3", "5.3.3"], ["grpc", "5.2.2", "grpc-5.2.2"]];
/// The tools of RocketMQ, such as mqadmin.
const TOOLS: [&str; 3] = ["tools", "5.3.3", "tools-5.3.3"];
/// The classes of rocketmq-exporter 0.0.3, and the benchmarks that RocketMQ has among its examples.
const EXPORTER: [&str; 3] = ["exporter", "4.9.4", "exporter-4.9.4"];
const BENCHMARK: [&str; 3] = ["benchmark", "5.5.0", "benchmark-5.5.0"];
/// The first release with priorities, with its servers.
const PRIORITY: [&str; 3] = ["priority", "5.4.0", "priority-5.4.0"];
/// The libraries for the class in `docs/clients/testcontainers.md`.
const TESTCONTAINERS: [&str; 3] = ["testcontainers", "2.0.5", "testcontainers-2.0.5"];
/// Apache Qpid JMS, which speaks AMQP 1.0.
const JMS: [&str; 3] = ["jms", "2.11.0", "jms-2.11.0"];
/// The instance of generated applications for `rocketmq-client-go`. It has a module of its own,
/// because it needs the release that users install.
pub(crate) const GO_APPLICATION: &str = "tests/interop/applications/go";
/// The filter that selects or skips the generated applications with the clients for Java and Go.
const APPLICATIONS: &str = "applications::";
/// The client for Python, which speaks gRPC.
pub(crate) const PYTHON_CLIENT: &str = "rocketmq-python-client==5.1.2";
/// Eclipse's client for MQTT.
pub(crate) const MQTT_CLIENT: &str = "paho-mqtt==2.2.0";
/// Apache Qpid Proton, which speaks AMQP 1.0. It is built from source, with Python's headers.
pub(crate) const AMQP_CLIENT: &str = "python-qpid-proton==0.40.0";
/// Checks the HTTP API against its OpenAPI document.
const SCHEMATHESIS: &str = "schemathesis==4.32.5";
/// The client for MQTT in browsers.
const BROWSER_CLIENT: &str = "mqtt@5.18.1";
/// The client for Node.js, which speaks gRPC. `tests/interop/go` names the one for Go.
pub(crate) const NODE_CLIENT: &str = "rocketmq-client-nodejs@1.0.8";

pub(crate) fn run(args: &[String]) -> anyhow::Result<()> {
    if args == [APPLICATIONS] {
        return run_applications();
    }
    let tools = [
        ("mvn", "maven"),
        ("javac", "default-jdk-headless"),
        ("python3", "python3-venv"),
        ("npm", "npm"),
        ("go", "golang"),
        ("mosquitto_sub", "mosquitto-clients"),
        ("chromedriver", "chromium chromium-driver"),
    ];
    let skips = |tests: &str| args.windows(2).any(|pair| pair == ["--skip", tests]);
    // The client for Rust takes minutes to build, and generates its protobuf code.
    let skips_rust = skips("official_rust");
    let protoc = (!skips_rust).then_some(("protoc", "protobuf-compiler"));
    let missing: Vec<_> = tools
        .into_iter()
        .chain(protoc)
        .filter(|(tool, _)| !is_installed(tool))
        .map(|(_, package)| package)
        .collect();
    ensure!(missing.is_empty(), "tools are missing: apt-get install {}", missing.join(" "));
    // Build in parallel: most of the time is spent on downloads.
    let building: Vec<(PathBuf, Child)> =
        JAVA_CLIENTS.into_iter().map(spawn_java_build).collect::<Result<_, _>>()?;
    // Each program's variable and build, and a test filter if only one module needs it.
    let programs = [
        ("INTEROP_TOOLS", TOOLS, None),
        ("INTEROP_JMS", JMS, Some("jms::")),
        ("INTEROP_EXPORTER", EXPORTER, Some("stock::")),
        ("INTEROP_BENCHMARK", BENCHMARK, Some("stock::")),
        ("INTEROP_PRIORITY", PRIORITY, Some("priority::")),
        ("INTEROP_TESTCONTAINERS", TESTCONTAINERS, Some("testcontainers::")),
        ("INTEROP_SOURCE_4_9_7", ["source", "4.9.7", "source-4.9.7"], Some("sources::")),
        ("INTEROP_SOURCE_5_1_4", ["source", "5.1.4", "source-5.1.4"], Some("sources::")),
        ("INTEROP_SOURCE_5_3_3", ["source", "5.3.3", "source-5.3.3"], Some("sources::")),
        ("INTEROP_SOURCE_5_5_1", ["source", "5.5.1", "source-5.5.1"], Some("sources::")),
    ];
    let building_programs: Vec<_> = programs
        .into_iter()
        .filter(|(_, _, tests)| !tests.is_some_and(skips))
        .map(|(variable, program, _)| Ok((variable, spawn_java_build(program)?)))
        .collect::<anyhow::Result<_>>()?;
    let mut python_clients = vec![PYTHON_CLIENT, MQTT_CLIENT];
    python_clients.extend((!skips("jms::")).then_some(AMQP_CLIENT));
    let python = install_python("python", &python_clients)?;
    let node = install_node("node", &[NODE_CLIENT])?;
    let go = build_go_program("interop", ".")?;
    let rust = if skips_rust { None } else { Some(build_rust_program()?) };
    let finish = |(dir, mut maven): (PathBuf, Child)| -> anyhow::Result<PathBuf> {
        let status = maven.wait().context("waiting for mvn")?;
        ensure!(status.success(), "mvn for {}: {status}", dir.display());
        Ok(dir)
    };
    let dirs: Vec<PathBuf> = building.into_iter().map(finish).collect::<Result<_, _>>()?;
    let mut command = test_command();
    // `cargo xtask compare` runs the comparison tests.
    command
        .args(["--skip", "compare::"])
        .args(args)
        .env("INTEROP_JAVA", std::env::join_paths(dirs)?);
    for (variable, program) in building_programs {
        command.env(variable, finish(program)?);
    }
    command.env("INTEROP_PYTHON", python).env("INTEROP_NODE", node).env("INTEROP_GO", go);
    command.env("INTEROP_BROWSER", install_node("browser", &[BROWSER_CLIENT])?);
    if !skips("openapi::") {
        let python = install_python("schemathesis", &[SCHEMATHESIS])?;
        command.env("INTEROP_SCHEMATHESIS", python.with_file_name("schemathesis"));
    }
    command.envs(rust.map(|rust| ("INTEROP_RUST", rust)));
    let tested = crate::run(command);
    let has_filter = args.chunks(2).any(|pair| pair[0] != "--skip");
    if has_filter || skips(APPLICATIONS) { tested } else { tested.and(run_applications()) }
}

/// Runs the families of generated applications that have instances in Java or Go.
fn run_applications() -> anyhow::Result<()> {
    let java = build_java_application()?;
    let go = build_dir("go").join("application");
    let mut build = go_command("build", GO_APPLICATION);
    build.arg("-o").arg(&go).arg(".");
    crate::run(build)?;
    let mut test = cargo(&[
        "test",
        "--workspace",
        "--test",
        "applications",
        "generated_applications_are_clean",
    ]);
    test.env("INTEROP_APPLICATIONS_JAVA", java).env("INTEROP_APPLICATIONS_GO", go);
    if std::env::var_os("RINGMQ_APP_FAMILY").is_none() {
        test.env("RINGMQ_APP_FAMILY", "go,java,grpc,canary-java,canary-mixed");
    }
    crate::run(test)
}

/// Builds the instance of generated applications for both Java clients. Returns its directory.
pub(crate) fn build_java_application() -> anyhow::Result<PathBuf> {
    let dir = build_dir("applications");
    let mut maven = compile_java(&root().join("tests/interop/applications/java"), &dir);
    maven.args(["jar:jar", "dependency:copy-dependencies"]);
    crate::run(maven)?;
    // The test archives the classes again: an archive is valid for only one jar.
    let archives = dir.join("archives");
    if archives.exists() {
        std::fs::remove_dir_all(&archives)
            .with_context(|| format!("removing {}", archives.display()))?;
    }
    Ok(dir)
}

/// The command that runs the tests with clients.
pub(crate) fn test_command() -> Command {
    cargo(&[
        "test",
        // With the whole workspace, dependencies keep the features of earlier builds.
        "--workspace",
        "--test",
        "interop",
        "--",
        "--nocapture",
        // Beside the Java threads of another test, route queries can exceed the 3 s that clients allow.
        "--test-threads=1",
    ])
}

/// Installs packages for Python in the environment of this name. Returns its interpreter.
pub(crate) fn install_python(name: &str, packages: &[&str]) -> anyhow::Result<PathBuf> {
    let dir = build_dir(name);
    let python = dir.join("bin/python");
    let mut environment = Command::new("python3");
    environment.args(["-m", "venv"]).arg(&dir);
    if !python.exists() {
        crate::run(environment)?;
    }
    let mut pip = Command::new(&python);
    pip.args(["-m", "pip", "--quiet", "--disable-pip-version-check", "install"]);
    pip.args(packages);
    crate::run(pip)?;
    Ok(python)
}

/// Installs packages for Node.js under this name. Returns the directory with all modules.
pub(crate) fn install_node(name: &str, packages: &[&str]) -> anyhow::Result<PathBuf> {
    let dir = build_dir(name);
    let mut npm = Command::new("npm");
    npm.args(["install", "--silent", "--no-package-lock", "--ignore-scripts", "--prefix"]);
    npm.arg(&dir).args(packages);
    crate::run(npm)?;
    Ok(dir.join("node_modules"))
}

/// A `go` command in a directory of the workspace. All have the same flags, and so share their
/// cache.
pub(crate) fn go_command(verb: &str, dir: &str) -> Command {
    let mut go = Command::new("go");
    // The programs end before optimised code would pay off.
    go.args([verb, "-gcflags=all=-N -l -dwarf=false"]).env("CGO_ENABLED", "0");
    go.current_dir(root().join(dir));
    go
}

/// Builds a program with the client for Go.
pub(crate) fn build_go_program(name: &str, package: &str) -> anyhow::Result<PathBuf> {
    let program = build_dir("go").join(name);
    let mut go = go_command("build", "tests/interop/go");
    go.arg("-o").arg(&program).arg(package);
    crate::run(go)?;
    Ok(program)
}

/// Builds the program with the client for Rust.
fn build_rust_program() -> anyhow::Result<PathBuf> {
    let dir = build_dir("rust");
    let manifest = root().join("tests/interop/rust/Cargo.toml");
    let mut command = cargo(&["build", "--quiet", "--locked", "--manifest-path"]);
    command.arg(manifest).arg("--target-dir").arg(&dir);
    crate::run(command)?;
    Ok(dir.join("debug/interop"))
}

/// Where programs are built.
pub(crate) fn build_dir(name: &str) -> PathBuf {
    target_dir().join("interop").join(name)
}

/// The command that builds the Java programs in a directory of `tests/interop` with this client.
pub(crate) fn maven_command(programs: &str, release: &str, dir: &Path) -> Command {
    let mut maven = compile_java(&root().join("tests/interop").join(programs), dir);
    maven.arg("dependency:copy-dependencies").arg(format!("-Dclient.version={release}"));
    maven
}

/// The command that compiles a Maven project into `dir`.
pub(crate) fn compile_java(project: &Path, dir: &Path) -> Command {
    let mut maven = Command::new("mvn");
    maven.args(["-q", "-B", "compile"]).arg(format!("-Dfolder={}", dir.display()));
    // Maven exits before optimised code would pay off.
    maven.env(
        "MAVEN_OPTS",
        std::env::var("MAVEN_OPTS").unwrap_or_default() + " -XX:TieredStopAtLevel=1",
    );
    maven.current_dir(project);
    maven
}

/// Starts building the Java programs with this client. Returns the build directory and the Maven
/// process.
fn spawn_java_build([programs, release, name]: [&str; 3]) -> anyhow::Result<(PathBuf, Child)> {
    let dir = build_dir(name);
    let mut maven = maven_command(programs, release, &dir);
    println!("$ {maven:?}");
    Ok((dir, maven.spawn().context("starting mvn")?))
}
