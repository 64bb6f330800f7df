//! Charts. The page has the values, and the browser draws them.
//!
//! The axis starts at zero. Only late lines have a colour of their own.

use crate::text;
use askama::Template;
use serde::Serialize;
use std::time::Duration;

/// See the module.
#[derive(Debug, Template)]
#[template(path = "chart.html")]
pub(crate) struct Chart {
    id: &'static str,
    title: &'static str,
    /// `low`, `mini`, or nothing.
    size: &'static str,
    label: String,
    keys: Vec<Key>,
    data: String,
}

/// A line.
#[derive(Debug, Serialize)]
pub(crate) struct Line {
    #[serde(skip)]
    pub(crate) name: String,
    /// `first`, `second`, `hot`, `near` or `many`.
    pub(crate) tone: &'static str,
    pub(crate) values: Vec<f64>,
}

#[derive(Debug)]
struct Key {
    name: String,
    tone: &'static str,
    now: String,
}

#[derive(Serialize)]
struct Data<'a> {
    /// Unix time of each value, in seconds.
    at: &'a [u64],
    lines: &'a [Line],
    is_age: bool,
    is_share: bool,
    limit: Option<f64>,
}

/// What the values are.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Rate,
    /// With the limit above which a queue is late.
    Age(Duration),
    /// In percent.
    Share,
}

impl Chart {
    /// Messages a second.
    pub(crate) fn rates(
        id: &'static str,
        title: &'static str,
        at: &[u64],
        lines: Vec<Line>,
    ) -> Chart {
        Chart::new((id, title, ""), at, lines, Unit::Rate, text::rate)
    }

    /// Shares in percent.
    pub(crate) fn shares(
        id: &'static str,
        title: &'static str,
        at: &[u64],
        lines: Vec<Line>,
    ) -> Chart {
        Chart::new((id, title, "low"), at, lines, Unit::Share, |share| format!("{share:.0}%"))
    }

    /// Ages in seconds. `limit` is the one above which a queue is late.
    pub(crate) fn ages(
        id: &'static str,
        title: &'static str,
        size: &'static str,
        at: &[u64],
        lines: Vec<Line>,
        limit: Duration,
    ) -> Chart {
        // Shorter delays are not recorded.
        let show = |seconds: f64| match seconds < 1.0 {
            true => "under 1s".to_owned(),
            false => text::age(Duration::from_secs_f64(seconds)),
        };
        Chart::new((id, title, size), at, lines, Unit::Age(limit), show)
    }

    fn new(
        (id, title, size): (&'static str, &'static str, &'static str),
        at: &[u64],
        lines: Vec<Line>,
        unit: Unit,
        show: impl Fn(f64) -> String,
    ) -> Chart {
        let last = |line: &Line| show(line.values.last().copied().unwrap_or(0.0));
        let key = |line: &Line| Key { name: line.name.clone(), tone: line.tone, now: last(line) };
        let mut keys: Vec<Key> = lines.iter().map(key).collect();
        let said: Vec<String> =
            keys.iter().map(|key| format!("{} {}", key.name, key.now)).collect();
        let label = format!("{title}: {}", said.join(", "));
        let limit = match unit {
            Unit::Age(limit) => Some(limit),
            _ => None,
        };
        if let Some(limit) = limit {
            let name = format!("lag threshold {}", text::span(limit));
            keys.push(Key { name, tone: "limit", now: String::new() });
        }
        let limit = limit.map(|limit| limit.as_secs_f64());
        let (is_age, is_share) = (limit.is_some(), unit == Unit::Share);
        let data = Data { at, lines: &lines, is_age, is_share, limit };
        let data = serde_json::to_string(&data).unwrap_or_default();
        Chart { id, title, size, label, keys, data }
    }
}
