//! The results beside the peers: `bench/results/peers.svg`, and a table for `bench/RESULTS.md`.
//!
//! Both have every measurement, whether RingMQ wins or loses it.

use super::{LATENCY, THROUGHPUT};
use crate::goals::picture::{Ratio, draw};
use crate::goals::{Results, Row, amount};

const HEADING: &str = "How many times as fast RingMQ is as the best other broker in each row";
/// The scale ends at 16.
const DOUBLINGS: i32 = 4;

/// The rows of each measurement: one for each peer.
fn measurements(results: &Results) -> impl Iterator<Item = &[Row]> {
    let all = results.rows.chunk_by(|a, b| a.what == b.what);
    all.filter(|rows| [LATENCY, THROUGHPUT].contains(&rows[0].unit.as_str()))
}

/// Above 1 if RingMQ is faster.
fn lead(row: &Row) -> f64 {
    if row.unit == LATENCY { row.judged().recip() } else { row.judged() }
}

fn best_peer(rows: &[Row]) -> &Row {
    rows.iter().min_by(|a, b| lead(a).total_cmp(&lead(b))).expect("chunks are not empty")
}

/// One bar for each measurement, against its best peer.
pub fn chart(results: &Results) -> askama::Result<String> {
    let ratios = measurements(results).map(|rows| {
        let best = best_peer(rows);
        let peers: Vec<String> = rows.iter().map(Row::compared).collect();
        Ratio {
            name: format!("{} ({})", best.what, best.compared_with),
            title: format!("{}: RingMQ; {}", best.shown(), peers.join("; ")),
            value: lead(best),
            holds: lead(best) >= 1.0,
        }
    });
    draw(HEADING, "1 is a tie", DOUBLINGS, ratios)
}

/// A Markdown table with a column for each broker. Ratios of rows that RingMQ loses are bold.
pub fn table(results: &Results) -> String {
    let peers = measurements(results).next().unwrap_or_default();
    let names: Vec<&str> = peers.iter().map(|row| row.compared_with.as_str()).collect();
    let mut text = format!("| | RingMQ | {} | against the best |\n", names.join(" | "));
    text += &format!("|---|{}\n", "---:|".repeat(peers.len() + 2));
    for rows in measurements(results) {
        let best = best_peer(rows);
        let theirs = rows.iter().filter_map(|row| Some(amount(row.against?, &row.unit)));
        let (theirs, lead) = (theirs.collect::<Vec<_>>().join(" | "), lead(best));
        let bold = if lead < 1.0 { "**" } else { "" };
        text +=
            &format!("| {} | {} | {theirs} | {bold}{lead:.2}{bold} |\n", best.what, best.shown());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::goals::Goal;

    fn results() -> Results {
        let mut results = Results::new("peers");
        results.ratio("p50", LATENCY, (200.0, 400.0), "Kafka", Goal::Shown);
        results.ratio("p50", LATENCY, (200.0, 100.0), "NATS", Goal::AtMost(1.0));
        results.ratio("bulk", THROUGHPUT, (900.0, 300.0), "Kafka", Goal::Shown);
        results.ratio("bulk", THROUGHPUT, (900.0, 100.0), "NATS", Goal::Shown);
        results.ratio("bodies", "MB/s", (1.0, 2.0), "the raw disk", Goal::Shown);
        results
    }

    #[test]
    fn the_chart_shows_wins_and_losses_against_the_best_peer() {
        let text = chart(&results()).unwrap();
        let (lost, won) = text.split_once("bulk (Kafka)").unwrap();
        for part in ["p50 (NATS)", "class=\"missed\"", ">0.50<"] {
            assert!(lost.contains(part), "{part}: {text}");
        }
        assert!(won.contains("class=\"holds\"") && won.contains(">3.00<"), "{text}");
        assert!(!text.contains("raw disk"), "{text}");
    }

    #[test]
    fn the_table_has_every_peer_and_marks_losses() {
        let text = table(&results());
        let [head, _, lost, won] = text.lines().collect::<Vec<_>>()[..] else { panic!("{text}") };
        assert_eq!(head, "| | RingMQ | Kafka | NATS | against the best |");
        assert!(lost.ends_with("| **0.50** |"), "{lost}");
        assert_eq!(won, "| bulk | 900 messages/s | 300 messages/s | 100 messages/s | 3.00 |");
    }
}
