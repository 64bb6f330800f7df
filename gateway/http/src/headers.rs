//! The headers that concern a request's messages or its body.
//!
//! Invariant: a header that would change what is stored is honoured, or the request is refused.

use crate::problem::{HttpProblem, Result};
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, TRANSFER_ENCODING};
use hyper::{HeaderMap, StatusCode};

/// What `curl -d` sends for any body.
const DEFAULT_CONTENT_TYPE: &str = "application/x-www-form-urlencoded";

/// How a body is compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyCoding {
    Gzip,
    /// HTTP calls it `deflate`.
    Zlib,
}

/// The properties that headers add to messages.
#[derive(Default)]
pub(crate) struct HeaderProperties {
    /// Only for a single message: that of a batch describes its lines.
    pub(crate) content_type: Vec<(&'static str, String)>,
    /// `traceparent`, and then `tracestate`.
    pub(crate) trace_context: Vec<(&'static str, String)>,
}

impl HeaderProperties {
    pub(crate) fn read(headers: &HeaderMap) -> Result<HeaderProperties> {
        if headers.contains_key("idempotency-key") {
            return Err(HttpProblem::bad_request(
                "Idempotency-Key is not supported, and a repeated send is stored again: set \
                 message_id instead, by which consumers recognise a duplicate",
            ));
        }
        let values = |name| headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
        let content_type = values(CONTENT_TYPE.as_str()).next();
        let content_type = content_type.filter(|it| !["", DEFAULT_CONTENT_TYPE].contains(it));
        let mut trace_context = Vec::new();
        // W3C Trace Context says to ignore both headers if the first is invalid or repeated.
        if let [parent] = Vec::from_iter(values("traceparent"))[..]
            && is_valid_traceparent(parent)
        {
            trace_context.push(("traceparent", parent.to_owned()));
            let state = Vec::from_iter(values("tracestate")).join(",");
            trace_context.extend((!state.is_empty()).then_some(("tracestate", state)));
        }
        let content_type = Vec::from_iter(content_type.map(|it| ("content-type", it.to_owned())));
        Ok(HeaderProperties { content_type, trace_context })
    }
}

fn is_valid_traceparent(text: &str) -> bool {
    let [version, trace, parent, flags, ref later @ ..] = Vec::from_iter(text.split('-'))[..]
    else {
        return false;
    };
    let is_hex = |(field, digits): (&str, usize)| {
        field.len() == digits && field.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
    };
    [(version, 2), (trace, 32), (parent, 16), (flags, 2)].into_iter().all(is_hex)
        && version != "ff"
        && (version != "00" || later.is_empty())
        && [trace, parent].iter().all(|id| id.bytes().any(|digit| digit != b'0'))
}

/// The coding of a request's body. hyper removes only `chunked`.
pub(crate) fn body_coding(headers: &HeaderMap) -> Result<Option<BodyCoding>> {
    let mut names = Vec::new();
    for (header, undone) in [(CONTENT_ENCODING, "identity"), (TRANSFER_ENCODING, "chunked")] {
        for value in headers.get_all(header) {
            let list = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
            let listed = list.split(',').map(str::trim);
            // Many Java programs put their charset here.
            let ignored = ["", "utf-8", "utf8", undone];
            names.extend(listed.filter(|name| !ignored.contains(name)).map(str::to_owned));
        }
    }
    match &*names.join(", ") {
        "" => Ok(None),
        "gzip" | "x-gzip" => Ok(Some(BodyCoding::Gzip)),
        "deflate" => Ok(Some(BodyCoding::Zlib)),
        other => Err(HttpProblem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            format!("the body has the coding '{other}'; one of gzip and deflate is possible"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_traceparent_has_the_form_of_its_version() {
        let valid = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        assert!(is_valid_traceparent(valid));
        assert!(is_valid_traceparent(&format!("01{}-later", &valid[2..])));
        for invalid in [
            format!("{valid}-later"),
            format!("ff{}", &valid[2..]),
            valid.to_uppercase(),
            valid.replace("b7ad6b7169203331", "0000000000000000"),
            valid[..52].to_owned(),
        ] {
            assert!(!is_valid_traceparent(&invalid), "{invalid}");
        }
    }
}
