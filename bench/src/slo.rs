//! Bounds of latencies: `p99.9<10ms,p50<=1ms`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use ringmq_load::record::LatencyHistogram;
use ringmq_load::text::format_ns;
use serde::Serialize;

/// Bounds that must all hold.
#[derive(Debug, Clone, PartialEq)]
pub struct LatencySlo(Vec<PercentileBound>);

#[derive(Debug, Clone, PartialEq)]
struct PercentileBound {
    name: String,
    percentile: f64,
    is_inclusive: bool,
    limit: Duration,
}

impl LatencySlo {
    /// Describes each violated bound. Without samples, all are violated.
    pub fn violations(&self, latencies: &LatencyHistogram) -> Vec<String> {
        let missed = self.0.iter().filter(|bound| !bound.is_met(latencies));
        missed.map(|bound| bound.describe_violation(latencies)).collect()
    }
}

impl LatencySlo {
    /// Warns of percentiles with fewer than ten of `samples` above them, which a step cannot judge
    /// reliably.
    pub fn few_samples_warning(&self, samples: u64) -> Option<String> {
        const TAIL_SAMPLES_MIN: f64 = 10.0;
        let is_sparse = |bound: &&PercentileBound| {
            // A maximum is always one sample.
            let beyond = samples as f64 * (1.0 - bound.percentile / 100.0);
            bound.percentile < 100.0 && beyond < TAIL_SAMPLES_MIN
        };
        let names: Vec<&str> =
            self.0.iter().filter(is_sparse).map(|bound| bound.name.as_str()).collect();
        (!names.is_empty()).then(|| {
            let names = names.join(", ");
            format!(
                "{samples} messages per step at the resulting rate: fewer than 10 lie beyond \
                 {names}; use a longer --step-duration"
            )
        })
    }
}

impl PercentileBound {
    fn is_met(&self, latencies: &LatencyHistogram) -> bool {
        let measured = u128::from(latencies.percentile_ns(self.percentile));
        let limit = self.limit.as_nanos();
        latencies.count() > 0 && (measured < limit || self.is_inclusive && measured == limit)
    }

    fn describe_violation(&self, latencies: &LatencyHistogram) -> String {
        match latencies.count() {
            0 => format!("{self}: nothing was measured"),
            _ => {
                format!("{} is {}", self.name, format_ns(latencies.percentile_ns(self.percentile)))
            }
        }
    }
}

impl FromStr for LatencySlo {
    type Err = String;

    fn from_str(text: &str) -> Result<LatencySlo, String> {
        let bounds: Result<Vec<PercentileBound>, String> =
            text.split(',').map(parse_bound).collect();
        bounds.map(LatencySlo)
    }
}

fn parse_bound(text: &str) -> Result<PercentileBound, String> {
    let syntax_error =
        || format!("\"{text}\" is not a valid bound: write one as p99.9<10ms, p50<=1ms or max<1s");
    let (name, rest) = text.trim().split_once('<').ok_or_else(syntax_error)?;
    let (is_inclusive, limit) = match rest.strip_prefix('=') {
        Some(limit) => (true, limit),
        None => (false, rest),
    };
    let name = name.trim();
    let percentile = match name.strip_prefix('p') {
        _ if name == "max" => 100.0,
        Some(number) => number.parse().map_err(|_| syntax_error())?,
        None => return Err(syntax_error()),
    };
    if !(percentile > 0.0 && percentile <= 100.0) {
        return Err(format!("{name}: a percentile is above 0 and at most 100"));
    }
    let limit = limit.trim();
    if limit.ends_with(|c: char| c.is_ascii_digit()) {
        return Err(format!("{limit} has no unit: use us, ms or s, as in 10ms"));
    }
    let limit = parse_latency(limit)?;
    if limit.is_zero() {
        return Err(format!("\"{text}\": no latency is below zero"));
    }
    Ok(PercentileBound { name: name.to_owned(), percentile, is_inclusive, limit })
}

/// Parses a duration like other options do, or in microseconds.
fn parse_latency(text: &str) -> Result<Duration, String> {
    match text.strip_suffix("us").or_else(|| text.strip_suffix("µs")) {
        Some(number) => {
            let us: f64 =
                number.trim().parse().map_err(|_| format!("\"{text}\" is not a valid duration"))?;
            Duration::try_from_secs_f64(us / 1e6).map_err(|error| error.to_string())
        }
        None => ringmq_units::parse_duration(text),
    }
}

impl fmt::Display for PercentileBound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.is_inclusive { "<=" } else { "<" };
        write!(f, "{}{sign}{:?}", self.name, self.limit)
    }
}

impl fmt::Display for LatencySlo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bounds: Vec<String> = self.0.iter().map(PercentileBound::to_string).collect();
        f.write_str(&bounds.join(","))
    }
}

impl Serialize for LatencySlo {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slo(text: &str) -> LatencySlo {
        text.parse().unwrap()
    }

    #[test]
    fn bounds_are_read_and_written() {
        assert_eq!(slo("p99.9<10ms").to_string(), "p99.9<10ms");
        assert_eq!(slo(" p50 <= 500us , max < 1s ").to_string(), "p50<=500µs,max<1s");
        for wrong in [
            "", "p99", "p99>10ms", "q99<10ms", "p101<1ms", "p0<1ms", "p99<10", "p99<ten", "p<1ms",
            "p99<0ms", "p99<1ms,", "p99==1ms",
        ] {
            assert!(wrong.parse::<LatencySlo>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn all_bounds_must_hold() {
        let mut latencies = LatencyHistogram::default();
        assert_eq!(slo("p50<1s").violations(&latencies), ["p50<1s: nothing was measured"]);
        latencies.add(1_000_000, 990);
        latencies.add(20_000_000, 10);
        assert!(slo("p50<2ms,p99<2ms,max<30ms").violations(&latencies).is_empty());
        let missed = slo("p50<2ms,p99.9<10ms,max<15ms").violations(&latencies);
        assert_eq!(missed, ["p99.9 is 20.0 ms", "max is 20.0 ms"]);
    }

    #[test]
    fn high_percentiles_need_many_samples() {
        let slo = slo("p50<1ms,p99.9<10ms,max<1s");
        assert!(slo.few_samples_warning(9_000).is_some_and(|text| text.contains("beyond p99.9;")));
        assert!(
            slo.few_samples_warning(10).is_some_and(|text| text.contains("beyond p50, p99.9;"))
        );
        assert_eq!(slo.few_samples_warning(20_000), None);
    }

    #[test]
    fn a_strict_bound_excludes_its_limit() {
        let mut latencies = LatencyHistogram::default();
        // Below 2048 ns the histogram is exact.
        latencies.add(1_500, 1);
        assert!(slo("p50<=1.5us").violations(&latencies).is_empty());
        assert_eq!(slo("p50<1.5us").violations(&latencies).len(), 1);
    }
}
