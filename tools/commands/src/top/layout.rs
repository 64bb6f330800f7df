//! Lays out a load snapshot to fit the terminal.
//!
//! Invariant: there are no more lines than the terminal has, and none is wider. The tables share
//! the height evenly and lose their least busy rows; long names are cut before numbers are.

use console::{measure_text_width, truncate_str};
use ringmq_args::TopArgs;
use ringmq_terminal::output::{self, ListColumn, OutputFormat, age};

use super::{GROUP_COLUMNS, LoadSnapshot, SHARD_COLUMNS, TOPIC_COLUMNS};

/// Minimum width to which a name is truncated.
const NAME_WIDTH_MIN: usize = 8;

/// The lines for a terminal with this height and width. `snapshot` has the busiest rows first.
pub(super) fn render_lines(
    snapshot: Option<&LoadSnapshot>,
    args: &TopArgs,
    form: OutputFormat,
    height: usize,
    width: usize,
) -> Vec<String> {
    let title = format!("ringmq top, every {}, q quits", age(args.every));
    let mut lines = match snapshot {
        None => vec![format!("{title}: measuring")],
        Some(snapshot) => {
            // Reserves lines for the title and the three headers, and a blank line before each if
            // there is space.
            let gap = usize::from(height >= 16);
            let all = [snapshot.topics.len(), snapshot.groups.len(), snapshot.shards.len()];
            let space = height.saturating_sub(4 + 3 * gap);
            let [topics, groups, shards] =
                distribute_rows(space, all.map(|rows| rows.min(args.rows)));
            let title = match snapshot.missing.is_empty() {
                true => {
                    format!("{title}: {topics} of {} topics, {shards} of {} shards", all[0], all[2])
                }
                false => format!("{title}: {}", snapshot.missing_text()),
            };
            let tables = [
                fit_table(form, &snapshot.topics[..topics], TOPIC_COLUMNS, width, |row| {
                    &mut row.topic
                }),
                fit_table(form, &snapshot.groups[..groups], GROUP_COLUMNS, width, |row| {
                    &mut row.group
                }),
                fit_table(form, &snapshot.shards[..shards], SHARD_COLUMNS, width, |row| {
                    &mut row.broker
                }),
            ];
            let tables = tables.map(|table| "\n".repeat(gap) + &table).concat();
            [title].into_iter().chain(tables.lines().map(str::to_owned)).collect()
        }
    };
    lines.truncate(height);
    lines.iter().map(|line| truncate_str(line, width, "").into_owned()).collect()
}

/// Gives the tables a row each in turn, until they have what they want or the space is used up.
fn distribute_rows(mut space: usize, wanted: [usize; 3]) -> [usize; 3] {
    let mut given = [0; 3];
    while space > 0 && given != wanted {
        for (given, wanted) in given.iter_mut().zip(wanted) {
            let more = usize::from(space > 0 && *given < wanted);
            *given += more;
            space -= more;
        }
    }
    given
}

fn fit_table<T: Clone>(
    form: OutputFormat,
    rows: &[T],
    columns: &[ListColumn<T>],
    width: usize,
    name: fn(&mut T) -> &mut String,
) -> String {
    let mut rows = rows.to_vec();
    let widest = output::table(form, &rows, columns).lines().map(measure_text_width).max();
    let surplus = widest.unwrap_or(0).saturating_sub(width);
    let longest = rows.iter_mut().map(|row| measure_text_width(name(row))).max().unwrap_or(0);
    let kept = longest.saturating_sub(surplus).max(NAME_WIDTH_MIN);
    for name in rows.iter_mut().map(name) {
        *name = truncate_str(name, kept, "…").into_owned();
    }
    output::table(form, &rows, columns)
}
