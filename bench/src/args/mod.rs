//! The command line of `ringmq-bench`.

mod verbs;

use std::ffi::OsString;
use std::path::Path;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use ringmq::Tls;

pub use ringmq_load::args::{FlushMode, Load, Rate, Target, Watch};
pub use verbs::{
    Compare, Consume, EndToEnd, Limits, Of, Produce, Receive, Reproduce, Sweep, Workload,
    WorkloadLimits,
};

/// Load generator for RingMQ: rates, latency percentiles, and a check of every message.
#[derive(Debug, Parser)]
#[command(name = "ringmq-bench", version, arg_required_else_help = true)]
pub struct Arguments {
    /// What to run.
    #[command(subcommand)]
    pub verb: Verb,
}

/// What to run.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Send, then read back and check what was stored
    Produce(Produce),
    /// Read an existing --topic from its beginning to its end
    Consume(Consume),
    /// Send and receive at the same time: latency from due to received
    E2e(EndToEnd),
    /// Find the highest rate at which a latency bound holds
    Sweep(Sweep),
    /// Run a workload file of the OpenMessaging benchmark
    Workload(Workload),
    /// Compare result B with result A; exits with 1 if B is worse
    Compare(Compare),
    /// Measure the raw disk and loopback: the baseline for the other results
    Limits(Limits),
    /// Measure the goals of RingMQ again, in a checkout, and write the page of results
    Reproduce(Reproduce),
}

impl Arguments {
    /// Parses `words`, beginning with the name of the program, and ends the process if they are
    /// wrong. `namesrv` is used if they name none, and connections are encrypted as `tls` says.
    pub fn parse_as(words: Vec<OsString>, namesrv: Option<&str>, tls: Option<Tls>) -> Arguments {
        let name = words.first().map(|name| name.to_string_lossy().into_owned());
        let mut command = match name {
            Some(name) => Arguments::command().bin_name(name),
            None => Arguments::command(),
        };
        let matches = command.clone().get_matches_from(words);
        let mut arguments =
            Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        if let (Some(namesrv), Some((_, verb))) = (namesrv, matches.subcommand())
            && let Ok(Some(ValueSource::DefaultValue)) =
                verb.try_contains_id("namesrv").map(|_| verb.value_source("namesrv"))
        {
            arguments.verb.set_namesrv(namesrv);
        }
        arguments.verb.set_tls(tls);
        if let Err(text) = arguments.check() {
            command.error(ErrorKind::ValueValidation, text).exit();
        }
        arguments
    }

    /// The folder for results.
    pub fn out(&self) -> Option<&Path> {
        match &self.verb {
            Verb::Produce(args) => args.target.out.as_deref(),
            Verb::Consume(args) => args.target.out.as_deref(),
            Verb::E2e(args) => args.target.out.as_deref(),
            Verb::Sweep(args) => args.target.out.as_deref(),
            Verb::Workload(args) => args.out.as_deref(),
            Verb::Compare(args) => args.out.as_deref(),
            Verb::Limits(args) => args.out.as_deref(),
            Verb::Reproduce(_) => None,
        }
    }

    /// Checks options that could contradict each other.
    pub fn check(&self) -> Result<(), String> {
        match &self.verb {
            Verb::Produce(args) => args.load.check(),
            Verb::E2e(args) => args.load.check(),
            Verb::Sweep(args) => args.check(),
            Verb::Consume(_)
            | Verb::Limits(_)
            | Verb::Workload(_)
            | Verb::Compare(_)
            | Verb::Reproduce(_) => Ok(()),
        }
    }
}

impl Verb {
    fn set_tls(&mut self, tls: Option<Tls>) {
        match self {
            Verb::Produce(args) => args.target.tls = tls,
            Verb::Consume(args) => args.target.tls = tls,
            Verb::E2e(args) => args.target.tls = tls,
            Verb::Sweep(args) => args.target.tls = tls,
            Verb::Workload(args) => args.tls = tls,
            Verb::Compare(_) | Verb::Limits(_) | Verb::Reproduce(_) => {}
        }
    }

    fn set_namesrv(&mut self, namesrv: &str) {
        let set = match self {
            Verb::Produce(args) => &mut args.target.namesrv,
            Verb::Consume(args) => &mut args.target.namesrv,
            Verb::E2e(args) => &mut args.target.namesrv,
            Verb::Sweep(args) => &mut args.target.namesrv,
            Verb::Workload(args) => &mut args.namesrv,
            Verb::Compare(_) | Verb::Limits(_) | Verb::Reproduce(_) => return,
        };
        *set = namesrv.to_owned();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn a_name_server_is_taken_over_where_none_is_named() {
        let parsed = |words: &[&str]| {
            let words = words.iter().map(OsString::from).collect();
            match Arguments::parse_as(words, Some("there:1"), None).verb {
                Verb::Produce(args) => args.target.namesrv,
                Verb::Limits(_) => "none".to_owned(),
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
