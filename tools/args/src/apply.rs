//! Arguments of `ringmq apply`.

use std::path::PathBuf;

use clap::Args;

/// `apply`.
#[derive(Debug, Args)]
#[command(
    after_help = "The file has the tables [topics.NAME], [groups.NAME] and [users.NAME]. Their keys \
                        are the flags of the `create` commands. What the file does not name stays as \
                        it is.\n\n\
                        Exit codes: 0 the cluster matches the file, 1 --check found a difference or a \
                        change failed, 2 the file has an error or a change needs --yes, 5 a broker \
                        is offline."
)]
pub struct ApplyArgs {
    /// The TOML file
    pub file: PathBuf,
    /// Show the differences, and change nothing
    #[arg(long)]
    pub check: bool,
}
