//! Ties the exceptions that oracles accept to `docs/concepts/safety.md`.

use ringmq_test_support::safety::SafetyException;
use std::collections::BTreeSet;

const SAFETY_PAGE: &str = include_str!("../../../docs/concepts/safety.md");

/// The page's exceptions. A fix removes its name here. Add one only for a loss that the product
/// has and that cannot be fixed, never to make a seed pass.
const ADMITTED: &str = "every-copy repeat expiry \
    deletion accepted-loss weak-flush weak-replication chosen-position filter attempt-limit \
    rocketmq-client mqtt-jms";

/// The cells of each row that begins with a name.
fn exception_rows() -> Vec<Vec<&'static str>> {
    let rows = SAFETY_PAGE.lines().filter_map(|line| line.strip_prefix("| `")?.strip_suffix(" |"));
    rows.map(|row| row.split(" | ").map(|cell| cell.trim_matches('`')).collect()).collect()
}

#[test]
fn every_exception_that_an_oracle_accepts_is_on_the_page() {
    let names: BTreeSet<&str> = exception_rows().iter().map(|row| row[0]).collect();
    for exception in SafetyException::ALL {
        assert!(names.contains(exception.name()), "{} is not on the page", exception.name());
    }
}

#[test]
fn the_page_gains_no_exception_and_each_has_its_condition_report_and_prevention() {
    let rows = exception_rows();
    assert_eq!(
        Vec::from_iter(rows.iter().map(|row| row[0])),
        Vec::from_iter(ADMITTED.split_whitespace())
    );
    for row in rows {
        assert!(row.len() == 4 && row.iter().all(|cell| !cell.is_empty()), "{row:?}");
    }
}
