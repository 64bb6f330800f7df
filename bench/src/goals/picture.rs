//! Ratios as bars around 1.

use askama::Template;

const LEFT: f64 = 440.0;
const RIGHT: f64 = 940.0;
const TOP: u32 = 40;
const ROW: u32 = 22;
/// The scale ends at 16.
const DOUBLINGS: i32 = 4;

/// What a bar shows.
pub(super) struct Ratio {
    pub(super) name: String,
    /// The tooltip.
    pub(super) title: String,
    /// More is better. `None`: it was not measured.
    pub(super) value: Option<f64>,
}

#[derive(Template)]
#[template(path = "goals.svg")]
struct Picture {
    heading: &'static str,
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

fn across(ratio: f64) -> f64 {
    let share = (ratio.max(1e-9).log2() / f64::from(DOUBLINGS)).clamp(-1.0, 1.0);
    ((LEFT + RIGHT) / 2.0 + share * (RIGHT - LEFT) / 2.0).round()
}

/// Bars on a logarithmic scale. Longer ones end with it.
pub(super) fn draw(
    heading: &'static str,
    ratios: impl Iterator<Item = Ratio>,
) -> askama::Result<String> {
    let goal_x = across(1.0);
    let bars: Vec<Bar> = (0..)
        .zip(ratios)
        .map(|(at, Ratio { name, title, value })| {
            let end = across(value.unwrap_or(1.0));
            let (x, width) = (end.min(goal_x), (end - goal_x).abs().max(2.0));
            Bar {
                name: shortened(&name),
                title,
                label: value
                    .map_or_else(|| "not measured".to_owned(), |value| format!("{value:.2}")),
                holds: value >= Some(1.0),
                y: TOP + at * ROW,
                x,
                width,
                label_x: end.max(goal_x) + 5.0,
            }
        })
        .collect();
    let ticks = (-DOUBLINGS..=DOUBLINGS).map(|power| 2f64.powi(power)).map(|at| Tick {
        x: across(at),
        label: format!("{at}"),
        is_goal: at == 1.0,
    });
    let height = TOP + bars.len() as u32 * ROW + 40;
    Picture { heading, height, ticks: ticks.collect(), bars }.render()
}

/// A name, cut off where the bars begin.
fn shortened(name: &str) -> String {
    const MOST: usize = 68;
    match name.char_indices().nth(MOST) {
        None => name.to_owned(),
        Some((end, _)) => format!("{}…", &name[..end]),
    }
}
