//! Arguments of `ringmq canary`.

use clap::{ArgGroup, Args, Subcommand};

/// `canary`.
#[derive(Debug, Subcommand)]
pub enum CanaryVerb {
    /// List the canaries and their states
    Ls,
    /// Create a canary group, which gets no messages until it is started
    Create(CanaryCreateArgs),
    /// Give the selected messages to the canary group instead of the stable group
    #[command(after_help = "It takes about 5 s, and can be repeated after an interruption.")]
    Start {
        /// The stable group
        group: String,
    },
    /// Give all messages to the stable group again, and wait until the canary has finished its own
    #[command(after_help = "It takes at least 5 s, and can be repeated after an interruption.")]
    Stop {
        /// The stable group
        group: String,
        /// Redeliver the canary's unconsumed messages, retries and dead letters to the stable group
        #[arg(long = "return")]
        returns_backlog: bool,
    },
    /// Remove a stopped canary, and delete the canary group
    Rm {
        /// The stable group
        group: String,
    },
}

/// `canary create`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("selector").required(true)))]
pub struct CanaryCreateArgs {
    /// The stable group, which gets all messages that are not selected
    pub group: String,
    /// Name of the canary group, which the new version of the consumer uses
    #[arg(long = "as", value_name = "CANARY")]
    pub canary_group: String,
    /// Select messages of this topic; can be repeated
    #[arg(long = "topic", value_name = "TOPIC", required = true)]
    pub topics: Vec<String>,
    /// Select the messages for which this SQL92 condition is true
    #[arg(long = "match", value_name = "CONDITION", group = "selector")]
    pub condition: Option<String>,
    /// Select this share of the messages, by their first key or else their ID
    #[arg(long, value_name = "N", group = "selector", value_parser = clap::value_parser!(u8).range(1..=100))]
    pub percent: Option<u8>,
}
