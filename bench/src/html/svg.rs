//! Plots as SVG text: frames, scales, ticks. Colours are classes of the page's style sheet, which
//! has a light and a dark theme.

use std::fmt::Write as _;

use ringmq_load::text::format_ns;

/// Width of every plot, in its own units; the page scales it.
pub(crate) const WIDTH: f64 = 1_000.0;
const MARGIN_LEFT: f64 = 74.0;
const MARGIN_RIGHT: f64 = 16.0;
const MARGIN_TOP: f64 = 30.0;
const MARGIN_BOTTOM: f64 = 40.0;

/// Maps values to positions on an axis.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AxisScale {
    from: f64,
    to: f64,
    log: bool,
}

impl AxisScale {
    /// A linear scale.
    pub(crate) fn linear(from: f64, to: f64) -> AxisScale {
        AxisScale { from, to: if to > from { to } else { from + 1.0 }, log: false }
    }

    /// A logarithmic scale. Both ends are above 0.
    pub(crate) fn log(from: f64, to: f64) -> AxisScale {
        let from = from.max(f64::MIN_POSITIVE);
        AxisScale { from, to: if to > from { to } else { from * 10.0 }, log: true }
    }

    /// The position of a value: 0 at the lower end, 1 at the upper.
    pub(crate) fn fraction(&self, value: f64) -> f64 {
        let share = if self.log {
            (value.max(f64::MIN_POSITIVE) / self.from).ln() / (self.to / self.from).ln()
        } else {
            (value - self.from) / (self.to - self.from)
        };
        share.clamp(0.0, 1.0)
    }

    /// The value at a fraction of the axis.
    pub(crate) fn value_at(&self, fraction: f64) -> f64 {
        if self.log {
            self.from * (self.to / self.from).powf(fraction)
        } else {
            self.from + fraction * (self.to - self.from)
        }
    }
}

/// A mark on an axis.
#[derive(Debug, Clone)]
pub(crate) struct AxisTick {
    /// The value that is marked.
    pub(crate) at: f64,
    /// The text beside the mark.
    pub(crate) label: String,
}

/// A plot that is being drawn.
#[derive(Debug)]
pub(crate) struct SvgPlot {
    text: String,
    height: f64,
    x: AxisScale,
    y: AxisScale,
    legend_x: f64,
}

impl SvgPlot {
    /// An empty plot. Screen readers read `label`.
    pub(crate) fn new(label: &str, height: f64, x: AxisScale, y: AxisScale) -> SvgPlot {
        let text = format!(
            "<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{}\">",
            escape(label)
        );
        SvgPlot { text, height, x, y, legend_x: MARGIN_LEFT }
    }

    /// The horizontal position of a value.
    pub(crate) fn x(&self, value: f64) -> f64 {
        MARGIN_LEFT + self.x.fraction(value) * (WIDTH - MARGIN_LEFT - MARGIN_RIGHT)
    }

    /// The vertical position of a value.
    pub(crate) fn y(&self, value: f64) -> f64 {
        self.height
            - MARGIN_BOTTOM
            - self.y.fraction(value) * (self.height - MARGIN_TOP - MARGIN_BOTTOM)
    }

    fn write(&mut self, text: std::fmt::Arguments<'_>) {
        self.text.write_fmt(text).expect("a string takes all");
    }

    /// A grey area from the left edge to `to`, with a word on it.
    pub(crate) fn shade_until(&mut self, to: f64, word: &str) {
        let left = self.x(self.x.from);
        let right = self.x(to);
        if right - left < 2.0 {
            return;
        }
        let top = MARGIN_TOP;
        let height = self.height - MARGIN_TOP - MARGIN_BOTTOM;
        let width = right - left;
        self.write(format_args!(
            "<rect class=\"shade\" x=\"{left:.1}\" y=\"{top}\" width=\"{width:.1}\" height=\"{height}\"/>"
        ));
        if width > 60.0 {
            let x = left + 6.0;
            let y = self.height - MARGIN_BOTTOM - 7.0;
            self.write(format_args!("<text x=\"{x:.1}\" y=\"{y:.1}\">{word}</text>"));
        }
    }

