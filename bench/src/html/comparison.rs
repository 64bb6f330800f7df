//! The page of a comparison.

use ringmq_load::environment::utc;

use super::charts::percentiles::{Curve, percentile_curves};
use super::charts::ratios::ratios;
use super::lists;
use super::page::{Card, List, Page, Section, badge};
use crate::compare::{Comparison, Judgement, Row, Side};
use crate::outcome::DIRECTIONS;

/// The page of a comparison.
pub fn compare_page(
    comparison: &Comparison,
    before: &Side,
    after: &Side,
) -> anyhow::Result<String> {
    let verdict = if comparison.regression {
        badge("bad", "B is a regression")
    } else {
        badge("good", "no regression")
    };
    let mut badges = vec![verdict];
    badges.extend(comparison.differences.iter().map(|text| badge("warn", text)));
    badges.extend(comparison.remarks.iter().map(|text| badge("warn", text)));
    let mut sections = vec![Section {
        title: "Ratios",
        note: format!(
            "B / A with 95 % bootstrap intervals; resampled: {}. Of latencies, left of 1 is \
             better; of rates, right of it. Worse by up to {:.1} % is no regression. A percentile \
             with fewer than 10 samples beyond it is not judged.",
            comparison.resampled,
            comparison.tolerance_ratio * 100.0
        ),
        plots: ratios(&comparison.rows).into_iter().collect(),
        head: vec!["metric", "A", "B", "B / A", "95 % interval", "verdict"],
        rows: comparison.rows.iter().map(|row| row.words().to_vec()).collect(),
        numbers: true,
        words_last: true,
    }];
    for direction in DIRECTIONS {
        let Some((a, b)) = before.merged(direction).zip(after.merged(direction)) else { continue };
        let curves = [
            Curve { name: "A", class: "l1", dashed: true, cells: a },
            Curve { name: "B", class: "l2", dashed: false, cells: b },
        ];
        sections.push(Section {
            title: if direction == "produce" { "Produce response" } else { "End to end" },
            note: "Repeats merged through their histograms.".to_owned(),
            plots: percentile_curves(&curves).into_iter().collect(),
            ..Section::default()
        });
    }
    let side = |name: &str, side: &Side| List {
        title: format!("{name}: {}", side.names().join(", ")),
        rows: lists::environment(&side.first().environment),
    };
    let page = Page {
        title: format!("{}: B against A", before.first().verb),
        subtitle: format!(
            "A {} and B {}",
            utc(before.first().environment.started_at_ms),
            utc(after.first().environment.started_at_ms)
        ),
        badges,
        cards: vec![comparison.rows.iter().take(4).map(compared).collect()],
        sections,
        lists: vec![
            List {
                title: "Parameters of A".to_owned(),
                rows: lists::parameters(&before.first().parameters),
            },
            side("A", before),
            side("B", after),
        ],
    };
    page.html()
}

fn compared(row: &Row) -> Card {
    let [figure, _, _, ratio, interval, _] = row.words();
    let value = match row.judgement {
        Judgement::Regression => format!("{ratio} worse"),
        Judgement::Improvement => format!("{ratio} better"),
        _ => ratio,
    };
    Card { name: figure, value, note: interval }
}
