//! Arguments of `ringmq context`.

use clap::Subcommand;

/// `context`.
#[derive(Debug, Subcommand)]
pub enum ContextVerb {
    /// Save --namesrv, --user, --password-file and the --tls options under a name
    ///
    /// For an existing context, omitted options are unchanged. A context has the path of the
    /// password file, never the password.
    #[command(
        aliases = ["add", "create", "set"],
        after_help = "Example:\n  \
                      ringmq context save prod --namesrv names-1:9876 --user ada --tls-ca ca.pem --use"
    )]
    Save {
        /// Name of the context
        name: String,
        /// Also make it the current context
        #[arg(long = "use", alias = "select")]
        select: bool,
    },
    /// List the contexts; * marks the current one
    Ls,
    /// Make a context the current one, which commands use unless they are given an address
    #[command(alias = "select")]
    Use {
        /// Name of the context
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no context
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// Delete a context
    Rm {
        /// Name of the context
        name: String,
    },
}
