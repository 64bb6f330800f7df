//! Workload files of the OpenMessaging benchmark.

use ringmq_bench::args::WorkloadLimits;
use ringmq_bench::workload::WorkloadFile;

use super::{assert_contains_all, encoding_variants, run_in};
use crate::support::temp_dir;

/// The benchmark's `1k-topic-1kb-4p-4c-100k.yaml` has these numbers.
const LARGE_WORKLOAD: &str = "name: large\ntopics: 1000\npartitionsPerTopic: 1\nmessageSize: 1024\n\
    useRandomizedPayloads: true\nrandomBytesRatio: 0.5\nrandomizedPayloadPoolSize: 1\n\
    subscriptionsPerTopic: 1\nconsumerPerSubscription: 4\nproducersPerTopic: 4\n\
    producerRate: 100000\ntestDurationMinutes: 5\n";

#[test]
fn a_workload_is_read_in_every_encoding_up_to_the_limits() {
    let dir = temp_dir();
    let path = dir.path().join("w.yaml");
    let limits = WorkloadLimits { max_topics: 1000, max_producers: 4000, max_consumers: 4000 };
    for saved in encoding_variants(LARGE_WORKLOAD) {
        std::fs::write(&path, saved).unwrap();
        assert_eq!(
            WorkloadFile::read(&path, &limits).unwrap().0,
            WorkloadFile::parse(LARGE_WORKLOAD).unwrap()
        );
    }
}

#[test]
fn a_workload_above_the_limits_is_rejected_with_the_flags_that_it_needs() {
    let dir = temp_dir();
    std::fs::write(dir.path().join("w.yaml"), LARGE_WORKLOAD).unwrap();
    let error_with = |more: &[&str]| {
        run_in(dir.path(), &[&["bench", "workload", "w.yaml"], more].concat()).unwrap_err()
    };
    let needed = "`--max-producers 4000 --max-consumers 4000`";
    assert_contains_all(&error_with(&[]), &["w.yaml", "4000 producers (at most 1024)", needed]);
    let raised = ["--max-producers=4000", "--max-consumers=4000", "--max-topics=999"];
    assert_contains_all(
        &error_with(&raised),
        &["has 1000 topics (at most 999).", "`--max-topics 1000`"],
    );
}
