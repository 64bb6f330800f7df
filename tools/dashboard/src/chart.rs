//! Charts. The page has the values, and the browser draws them.
//!
//! The axis starts at zero. Only the lines of lagging queues have a colour of their own.

use crate::text;
use askama::Template;
use serde::Serialize;
use std::time::Duration;

/// A time series chart: its legend, and its values as JSON for the browser to draw.
#[derive(Debug, Template)]
#[template(path = "chart.html")]
pub(crate) struct Chart {
    id: &'static str,
    title: &'static str,
    /// CSS class for the size: `low`, `mini`, or empty.
    size: &'static str,
    label: String,
    keys: Vec<LegendEntry>,
    data: String,
}

/// One series of a chart.
#[derive(Debug, Serialize)]
pub(crate) struct ChartLine {
    #[serde(skip)]
    pub(crate) name: String,
    /// The line's colour: `first`, `second`, `hot`, `near` or `many`.
    pub(crate) tone: &'static str,
    pub(crate) values: Vec<f64>,
}

#[derive(Debug)]
struct LegendEntry {
    name: String,
    tone: &'static str,
    now: String,
}

#[derive(Serialize)]
struct ChartJson<'a> {
    /// Unix time of each value, in seconds.
    at: &'a [u64],
    lines: &'a [ChartLine],
    is_age: bool,
    is_share: bool,
    limit: Option<f64>,
}

/// The unit of a chart's values.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChartUnit {
    Rate,
    /// An age in seconds, with the lag threshold.
    AgeWithLagThreshold(Duration),
    Percent,
}

impl Chart {
    /// A chart of messages per second.
    pub(crate) fn rates(
        id: &'static str,
        title: &'static str,
        at: &[u64],
        lines: Vec<ChartLine>,
    ) -> Chart {
        Chart::new(id, title, "", at, lines, ChartUnit::Rate, text::rate)
    }

    /// A chart of percentages.
    pub(crate) fn percentages(
        id: &'static str,
        title: &'static str,
        at: &[u64],
        lines: Vec<ChartLine>,
    ) -> Chart {
        Chart::new(id, title, "low", at, lines, ChartUnit::Percent, |share| format!("{share:.0}%"))
    }

    /// A chart of message ages in seconds, with the lag threshold marked.
    pub(crate) fn ages(
        id: &'static str,
        title: &'static str,
        size: &'static str,
        at: &[u64],
        lines: Vec<ChartLine>,
        lag_threshold: Duration,
    ) -> Chart {
        // Shorter delays are not recorded.
        let format_value = |seconds: f64| match seconds < 1.0 {
            true => "under 1s".to_owned(),
            false => text::age(Duration::from_secs_f64(seconds)),
        };
        Chart::new(
            id,
            title,
            size,
            at,
            lines,
            ChartUnit::AgeWithLagThreshold(lag_threshold),
            format_value,
        )
    }

    fn new(
        id: &'static str,
        title: &'static str,
        size: &'static str,
        at: &[u64],
        lines: Vec<ChartLine>,
        unit: ChartUnit,
        format_value: impl Fn(f64) -> String,
    ) -> Chart {
        let last = |line: &ChartLine| format_value(line.values.last().copied().unwrap_or(0.0));
        let key = |line: &ChartLine| LegendEntry {
            name: line.name.clone(),
            tone: line.tone,
            now: last(line),
        };
        let mut keys: Vec<LegendEntry> = lines.iter().map(key).collect();
        let labels: Vec<String> =
            keys.iter().map(|key| format!("{} {}", key.name, key.now)).collect();
        let label = format!("{title}: {}", labels.join(", "));
        let limit = match unit {
            ChartUnit::AgeWithLagThreshold(limit) => Some(limit),
            _ => None,
        };
        if let Some(limit) = limit {
            let name = format!("lag threshold {}", text::format_duration_setting(limit));
            keys.push(LegendEntry { name, tone: "limit", now: String::new() });
        }
        let limit = limit.map(|limit| limit.as_secs_f64());
        let is_age = limit.is_some();
        let is_share = unit == ChartUnit::Percent;
        let data = ChartJson { at, lines: &lines, is_age, is_share, limit };
        let data = serde_json::to_string(&data).unwrap_or_default();
        Chart { id, title, size, label, keys, data }
    }
}
