//! Reads the report of `ringmq mirror check`, and writes what a source of the mirror stores.

use ringmq_test_kit::CliCommand;
use serde_json::Value;
use std::collections::BTreeMap;

/// The JSON report of `ringmq mirror check`.
#[derive(Debug)]
pub struct MirrorCheckReport(pub Value);

impl MirrorCheckReport {
    /// Runs a check with these arguments.
    pub fn run(namesrv: &str, arguments: &str) -> MirrorCheckReport {
        let output =
            CliCommand::new(&format!("mirror check {arguments} -o json")).namesrv(namesrv).output();
        let report = MirrorCheckReport(output.json()["check"].clone());
        assert_eq!(output.code, Some((!report.is_safe()).into()), "{output:?}");
        report
    }

    fn list(&self, key: &str) -> impl Iterator<Item = &Value> {
        self.0[key].as_array().expect("a list").iter()
    }

    /// Whether the checked migration step is safe.
    pub fn is_safe(&self) -> bool {
        self.0["safe"] == true
    }

    /// The report's `places` with this verdict, joined by commas.
    pub fn places_with_verdict(&self, verdict: &str) -> String {
        let places = self.list("places").filter(|it| it["verdict"] == verdict);
        Vec::from_iter(places.filter_map(|it| it["place"].as_str())).join(",")
    }

    /// The counts of the blocking findings: by place if they can be accepted, otherwise by kind.
    pub fn blocking_counts(&self) -> BTreeMap<&str, u64> {
        let mut counts = BTreeMap::new();
        for finding in self.list("findings").filter(|it| it["level"] == "blocks") {
            let name = finding["accept"].as_str().or(finding["kind"].as_str());
            *counts.entry(name.expect("a kind")).or_default() +=
                finding["count"].as_u64().expect("a count");
        }
        counts
    }

    /// Whether the text of any finding contains these words.
    pub fn mentions(&self, words: &str) -> bool {
        self.list("findings").filter_map(|it| it["text"].as_str()).any(|text| text.contains(words))
    }
}

/// Encodes the body of a RocketMQ batch send. Each message has its body as its ID.
pub fn encode_batch(bodies: &[impl AsRef<str>]) -> Vec<u8> {
    let mut batch = Vec::new();
    for body in bodies.iter().map(AsRef::as_ref) {
        let properties = format!("UNIQ_KEY\u{1}{body}\u{2}");
        let numbers = [22 + body.len() + properties.len(), 0, 0, 0, body.len()];
        batch.extend(numbers.map(|number| (number as u32).to_be_bytes()).concat());
        batch.extend(body.as_bytes());
        batch.extend((properties.len() as u16).to_be_bytes());
        batch.extend(properties.as_bytes());
    }
    batch
}
