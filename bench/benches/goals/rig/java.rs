//! Building and starting Java programs.

use anyhow::{Context as _, ensure};
use std::path::Path;
use std::process::{Command, Stdio};

/// Builds a project below `bench`, with its dependencies, into the subdirectory `name` of the
/// target directory. Returns the class path.
pub fn maven_build_class_path(
    project: &str,
    name: &str,
    flags: &[String],
) -> anyhow::Result<String> {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let mut maven = Command::new("mvn");
    maven.args(["-q", "-B", "compile", "dependency:copy-dependencies"]).args(flags);
    maven.arg(format!("-Dfolder={}", dir.display()));
    maven.current_dir(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).join(project));
    ensure!(maven.status().context("starting mvn: install maven")?.success(), "mvn failed");
    Ok(format!("{0}/classes:{0}/lib/*", dir.display()))
}

/// Builds the server and the load generator of a peer in `bench/peers/java`.
pub fn build_java_peer(profile: &str, version: &str) -> anyhow::Result<String> {
    let flags = [format!("-P{profile}"), format!("-D{profile}.version={version}")];
    maven_build_class_path("peers/java", &format!("peers-{profile}-{version}"), &flags)
}

/// A JVM that leaves files only in `home`, even if it is killed.
pub fn java_command(class_path: &str, home: &Path, memory: &str, class: &str) -> Command {
    let mut java = Command::new("java");
    java.args([format!("-Xms{memory}"), format!("-Xmx{memory}")]);
    java.args(["-XX:+UseG1GC", "-XX:MaxDirectMemorySize=2g", "-XX:-UsePerfData"]);
    java.arg("--add-exports=java.base/sun.nio.ch=ALL-UNNAMED");
    java.args(["user.home", "java.io.tmpdir"].map(|key| format!("-D{key}={}", home.display())));
    java.args(["-cp", class_path, class]);
    java.env("ROCKETMQ_HOME", home).current_dir(home).stderr(Stdio::null());
    java
}
