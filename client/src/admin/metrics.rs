//! Metrics in the text format of Prometheus, as a broker reports them.

/// The samples of a scrape.
#[derive(Debug, Clone, Default)]
pub struct MetricsScrape(Vec<MetricSample>);

/// One line of a scrape.
#[derive(Debug, Clone, PartialEq)]
pub struct MetricSample {
    /// Name of the metric.
    pub name: String,
    /// Names and values of its labels.
    pub labels: Vec<(String, String)>,
    /// The sample's value.
    pub value: f64,
}

impl MetricSample {
    /// The value of a label; empty if there is none.
    pub fn label(&self, name: &str) -> &str {
        self.labels.iter().find(|(label, _)| label == name).map_or("", |(_, value)| value)
    }
}

impl MetricsScrape {
    /// Parses a scrape, skipping lines that are not samples.
    pub fn parse(text: &str) -> MetricsScrape {
        MetricsScrape(
            text.lines().filter(|line| !line.starts_with('#')).filter_map(parse_sample).collect(),
        )
    }

    /// All samples of a metric.
    pub fn samples<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a MetricSample> {
        self.0.iter().filter(move |sample| sample.name == name)
    }

    /// The sum of a metric over its labels; 0 if there is none.
    pub fn sum(&self, name: &str) -> f64 {
        self.samples(name).map(|sample| sample.value).sum()
    }

    /// The largest value of a metric; 0 if there is none.
    pub fn max(&self, name: &str) -> f64 {
        self.samples(name).map(|sample| sample.value).fold(0.0, f64::max)
    }

    /// The smallest value of a metric.
    pub fn min(&self, name: &str) -> Option<f64> {
        self.samples(name).map(|sample| sample.value).reduce(f64::min)
    }
}

/// Parses a line like `name{label="value",other="a \"b\""} 5.0`.
fn parse_sample(line: &str) -> Option<MetricSample> {
    let at = line.find(['{', ' '])?;
    let (name, mut rest) = line.split_at(at);
    let mut labels = Vec::new();
    if let Some(inner) = rest.strip_prefix('{') {
        rest = inner;
        while let Some((label, after)) = rest.split_once("=\"") {
            let (value, after) = parse_quoted(after)?;
            labels.push((label.trim_start_matches(',').to_owned(), value));
            rest = after;
            if rest.starts_with('}') {
                break;
            }
        }
        rest = rest.strip_prefix('}')?;
    }
    let value = rest.split_whitespace().next()?.parse().ok()?;
    Some(MetricSample { name: name.to_owned(), labels, value })
}

/// Reads up to the closing quote. Returns the text and what follows.
fn parse_quoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => value.push(match characters.next()?.1 {
                'n' => '\n',
                other => other,
            }),
            other => value.push(other),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_read_with_their_labels() {
        let text = "# HELP a A.\n# TYPE a gauge\na{shard=\"0\",topic=\"x, \\\"y\\\"=}\"} 7.5\n\
                    a{shard=\"1\"} 2\nb 1 1700000000\nc{} 3\nwrong{x=\"\nd{a=\"b\"\n\n";
        let metrics = MetricsScrape::parse(text);
        assert_eq!((metrics.sum("a"), metrics.max("a"), metrics.min("a")), (9.5, 7.5, Some(2.0)));
        let first = metrics.samples("a").next().unwrap();
        assert_eq!((first.label("topic"), first.label("none")), ("x, \"y\"=}", ""));
        assert_eq!((metrics.sum("b"), metrics.sum("c"), metrics.sum("d")), (1.0, 3.0, 0.0));
        assert_eq!(metrics.min("none"), None);
    }
}
