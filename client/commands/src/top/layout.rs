//! Fits a look into a terminal.
//!
//! Invariant: there are no more lines than the terminal has, and none is wider. The tables share
//! the height evenly and lose their least busy rows; long names are cut before numbers are.

use console::{measure_text_width, truncate_str};
use ringmq_args::Top;
use ringmq_terminal::output::{self, Column, Form, age};

use super::{GROUPS, Look, SHARDS, TOPICS};

/// Fewest characters that are left of a name.
const NAME_MIN: usize = 8;

/// The lines for a terminal with this height and width. `look` has the busiest rows first.
pub(super) fn lines(
    look: Option<&Look>,
    args: &Top,
    form: Form,
    (height, width): (usize, usize),
) -> Vec<String> {
    let title = format!("ringmq top, every {}, q quits", age(args.every));
    let mut lines = match look {
        None => vec![format!("{title}: measuring")],
        Some(look) => {
            // The title and the three headers, and a blank line before each if there is space.
            let gap = usize::from(height >= 16);
            let all = [look.topics.len(), look.groups.len(), look.shards.len()];
            let space = height.saturating_sub(4 + 3 * gap);
            let [topics, groups, shards] = share(space, all.map(|rows| rows.min(args.rows)));
            let title = match look.missing.is_empty() {
                true => {
                    format!("{title}: {topics} of {} topics, {shards} of {} shards", all[0], all[2])
                }
                false => format!("{title}: {}", look.missing_text()),
            };
            let tables = [
                table(form, &look.topics[..topics], TOPICS, width, |row| &mut row.topic),
                table(form, &look.groups[..groups], GROUPS, width, |row| &mut row.group),
                table(form, &look.shards[..shards], SHARDS, width, |row| &mut row.broker),
            ];
            let tables = tables.map(|table| "\n".repeat(gap) + &table).concat();
            [title].into_iter().chain(tables.lines().map(str::to_owned)).collect()
        }
    };
    lines.truncate(height);
    lines.iter().map(|line| truncate_str(line, width, "").into_owned()).collect()
}

/// Gives the tables a row each in turn, until they have what they want or the space is used up.
fn share(mut space: usize, wanted: [usize; 3]) -> [usize; 3] {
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

fn table<T: Clone>(
    form: Form,
    rows: &[T],
    columns: &[Column<T>],
    width: usize,
    name: fn(&mut T) -> &mut String,
) -> String {
    let mut rows = rows.to_vec();
    let widest = output::table(form, &rows, columns).lines().map(measure_text_width).max();
    let surplus = widest.unwrap_or(0).saturating_sub(width);
    let longest = rows.iter_mut().map(|row| measure_text_width(name(row))).max().unwrap_or(0);
    let kept = longest.saturating_sub(surplus).max(NAME_MIN);
    for name in rows.iter_mut().map(name) {
        *name = truncate_str(name, kept, "…").into_owned();
    }
    output::table(form, &rows, columns)
}
