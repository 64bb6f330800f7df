//! `log diff`: compares the logs of two brokers of a replica set.

use std::path::Path;

use ringmq_args::GlobalOptions;
use ringmq_offline::{ShardDiff, diff_directories};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, ListColumn, bytes};

use super::{failure, open_directory};

const COLUMNS: &[ListColumn<ShardDiff>] = &[
    ListColumn::number("SHARD", |row: &ShardDiff| row.shard.to_string()),
    ListColumn::number("END OF FIRST", |row: &ShardDiff| row.first_end.to_string()),
    ListColumn::number("END OF SECOND", |row: &ShardDiff| row.second_end.to_string()),
    ListColumn::number("COMPARED", |row: &ShardDiff| bytes(row.compared_bytes)),
    ListColumn::text("STATE", |row: &ShardDiff| match (&row.why, row.differs_at) {
        (Some(why), Some(at)) => format!("differs at {at}: {why}"),
        (Some(why), None) => why.clone(),
        _ if row.first_lacks_bytes + row.second_lacks_bytes > 0 => format!(
            "equal where both have it; {} in one only: `ringmq log verify` shows whether that is \
             corruption",
            bytes(row.first_lacks_bytes + row.second_lacks_bytes)
        ),
        _ if row.first_end == row.second_end => "equal".to_owned(),
        _ if row.first_end < row.second_end => "equal, the second is longer".to_owned(),
        _ => "equal, the first is longer".to_owned(),
    }),
];

pub(super) fn run(first: &Path, second: &Path, global: &GlobalOptions) -> Result<(), CommandError> {
    let (first, second) = (open_directory(first, global)?, open_directory(second, global)?);
    let rows = diff_directories(&first, &second).map_err(failure)?;
    output::list(global.output, "shards", &rows, COLUMNS)?;
    match rows.iter().filter(|row| row.why.is_some()).count() {
        0 => Ok(()),
        count => Err(CommandError::new(
            format!("the logs of {} differ", output::count(count as u64, "shard")),
            "the slave truncates its log when it next replicates from the master",
        )),
    }
}
