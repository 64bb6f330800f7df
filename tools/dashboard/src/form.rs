//! Parses submitted HTML forms.

use axum::body::{Body, to_bytes};
use axum::http::StatusCode;

use crate::pages::PageError;

/// Maximum size of a form: a test message has to fit.
pub(crate) const FORM_BYTES_MAX: usize = 1 << 20;

/// The fields of a submitted form, in page order. A name may have several values.
#[derive(Debug, Default)]
pub(crate) struct SubmittedForm(Vec<(String, String)>);

impl SubmittedForm {
    /// Reads the body of a request.
    pub(crate) async fn read(body: Body) -> Result<SubmittedForm, PageError> {
        let bytes = to_bytes(body, FORM_BYTES_MAX).await.map_err(|_| {
            let title = "What you typed is longer than 1 MiB";
            let advice = "`ringmq topic produce` sends longer messages.";
            PageError::new(StatusCode::PAYLOAD_TOO_LARGE, title, advice)
        })?;
        Ok(SubmittedForm(form_urlencoded::parse(&bytes).into_owned().collect()))
    }

    /// A field's value, trimmed; empty if it is missing.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.untrimmed(name).trim()
    }

    /// A value as it was typed, for passwords and messages.
    pub(crate) fn untrimmed(&self, name: &str) -> &str {
        self.0.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// All values with this name.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_form_has_a_limit() {
        let form = SubmittedForm::read(Body::from("a=+x+&b=1&b=%3C2")).await.expect("it is small");
        assert_eq!((form.get("a"), form.untrimmed("a"), form.get("c")), ("x", " x ", ""));
        assert_eq!(form.all("b").collect::<Vec<_>>(), ["1", "<2"]);
        let long = SubmittedForm::read(Body::from(vec![b'a'; FORM_BYTES_MAX + 1])).await;
        assert_eq!(long.expect_err("it is too long").status, StatusCode::PAYLOAD_TOO_LARGE);
    }
}