    /// Both axes with their lines and labels, and the title of the horizontal one.
    pub(crate) fn axes(&mut self, x_ticks: &[AxisTick], y_ticks: &[AxisTick], title: &str) {
        let bottom = self.height - MARGIN_BOTTOM;
        let right = WIDTH - MARGIN_RIGHT;
        for tick in y_ticks {
            let y = self.y(tick.at);
            self.write(format_args!(
                "<line class=\"grid\" x1=\"{MARGIN_LEFT}\" x2=\"{right}\" y1=\"{y:.1}\" y2=\"{y:.1}\"/>\
                 <text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{}</text>",
                MARGIN_LEFT - 8.0,
                y + 4.0,
                escape(&tick.label)
            ));
        }
        for tick in x_ticks {
            let x = self.x(tick.at);
            self.write(format_args!(
                "<line class=\"grid\" x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{MARGIN_TOP}\" y2=\"{bottom}\"/>\
                 <text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{}</text>",
                bottom + 17.0,
                escape(&tick.label)
            ));
        }
        self.write(format_args!(
            "<line class=\"axis\" x1=\"{MARGIN_LEFT}\" x2=\"{right}\" y1=\"{bottom}\" y2=\"{bottom}\"/>\
             <text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{}</text>",
            (MARGIN_LEFT + right) / 2.0,
            self.height - 5.0,
            escape(title)
        ));
    }

    /// A line through points.
    pub(crate) fn line(&mut self, class: &str, points: impl IntoIterator<Item = (f64, f64)>) {
        let mut path = String::new();
        for (x, y) in points {
            let x = self.x(x);
            let y = self.y(y);
            let letter = if path.is_empty() { 'M' } else { 'L' };
            write!(path, "{letter}{x:.1} {y:.1}").expect("a string takes all");
        }
        self.write(format_args!("<path class=\"line {class}\" d=\"{path}\"/>"));
    }

    /// A dot with a tooltip.
    pub(crate) fn dot(&mut self, class: &str, x: f64, y: f64, tooltip: &str) {
        let x = self.x(x);
        let y = self.y(y);
        self.write(format_args!(
            "<circle class=\"{class}\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"4\"><title>{}</title></circle>",
            escape(tooltip)
        ));
    }

    /// A filled box between values.
    pub(crate) fn area(&mut self, class: &str, opacity: f64, boxes: &[(f64, f64, f64, f64)]) {
        let mut path = String::new();
        for (x0, x1, y0, y1) in boxes {
            let x0 = self.x(*x0);
            let x1 = self.x(*x1);
            let y0 = self.y(*y0);
            let y1 = self.y(*y1);
            // Slightly wider than its share: otherwise white lines appear between neighbours.
            write!(path, "M{x0:.1} {y0:.1}H{:.1}V{y1:.1}H{x0:.1}Z", x1 + 0.15)
                .expect("a string takes all");
        }
        self.write(format_args!(
            "<path class=\"{class}\" fill-opacity=\"{opacity:.2}\" d=\"{path}\"/>"
        ));
    }

    /// Adds an entry to the legend above the plot.
    pub(crate) fn legend(&mut self, class: &str, dashed: bool, name: &str) {
        let x = self.legend_x;
        let dash = if dashed { " dash" } else { "" };
        self.write(format_args!(
            "<line class=\"line {class}{dash}\" x1=\"{x:.1}\" x2=\"{:.1}\" y1=\"14\" y2=\"14\"/>\
             <text class=\"ink\" x=\"{:.1}\" y=\"18\">{}</text>",
            x + 22.0,
            x + 29.0,
            escape(name)
        ));
        self.legend_x += 29.0 + 7.2 * name.chars().count() as f64 + 24.0;
    }

    /// Text left of a point, or at the left edge if there is no space.
    pub(crate) fn label(&mut self, x: f64, y: f64, text: &str) {
        let x = self.x(x) - 12.0;
        let y = self.y(y) + 4.0;
        let width = 7.2 * text.chars().count() as f64;
        let (x, anchor) = if x - width < MARGIN_LEFT { (4.0, "start") } else { (x, "end") };
        self.write(format_args!(
            "<text class=\"ink\" x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{}</text>",
            escape(text)
        ));
    }

