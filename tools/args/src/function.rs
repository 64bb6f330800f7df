//! Options of `function`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

/// `function`.
#[derive(Debug, Subcommand)]
pub enum FunctionVerb {
    /// Create the directory NAME with an example function and sample messages
    New {
        /// Name of the function
        #[arg(value_parser = parse_function_name)]
        name: String,
        /// Language of the example
        #[arg(long, value_enum, default_value_t = FunctionLanguage::Rust)]
        language: FunctionLanguage,
    },
    /// Build a function and run it here, on sample messages or on those of a topic
    #[command(
        after_help = "Exits with 1 if a call fails, a sample expects another result, or results depend on earlier calls."
    )]
    Test(FunctionTestArgs),
    /// Build a function and deploy it to all brokers; it replaces a function with the same name
    #[command(
        after_help = "Before it replaces a function, it compares both versions on the newest messages of --topic, or\nof the topics whose connected consumers call it."
    )]
    Deploy {
        /// The function.
        #[command(flatten)]
        source: FunctionCodeAndInputArgs,
    },
    /// List functions with their calls and faults
    Ls,
    /// Show a function: its version, callers, counters and last fault
    Describe {
        /// Name of the function
        name: String,
    },
    /// Delete a function
    Rm {
        /// Name of the function
        name: String,
        /// Delete it although consumers call it; they wait until it is deployed again
        #[arg(long)]
        force: bool,
    },
}

/// A language with a template.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FunctionLanguage {
    /// Needs cargo and the target wasm32-unknown-unknown
    Rust,
    /// Needs make, clang and lld
    C,
    /// Needs npm
    Assemblyscript,
}

/// Where the code of a function is, and on which messages it is tried.
#[derive(Debug, Args)]
pub struct FunctionCodeAndInputArgs {
    /// Name of the function
    #[arg(value_parser = parse_function_name)]
    pub name: String,
    /// Its directory, or a .wasm or .wat file [default: the directory NAME]
    pub path: Option<PathBuf>,
    /// Try it on the newest messages of this topic
    #[arg(long)]
    pub topic: Option<String>,
    /// Number of these messages
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(0..=100_000))]
    pub last: u32,
    /// An argument of the calls, without quotes; repeat for more. Samples with `args` keep theirs
    #[arg(long = "arg", value_name = "VALUE", allow_negative_numbers = true)]
    pub arguments: Vec<String>,
}

/// `function test`.
#[derive(Debug, Args)]
pub struct FunctionTestArgs {
    /// The function.
    #[command(flatten)]
    pub source: FunctionCodeAndInputArgs,
    /// File with sample messages as JSON [default: samples.jsonl beside the code]
    #[arg(long, value_name = "FILE", conflicts_with = "topic")]
    pub samples: Option<PathBuf>,
    /// The brokers' function_fuel, if it is not the default
    #[arg(long, value_name = "N")]
    pub fuel: Option<u32>,
    /// The brokers' function_fuel_per_byte, if it is not the default
    #[arg(long, value_name = "N")]
    pub fuel_per_byte: Option<u16>,
    /// The brokers' function_memory, if it is not the default
    #[arg(long, value_name = "SIZE", value_parser = ringmq_units::parse_bytes)]
    pub memory: Option<u64>,
    /// The brokers' function_body_bytes, if it is not the default
    #[arg(long, value_name = "SIZE", value_parser = ringmq_units::parse_bytes)]
    pub body_bytes: Option<u64>,
}

fn parse_function_name(text: &str) -> Result<String, String> {
    // Shells complete a directory with a slash.
    let name = text.trim_end_matches('/');
    let hint = if name.contains(['.', '/']) { "; a path follows the name: NAME PATH" } else { "" };
    ringmq_filter::check_function_name(name).map_err(|error| format!("{error}{hint}"))?;
    Ok(name.to_owned())
}
