//! A load generator of `bench/peers`, as a process that reads requests and writes responses.

use super::LoadDriver;
use crate::rig::process::ChildGuard;
use anyhow::{Context as _, bail};
use ringmq_bench::goals::peers::protocol::{GeneratorRequest, GeneratorResponse};
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};

/// A load generator process and its servers. The generator is killed first, so that it does not
/// report their loss.
pub struct LoadGeneratorProcess {
    process: ChildGuard,
    requests: ChildStdin,
    responses: BufReader<ChildStdout>,
    _servers: Vec<ChildGuard>,
}

impl LoadGeneratorProcess {
    pub fn start(
        command: &mut Command,
        servers: Vec<ChildGuard>,
    ) -> anyhow::Result<LoadGeneratorProcess> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        let mut process = ChildGuard(command.spawn().context("starting the load generator")?);
        let requests = process.0.stdin.take().context("piped")?;
        let responses = BufReader::new(process.0.stdout.take().context("piped")?);
        Ok(LoadGeneratorProcess { process, requests, responses, _servers: servers })
    }
}

impl LoadDriver for LoadGeneratorProcess {
    fn execute(
        &mut self,
        topic: &str,
        request: GeneratorRequest,
    ) -> anyhow::Result<GeneratorResponse> {
        writeln!(self.requests, "{}", request.to_line(topic))?;
        for line in (&mut self.responses).lines() {
            if let Some(response) = GeneratorResponse::parse(&line?)? {
                return Ok(response);
            }
        }
        bail!("the load generator ended: {}", self.process.0.wait()?)
    }
}
