//! A load generator of `bench/peers`, as a process that reads requests and writes responses.

use super::Driver;
use crate::rig::process::Owned;
use anyhow::{Context as _, bail};
use ringmq_bench::goals::peers::protocol::{Request, Response};
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};

/// The generator ends before its servers, so that it does not report their loss.
pub struct Generator {
    process: Owned,
    requests: ChildStdin,
    responses: BufReader<ChildStdout>,
    _servers: Vec<Owned>,
}

impl Generator {
    pub fn start(command: &mut Command, servers: Vec<Owned>) -> anyhow::Result<Generator> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        let mut process = Owned(command.spawn().context("starting the load generator")?);
        let requests = process.0.stdin.take().context("piped")?;
        let responses = BufReader::new(process.0.stdout.take().context("piped")?);
        Ok(Generator { process, requests, responses, _servers: servers })
    }
}

impl Driver for Generator {
    fn execute(&mut self, topic: &str, request: Request) -> anyhow::Result<Response> {
        writeln!(self.requests, "{}", request.line(topic))?;
        for line in (&mut self.responses).lines() {
            if let Some(response) = Response::parse(&line?)? {
                return Ok(response);
            }
        }
        bail!("the load generator ended: {}", self.process.0.wait()?)
    }
}
