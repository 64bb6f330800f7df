//! Ratios as bars around 1.

use askama::Template;

const LEFT: f64 = 440.0;
const RIGHT: f64 = 940.0;
const TOP: u32 = 40;
const ROW: u32 = 22;
/// The scale ends at 16.
const DOUBLINGS: i32 = 4;

/// What a bar shows.
pub(super) struct ChartRatio {
    pub(super) name: String,
    /// The tooltip.
    pub(super) title: String,
    /// The ratio; higher is better. `None` if it was not measured.
    pub(super) value: Option<f64>,
}

#[derive(Template)]
#[template(path = "goals.svg")]
struct BarChartTemplate {
    heading: &'static str,
    height: u32,
    ticks: Vec<RatioTick>,
    bars: Vec<RatioBar>,
}

struct RatioTick {
    x: f64,
    label: String,
    is_goal: bool,
}

struct RatioBar {
    name: String,
    title: String,
    label: String,
    holds: bool,
    y: u32,
    x: f64,
    width: f64,
    label_x: f64,
}

fn ratio_to_x(ratio: f64) -> f64 {
    let share = (ratio.max(1e-9).log2() / f64::from(DOUBLINGS)).clamp(-1.0, 1.0);
    ((LEFT + RIGHT) / 2.0 + share * (RIGHT - LEFT) / 2.0).round()
}

/// Draws bars on a logarithmic scale. Longer ones are clipped at its end.
pub(super) fn draw(
    heading: &'static str,
    ratios: impl Iterator<Item = ChartRatio>,
) -> askama::Result<String> {
    let goal_x = ratio_to_x(1.0);
    let bars: Vec<RatioBar> = (0..)
        .zip(ratios)
        .map(|(at, ChartRatio { name, title, value })| {
            let end = ratio_to_x(value.unwrap_or(1.0));
            let x = end.min(goal_x);
            let width = (end - goal_x).abs().max(2.0);
            RatioBar {
                name: truncate_name(&name),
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
    let ticks = (-DOUBLINGS..=DOUBLINGS).map(|power| 2f64.powi(power)).map(|at| RatioTick {
        x: ratio_to_x(at),
        label: format!("{at}"),
        is_goal: at == 1.0,
    });
    let height = TOP + bars.len() as u32 * ROW + 40;
    BarChartTemplate { heading, height, ticks: ticks.collect(), bars }.render()
}

/// A name, cut off where the bars begin.
fn truncate_name(name: &str) -> String {
    const CHARS_MAX: usize = 68;
    match name.char_indices().nth(CHARS_MAX) {
        None => name.to_owned(),
        Some((end, _)) => format!("{}…", &name[..end]),
    }
}
