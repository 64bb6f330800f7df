//! The page of a comparison.

use ringmq_load::environment::format_utc;

use super::charts::percentiles::{SvgCurve, percentile_curves};
use super::charts::ratios::ratio_chart;
use super::lists;
use super::page::{KeyValueList, MetricCard, ReportPage, ReportSection, badge};
use crate::compare::{ChangeVerdict, ComparisonSide, MetricComparison, RunComparison};
use crate::outcome::DIRECTIONS;

/// Renders the HTML report of a comparison.
pub fn compare_page(
    comparison: &RunComparison,
    before: &ComparisonSide,
    after: &ComparisonSide,
) -> anyhow::Result<String> {
    let verdict = if comparison.regression {
        badge("bad", "B is a regression")
    } else {
        badge("good", "no regression")
    };
    let mut badges = vec![verdict];
    badges.extend(comparison.differences.iter().map(|text| badge("warn", text)));
    badges.extend(comparison.remarks.iter().map(|text| badge("warn", text)));
    let mut sections = vec![ReportSection {
        title: "Ratios",
        note: format!(
            "B / A with 95 % bootstrap intervals; resampled: {}. Of latencies, left of 1 is \
             better; of rates, right of it. Worse by up to {:.1} % is no regression. A percentile \
             with fewer than 10 samples beyond it is not judged.",
            comparison.resampled,
            comparison.tolerance_ratio * 100.0
        ),
        plots: ratio_chart(&comparison.rows).into_iter().collect(),
        head: vec!["metric", "A", "B", "B / A", "95 % interval", "verdict"],
        rows: comparison.rows.iter().map(|row| row.table_cells().to_vec()).collect(),
        numbers: true,
        words_last: true,
    }];
    for direction in DIRECTIONS {
        let Some((a, b)) =
            before.sparse_latencies(direction).zip(after.sparse_latencies(direction))
        else {
            continue;
        };
        let curves = [
            SvgCurve { name: "A", class: "l1", dashed: true, latencies: a },
            SvgCurve { name: "B", class: "l2", dashed: false, latencies: b },
        ];
        sections.push(ReportSection {
            title: if direction == "produce" { "Produce response" } else { "End to end" },
            note: "Repeats merged through their histograms.".to_owned(),
            plots: percentile_curves(&curves).into_iter().collect(),
            ..ReportSection::default()
        });
    }
    let side = |name: &str, side: &ComparisonSide| KeyValueList {
        title: format!("{name}: {}", side.names().join(", ")),
        rows: lists::environment_rows(&side.first_report().environment),
    };
    let page = ReportPage {
        title: format!("{}: B against A", before.first_report().verb),
        subtitle: format!(
            "A {} and B {}",
            format_utc(before.first_report().environment.started_at_ms),
            format_utc(after.first_report().environment.started_at_ms)
        ),
        badges,
        cards: vec![comparison.rows.iter().take(4).map(ratio_card).collect()],
        sections,
        lists: vec![
            KeyValueList {
                title: "Parameters of A".to_owned(),
                rows: lists::parameter_rows(&before.first_report().parameters),
            },
            side("A", before),
            side("B", after),
        ],
    };
    page.to_html()
}

fn ratio_card(row: &MetricComparison) -> MetricCard {
    let [metric, _, _, ratio, interval, _] = row.table_cells();
    let value = match row.judgement {
        ChangeVerdict::Regression => format!("{ratio} worse"),
        ChangeVerdict::Improvement => format!("{ratio} better"),
        _ => ratio,
    };
    MetricCard { name: metric, value, note: interval }
}
