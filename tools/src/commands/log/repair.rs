//! `log repair`: replaces the corrupt ranges of a log with the data of a running replica.

use std::path::Path;

use ringmq_args::GlobalOptions;
use ringmq_commands::connect_admin;
use ringmq_offline::{RepairOutcome, repair_directory};
use ringmq_terminal::failure::{CommandError, error_chain};
use ringmq_terminal::output;

use super::{failure, open_directory, reporter};

pub(super) async fn run(
    path: &Path,
    from: &str,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let directory = open_directory(path, global)?;
    if directory.is_open_by_broker {
        let message = format!("a broker has {} open", path.display());
        return Err(CommandError::new(message, "stop it, repair its log, and start it again"));
    }
    let admin = connect_admin(global).await?;
    let read_log = async |shard, position, bytes| {
        admin.read_log(from, shard, position, bytes).await.map_err(|error| error_chain(&error))
    };
    let RepairOutcome { repaired_bytes, unrepaired } =
        repair_directory(&directory, from, read_log, reporter(global)).await.map_err(failure)?;
    global.print_status(format_args!("repaired {}", output::bytes(repaired_bytes)));
    if unrepaired.is_empty() {
        return Ok(());
    }
    let message = format!("not repaired: {}", unrepaired.join("; "));
    Err(CommandError::new(
        message,
        "name another broker of the replica set, or keep the log as it is",
    ))
}
