//! The bearer token that a scraper must send for `/metrics` (RFC 6750).
//!
//! Invariants:
//! - only its hash is kept, and no error shows it;
//! - the time of a comparison depends on neither its content nor its length.

use crate::settings::ConfigError;
use axum::http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use ring::digest::{Digest, SHA256, digest};
use ringmq_text::{BOM, secret};
use std::fmt;
use std::path::Path;
use subtle::ConstantTimeEq as _;

/// Maximum length of a token.
const BYTES_MAX: usize = 1024;

/// The token of `metrics_token_file`.
#[derive(Clone, Copy)]
pub struct MetricsToken(Digest);

impl fmt::Debug for MetricsToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MetricsToken(..)")
    }
}

impl MetricsToken {
    /// Reads the first line of the file, if the settings name one.
    pub fn read(path: Option<&Path>) -> Result<Option<MetricsToken>, ConfigError> {
        let Some(path) = path else { return Ok(None) };
        let invalid = |reason: String| ConfigError::Rejected {
            key: "metrics_token_file",
            reason: format!("cannot use {}: {reason}", path.display()),
        };
        let line = secret::read_password_file(path).map_err(|error| invalid(error.to_string()))?;
        let token = line.trim_start_matches(BOM).trim();
        if token.is_empty() {
            let reason = "its first line is empty; `openssl rand -hex 32` prints a token";
            return Err(invalid(reason.to_owned()));
        }
        if token.len() > BYTES_MAX || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            let reason = format!("a token has at most {BYTES_MAX} ASCII characters, and no spaces");
            return Err(invalid(reason));
        }
        Ok(Some(MetricsToken(digest(&SHA256, token.as_bytes()))))
    }

    /// Returns the response to a request that does not have the token.
    pub(crate) fn unauthorized_response(&self, request: &HeaderMap) -> Option<Response> {
        let challenge = match bearer_token(request) {
            Some(sent) if self.matches(sent) => return None,
            Some(_) => r#"Bearer realm="ringmq", error="invalid_token""#,
            None => r#"Bearer realm="ringmq""#,
        };
        let text = "send the token of metrics_token_file as `Authorization: Bearer TOKEN`\n";
        Some((StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, challenge)], text).into_response())
    }

    fn matches(&self, sent: &str) -> bool {
        digest(&SHA256, sent.as_bytes()).as_ref().ct_eq(self.0.as_ref()).into()
    }
}

fn bearer_token(request: &HeaderMap) -> Option<&str> {
    let (scheme, token) = request.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<Option<MetricsToken>, ConfigError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        MetricsToken::read(Some(file.path()))
    }

    #[test]
    fn the_token_is_the_first_line_in_every_encoding() {
        let wide: Vec<u8> = "\u{feff}abc\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [&b"abc"[..], b" abc \nmore\n", b"\xef\xbb\xbfabc\r\n", &wide] {
            assert!(read(saved).unwrap().unwrap().matches("abc"), "{saved:?}");
        }
        assert!(read(&[b'a'; BYTES_MAX]).is_ok());
    }

    #[test]
    fn a_file_without_a_usable_token_is_rejected_and_not_shown() {
        for (saved, reason) in [
            (&b""[..], "empty"),
            (b"\xef\xbb\xbf \r\nhidden", "empty"),
            (b"hidden words", "no spaces"),
            ("hidden\u{e9}".as_bytes(), "ASCII"),
            (b"hidden\xe9", "UTF-8"),
            (&[b'a'; BYTES_MAX + 1], "at most 1024"),
        ] {
            let error = read(saved).unwrap_err().to_string();
            assert!(error.contains(reason) && !error.contains("hidden"), "{error}");
        }
    }

    #[test]
    fn only_the_whole_token_as_a_bearer_is_accepted() {
        let token = read(b"abc").unwrap().unwrap();
        let is_accepted = |value: &str| {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, value.parse().unwrap())]);
            token.unauthorized_response(&headers).is_none()
        };
        assert!(is_accepted("Bearer abc") && is_accepted("bearer  abc"));
        for wrong in ["", "abc", "Bearer ", "Bearer ab", "Bearer abcd", "Bearer ABC", "Basic abc"] {
            assert!(!is_accepted(wrong), "{wrong}");
        }
    }
}
