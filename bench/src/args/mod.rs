//! The command line of `ringmq-bench`.

mod subcommands;

use std::ffi::OsString;
use std::path::Path;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use ringmq::Tls;

pub use ringmq_load::args::{BrokerCpuAndDiskArgs, FlushMode, LoadArgs, SendRate, TargetArgs};
pub use subcommands::{
    CompareArgs, ConsumeArgs, ConsumerMode, EndToEndArgs, HardwareLimitsArgs, ProduceArgs,
    RateSweepArgs, ReproduceArgs, SweepLatency, WorkloadArgs, WorkloadLimits,
};

/// Load generator for RingMQ: rates, latency percentiles, and a check of every message.
#[derive(Debug, Parser)]
#[command(name = "ringmq-bench", version, arg_required_else_help = true)]
pub struct BenchCli {
    /// What to run.
    #[command(subcommand)]
    pub verb: BenchCommand,
}

/// What to run.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Send, then read back and check what was stored
    Produce(ProduceArgs),
    /// Read an existing --topic from its beginning to its end
    Consume(ConsumeArgs),
    /// Send and receive at the same time: latency from due to received
    E2e(EndToEndArgs),
    /// Find the highest rate at which a latency bound holds
    Sweep(RateSweepArgs),
    /// Run a workload file of the OpenMessaging benchmark
    Workload(WorkloadArgs),
    /// Compare result B with result A; exits with 1 if B is worse
    Compare(CompareArgs),
    /// Measure the raw disk and loopback: the baseline for the other results
    Limits(HardwareLimitsArgs),
    /// Measure the goals of RingMQ again, in a checkout, and write the page of results
    Reproduce(ReproduceArgs),
}

impl BenchCli {
    /// Parses `argv`, which starts with the program name, and exits the process if it is invalid.
    /// `namesrv` is the default name server, and `tls` applies to all connections.
    pub fn parse_with_defaults(
        argv: Vec<OsString>,
        namesrv: Option<&str>,
        tls: Option<Tls>,
    ) -> BenchCli {
        let name = argv.first().map(|name| name.to_string_lossy().into_owned());
        let mut command = match name {
            Some(name) => BenchCli::command().bin_name(name),
            None => BenchCli::command(),
        };
        let matches = command.clone().get_matches_from(argv);
        let mut arguments =
            BenchCli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        if let (Some(namesrv), Some((_, verb))) = (namesrv, matches.subcommand())
            && let Ok(Some(ValueSource::DefaultValue)) =
                verb.try_contains_id("namesrv").map(|_| verb.value_source("namesrv"))
        {
            arguments.verb.set_namesrv(namesrv);
        }
        arguments.verb.set_tls(tls);
        if let Err(text) = arguments.validate() {
            command.error(ErrorKind::ValueValidation, text).exit();
        }
        arguments
    }

    /// The directory for results.
    pub fn out_dir(&self) -> Option<&Path> {
        match &self.verb {
            BenchCommand::Produce(args) => args.target.out.as_deref(),
            BenchCommand::Consume(args) => args.target.out.as_deref(),
            BenchCommand::E2e(args) => args.target.out.as_deref(),
            BenchCommand::Sweep(args) => args.target.out.as_deref(),
            BenchCommand::Workload(args) => args.out.as_deref(),
            BenchCommand::Compare(args) => args.out.as_deref(),
            BenchCommand::Limits(args) => args.out.as_deref(),
            BenchCommand::Reproduce(_) => None,
        }
    }

    /// Checks options that could contradict each other.
    pub fn validate(&self) -> Result<(), String> {
        match &self.verb {
            BenchCommand::Produce(args) => args.load.validate(),
            BenchCommand::E2e(args) => args.load.validate(),
            BenchCommand::Sweep(args) => args.validate(),
            BenchCommand::Consume(_)
            | BenchCommand::Limits(_)
            | BenchCommand::Workload(_)
            | BenchCommand::Compare(_)
            | BenchCommand::Reproduce(_) => Ok(()),
        }
    }
}

impl BenchCommand {
    fn set_tls(&mut self, tls: Option<Tls>) {
        match self {
            BenchCommand::Produce(args) => args.target.tls = tls,
            BenchCommand::Consume(args) => args.target.tls = tls,
            BenchCommand::E2e(args) => args.target.tls = tls,
            BenchCommand::Sweep(args) => args.target.tls = tls,
            BenchCommand::Workload(args) => args.tls = tls,
            BenchCommand::Compare(_) | BenchCommand::Limits(_) | BenchCommand::Reproduce(_) => {}
        }
    }

    fn set_namesrv(&mut self, namesrv: &str) {
        let field = match self {
            BenchCommand::Produce(args) => &mut args.target.namesrv,
            BenchCommand::Consume(args) => &mut args.target.namesrv,
            BenchCommand::E2e(args) => &mut args.target.namesrv,
            BenchCommand::Sweep(args) => &mut args.target.namesrv,
            BenchCommand::Workload(args) => &mut args.namesrv,
            BenchCommand::Compare(_) | BenchCommand::Limits(_) | BenchCommand::Reproduce(_) => {
                return;
            }
        };
        *field = namesrv.to_owned();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        BenchCli::command().debug_assert();
    }

    #[test]
    fn the_default_name_server_applies_if_none_is_given() {
        let parsed = |words: &[&str]| {
            let words = words.iter().map(OsString::from).collect();
            match BenchCli::parse_with_defaults(words, Some("there:1"), None).verb {
                BenchCommand::Produce(args) => args.target.namesrv,
                BenchCommand::Limits(_) => "none".to_owned(),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(parsed(&["ringmq bench", "produce", "--namesrv", "here:2"]), "here:2");
        assert_eq!(parsed(&["ringmq bench", "limits"]), "none");
        if std::env::var_os("NAMESRV_ADDR").is_none() {
            assert_eq!(parsed(&["ringmq bench", "produce"]), "there:1");
        }
    }
}
