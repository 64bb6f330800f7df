//! `cargo xtask dist`: a tarball of stripped programs and the manual, with checksums.

use crate::{cargo, root, target_dir};
use anyhow::{Context, bail, ensure};
use std::fs;
use std::path::Path;
use std::process::Command;

const PROGRAMS: [&str; 4] = ["ringmq", "ringmq-broker", "ringmq-gateway", "ringmq-namesrv"];

/// The manual, and what it links to.
const DOCUMENTS: [&str; 14] = [
    "LICENSE",
    "README.md",
    "CHANGELOG.md",
    "SECURITY.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "docs",
    "bench/README.md",
    "bench/RESULTS.md",
    "bench/results",
    "bench/workloads",
    "client/examples",
    "schema/PROTOCOL.md",
    "schema/fbs",
];

pub(crate) fn run(args: &[String]) -> anyhow::Result<()> {
    let profile = match args {
        [] => "dist",
        [flag, profile] if flag == "--profile" => profile,
        _ => bail!("only --profile NAME is taken, not {}", args.join(" ")),
    };
    let mut build = cargo(&["build", "--locked", "--profile", profile]);
    build.args(PROGRAMS.iter().flat_map(|program| ["--bin", program]));
    crate::run(build)?;
    let built = target_dir().join(if profile == "dev" { "debug" } else { profile });

    let name = format!("ringmq-{}-{}-linux", env!("CARGO_PKG_VERSION"), std::env::consts::ARCH);
    let results = target_dir().join("dist");
    let folder = results.join(&name);
    if folder.exists() {
        fs::remove_dir_all(&folder).with_context(|| format!("removing {}", folder.display()))?;
    }
    fs::create_dir_all(&folder).with_context(|| format!("making {}", folder.display()))?;
    for program in PROGRAMS {
        let mut strip = Command::new("strip");
        strip.arg("-o").arg(folder.join(program)).arg(built.join(program));
        crate::run(strip)?;
    }
    write_checksums(&folder, &PROGRAMS, "SHA256SUMS")?;
    let mut copy = Command::new("cp");
    copy.args(["-R", "--parents"]).args(DOCUMENTS).arg(&folder).current_dir(root());
    crate::run(copy)?;

    let tarball = format!("{name}.tar.gz");
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--numeric-owner", "-czf", &tarball, &name]);
    tar.current_dir(&results);
    crate::run(tar)?;
    fs::remove_dir_all(&folder).with_context(|| format!("removing {}", folder.display()))?;
    write_checksums(&results, &[&tarball], &format!("{tarball}.sha256"))?;
    println!("{}", results.join(tarball).display());
    Ok(())
}

/// Writes a file into `folder` that `sha256sum -c` reads there.
fn write_checksums(folder: &Path, files: &[&str], name: &str) -> anyhow::Result<()> {
    let output = Command::new("sha256sum").args(files).current_dir(folder).output();
    let output = output.context("starting sha256sum")?;
    ensure!(output.status.success(), "sha256sum: {}", String::from_utf8_lossy(&output.stderr));
    fs::write(folder.join(name), output.stdout).with_context(|| format!("writing {name}"))
}
