//! Metrics as text: OpenMetrics for clients that ask for it, like Prometheus, and the older format
//! of Prometheus for all others. `promtool` and most libraries read the older one.

use axum::http::HeaderMap;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Responds with metrics in the format that the request accepts. `open_metrics` is their text as
/// OpenMetrics.
pub(crate) fn respond(request: &HeaderMap, open_metrics: String) -> Response {
    let mut accepted = request.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    if accepted.any(|value| value.contains("application/openmetrics-text")) {
        ([(CONTENT_TYPE, OPEN_METRICS)], open_metrics).into_response()
    } else {
        ([(CONTENT_TYPE, PROMETHEUS_TEXT)], to_prometheus_text(&open_metrics)).into_response()
    }
}

/// Converts OpenMetrics to the older Prometheus text format: there a metric has the name of its
/// samples, and nothing marks the end.
pub fn to_prometheus_text(open_metrics: &str) -> String {
    let mut out = String::with_capacity(open_metrics.len());
    let mut help = None;
    for line in open_metrics.lines() {
        if line.starts_with("# HELP ") {
            help = Some(line);
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                _ => ("", kind),
            };
            let text = help.take().and_then(|help| help[7..].split_once(' '));
            if let Some((_, text)) = text {
                out.push_str(&format!("# HELP {name}{suffix} {text}\n"));
            }
            out.push_str(&format!("# TYPE {name}{suffix} {kind}\n"));
        } else if !line.starts_with('#') {
            out.push_str(line);
            out.push('\n');
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# HELP a_in Messages in.\n# TYPE a_in counter\na_in_total{shard=\"0\"} 7\n\
        # HELP a_free Bytes free.\n# TYPE a_free gauge\n# UNIT a_free bytes\na_free 1.0\n\
        # HELP a_build Version.\n# TYPE a_build info\na_build_info{version=\"1\"} 1\n# EOF\n";

    #[test]
    fn the_prometheus_text_format_is_the_default() {
        let kind = |accept: Option<&'static str>| {
            let mut headers = HeaderMap::new();
            if let Some(accept) = accept {
                headers.insert(ACCEPT, accept.parse().expect("a header"));
            }
            let response = respond(&headers, TEXT.to_owned());
            response.headers()[CONTENT_TYPE].to_str().expect("text").to_owned()
        };
        assert_eq!(kind(None), PROMETHEUS_TEXT);
        assert_eq!(kind(Some("text/plain;version=0.0.4")), PROMETHEUS_TEXT);
        assert_eq!(
            kind(Some("application/openmetrics-text;version=1.0.0;q=0.5,*/*;q=0.1")),
            OPEN_METRICS
        );
        let expected = "# HELP a_in_total Messages in.\n# TYPE a_in_total counter\n\
            a_in_total{shard=\"0\"} 7\n# HELP a_free Bytes free.\n# TYPE a_free gauge\na_free 1.0\n\
            # HELP a_build_info Version.\n# TYPE a_build_info gauge\na_build_info{version=\"1\"} 1\n";
        assert_eq!(to_prometheus_text(TEXT), expected);
    }
}