    /// Text at the top.
    pub(crate) fn note(&mut self, text: &str) {
        let x = self.legend_x;
        self.write(format_args!("<text x=\"{x:.1}\" y=\"18\">{}</text>", escape(text)));
    }

    /// Returns the complete SVG.
    pub(crate) fn finish(mut self) -> String {
        self.text.push_str("</svg>");
        self.text
    }
}

/// Round marks of a linear scale, about `count` of them.
pub(crate) fn linear_ticks(
    scale: AxisScale,
    count: usize,
    label: impl Fn(f64) -> String,
) -> Vec<AxisTick> {
    let step = round_step((scale.to - scale.from) / count.max(1) as f64);
    let first = (scale.from / step).ceil() as i64;
    let last = (scale.to / step + 1e-9).floor() as i64;
    (first..=last).map(|at| at as f64 * step).map(|at| AxisTick { at, label: label(at) }).collect()
}

/// 1, 2 or 5 times a power of ten, at least `step`.
pub(crate) fn round_step(step: f64) -> f64 {
    let power = 10f64.powf(step.max(f64::MIN_POSITIVE).log10().floor());
    let factor = [1.0, 2.0, 5.0, 10.0].into_iter().find(|f| f * power >= step * 0.999);
    factor.unwrap_or(10.0) * power
}

/// Marks of a logarithmic scale: powers of ten, with 2 and 5 times these if there is space.
pub(crate) fn log_ticks(scale: AxisScale, label: impl Fn(f64) -> String) -> Vec<AxisTick> {
    let decades = (scale.to / scale.from).log10();
    let factors: &[f64] = if decades <= 3.0 { &[1.0, 2.0, 5.0] } else { &[1.0] };
    let first = scale.from.log10().floor() as i32;
    let last = scale.to.log10().ceil() as i32;
    let all = (first..=last).flat_map(|power| factors.iter().map(move |f| f * 10f64.powi(power)));
    all.filter(|at| *at >= scale.from * 0.999 && *at <= scale.to * 1.001)
        .map(|at| AxisTick { at, label: label(at) })
        .collect()
}

/// Formats a duration without trailing zeros: `10 ms`.
pub(crate) fn short_duration(ns: f64) -> String {
    let text = format_ns(ns.round() as u64);
    match text.split_once(' ') {
        Some((number, unit)) if number.contains('.') => {
            format!("{} {unit}", number.trim_end_matches('0').trim_end_matches('.'))
        }
        _ => text,
    }
}

/// Escapes text for an element or an attribute.
pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(ticks: &[AxisTick]) -> Vec<&str> {
        ticks.iter().map(|tick| tick.label.as_str()).collect()
    }

    #[test]
    fn ticks_are_round() {
        let ticks = linear_ticks(AxisScale::linear(0.0, 47.0), 5, |at| format!("{at}"));
        assert_eq!(labels(&ticks), ["0", "10", "20", "30", "40"]);
        let ticks = log_ticks(AxisScale::log(90_000.0, 12_000_000.0), short_duration);
        let expected = ["100 µs", "200 µs", "500 µs", "1 ms", "2 ms", "5 ms", "10 ms"];
        assert_eq!(labels(&ticks), expected);
        let ticks = log_ticks(AxisScale::log(1.0, 1e9), short_duration);
        assert_eq!(ticks.len(), 10);
    }

    #[test]
    fn scales_end_where_the_plot_ends() {
        for scale in
            [AxisScale::linear(5.0, 10.0), AxisScale::log(5.0, 500.0), AxisScale::linear(3.0, 3.0)]
        {
            assert_eq!((scale.fraction(scale.from), scale.fraction(scale.to)), (0.0, 1.0));
            assert!((scale.value_at(0.3) - scale.from) > 0.0);
            assert!((scale.fraction(scale.value_at(0.3)) - 0.3).abs() < 1e-9);
        }
    }

    #[test]
    fn nothing_breaks_out_of_an_attribute() {
        let plot = SvgPlot::new(
            "a \"b\" <c>",
            100.0,
            AxisScale::linear(0.0, 1.0),
            AxisScale::linear(0.0, 1.0),
        );
        assert!(plot.finish().contains("aria-label=\"a &quot;b&quot; &lt;c&gt;\""));
    }
}
