//! Ratios as bars around 1, and `bench/results/goals.svg`: how near each figure is to its goal.

use askama::Template;

use super::{Goal, Row};

const LEFT: f64 = 440.0;
const RIGHT: f64 = 940.0;
const TOP: u32 = 40;
const ROW: u32 = 22;
/// The scale of the goals ends at 8.
const DOUBLINGS: i32 = 3;

/// What a bar shows.
pub(super) struct Ratio {
    pub(super) name: String,
    /// The tooltip.
    pub(super) title: String,
    /// More is better.
    pub(super) value: f64,
    pub(super) holds: bool,
}

#[derive(Template)]
#[template(path = "goals.svg")]
struct Picture {
    heading: &'static str,
    middle: &'static str,
    height: u32,
    ticks: Vec<Tick>,
    bars: Vec<Bar>,
}

struct Tick {
    x: f64,
    label: String,
    is_goal: bool,
}

struct Bar {
    name: String,
    title: String,
    label: String,
    holds: bool,
    y: u32,
    x: f64,
    width: f64,
    label_x: f64,
}

/// How much better than its goal a figure is: 1 just meets it. `None` without a goal.
fn nearness(row: &Row) -> Option<f64> {
    match row.goal {
        Goal::AtLeast(goal) => Some(row.judged() / goal),
        Goal::AtMost(goal) => Some(goal / row.judged()),
        Goal::Shown => None,
    }
}

fn across(ratio: f64, doublings: i32) -> f64 {
    let share = (ratio.max(1e-9).log2() / f64::from(doublings)).clamp(-1.0, 1.0);
    ((LEFT + RIGHT) / 2.0 + share * (RIGHT - LEFT) / 2.0).round()
}

/// The picture of all rows that have a goal, with the names of their benchmarks.
///
/// # Errors
/// Where the template cannot be filled in.
pub fn picture<'a>(rows: impl Iterator<Item = (&'a str, &'a Row)>) -> askama::Result<String> {
    let ratios = rows.filter_map(|(subject, row)| {
        let title = [row.shown(), row.compared(), row.asks()?, row.verdict()].join("; ");
        Some(Ratio {
            name: format!("{subject}: {}", row.what),
            title,
            value: nearness(row)?,
            holds: row.holds()?,
        })
    });
    draw("How near each figure is to its goal", "1 is the goal", DOUBLINGS, ratios)
}

/// Bars on a logarithmic scale with so many doublings on each side of 1. Longer bars end there.
pub(super) fn draw(
    heading: &'static str,
    middle: &'static str,
    doublings: i32,
    ratios: impl Iterator<Item = Ratio>,
) -> askama::Result<String> {
    let goal_x = across(1.0, doublings);
    let bars: Vec<Bar> = (0..)
        .zip(ratios)
        .map(|(at, Ratio { name, title, value, holds })| {
            let end = across(value, doublings);
            let (x, width) = (end.min(goal_x), (end - goal_x).abs().max(2.0));
            Bar {
                name: shortened(&name),
                title,
                label: format!("{value:.2}"),
                holds,
                y: TOP + at * ROW,
                x,
                width,
                label_x: end.max(goal_x) + 5.0,
            }
        })
        .collect();
    let ticks = (-doublings..=doublings).map(|power| 2f64.powi(power)).map(|at| Tick {
        x: across(at, doublings),
        label: format!("{at}"),
        is_goal: at == 1.0,
    });
    let height = TOP + bars.len() as u32 * ROW + 40;
    Picture { heading, middle, height, ticks: ticks.collect(), bars }.render()
}

/// A name, cut off where the bars begin.
fn shortened(name: &str) -> String {
    const MOST: usize = 68;
    match name.char_indices().nth(MOST) {
        None => name.to_owned(),
        Some((end, _)) => format!("{}…", &name[..end]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::goals::Results;

    #[test]
    fn goals_that_hold_are_right_of_the_line_and_missed_ones_left_of_it() {
        let mut results = Results::new("one");
        results.ratio("p50 < p99", "us", (100.0, 100.0), "p99", Goal::AtMost(2.0));
        results.ratio("rate", "GB/s", (1.0, 4.0), "an echo", Goal::AtLeast(0.5));
        results.figure("no goal", "us", 5.0, Goal::Shown);
        let text = picture(results.rows.iter().map(|row| ("one", row))).unwrap();
        assert_eq!(text.matches("<title>").count(), 2, "{text}");
        assert!(text.contains("p50 &#60; p99") || text.contains("p50 &lt; p99"), "{text}");
        let middle = across(1.0, DOUBLINGS);
        assert!(text.contains(&format!("class=\"holds\" x=\"{middle}\"")), "{text}");
        assert!(across(nearness(&results.rows[1]).unwrap(), DOUBLINGS) < middle);
        assert!(text.contains(">0.50<"), "half of its goal: {text}");
    }
}
