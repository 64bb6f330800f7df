//! Arguments of `ringmq tune` and `ringmq bench`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::values;

/// `tune`.
#[derive(Debug, Subcommand)]
pub enum TuneVerb {
    /// Check this host for settings that increase latency, and suggest fixes
    #[command(
        after_help = "Exits with 1 if a broker would not work here, or would break its guarantees.\n\n\
                      Limits and permissions are those of this process. To check a running broker, run this where it runs:\n\
                      as the same user, or with `docker exec CONTAINER ringmq tune check`."
    )]
    Check(TuneCheckArgs),
}

/// `tune check`.
#[derive(Debug, Args)]
pub struct TuneCheckArgs {
    /// The broker's data directory, or the location of a new one
    #[arg(long, default_value = ".", value_name = "DIR")]
    pub dir: PathBuf,
    /// CPUs that the broker uses, as in 0-3,8 [default: all]
    #[arg(long, value_name = "CPUS", value_parser = values::cpus)]
    pub cpus: Option<values::CpuList>,
    /// Directory that holds /proc and /sys
    #[arg(long, default_value = "/", value_name = "DIR", hide = true)]
    pub root: PathBuf,
}

/// `bench`.
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// Verb and options of ringmq-bench: `ringmq bench --help` lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "VERB")]
    pub arguments: Vec<OsString>,
}
