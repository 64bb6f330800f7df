//! Errors, as the problem details of RFC 9457.
//!
//! Invariants:
//! - `maybe_stored` is false only if no message of the request is stored, or ever will be;
//! - 429 and 503 mean that nothing is stored.

use crate::to_json;
use hyper::header::{
    ACCEPT_ENCODING, ALLOW, CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};
use hyper::{Response, StatusCode};
use ringmq::{Error, ErrorKind};
use ringmq_gateway_base::passwords::LoginError;
use ringmq_gateway_base::receivers::ReceiverError;
use ringmq_schema::error::Status;
use serde::Serialize;
use serde_json::{Value, json};

/// A detail can quote the request, and is cut after this length.
const DETAIL_BYTES_MAX: usize = 1_024;

pub(crate) type Result<T> = std::result::Result<T, HttpProblem>;

/// Why a request, or a part of it, has failed.
#[derive(Debug)]
pub(crate) struct HttpProblem {
    status: StatusCode,
    detail: String,
    maybe_stored: bool,
    retry_after_s: u64,
    /// The method that the path takes, if the request has another.
    allowed_method: Option<&'static str>,
    /// The parts that have failed, if each was tried by itself.
    failed_items: Vec<Value>,
    /// For a batch that may be stored in part, the receipt of each line or null.
    receipts: Option<Box<Value>>,
}

impl HttpProblem {
    pub(crate) fn new(status: StatusCode, detail: impl ToString) -> HttpProblem {
        let mut detail = detail.to_string();
        detail.truncate(detail.floor_char_boundary(DETAIL_BYTES_MAX));
        HttpProblem {
            status,
            detail,
            maybe_stored: false,
            retry_after_s: 1,
            allowed_method: None,
            failed_items: Vec::new(),
            receipts: None,
        }
    }

    pub(crate) fn bad_request(detail: impl ToString) -> HttpProblem {
        HttpProblem::new(StatusCode::BAD_REQUEST, detail)
    }

    pub(crate) fn wrong_method(allowed: &'static str) -> HttpProblem {
        let detail = format!("this path takes only {allowed}");
        HttpProblem {
            allowed_method: Some(allowed),
            ..HttpProblem::new(StatusCode::METHOD_NOT_ALLOWED, detail)
        }
    }

    pub(crate) fn from_send_error(error: Error) -> HttpProblem {
        let problem = HttpProblem::from(error);
        // These are the errors whose effect is unknown.
        let is_unknown =
            [StatusCode::BAD_GATEWAY, StatusCode::GATEWAY_TIMEOUT].contains(&problem.status);
        problem.maybe_stored_if(is_unknown)
    }

    pub(crate) fn maybe_stored_if(self, maybe_stored: bool) -> HttpProblem {
        HttpProblem { maybe_stored: self.maybe_stored || maybe_stored, ..self }
    }

    pub(crate) fn may_have_stored(&self) -> bool {
        self.maybe_stored
    }

    /// Whether nothing is stored, and the same request may succeed later.
    pub(crate) fn is_temporary(&self) -> bool {
        [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&self.status)
    }

    /// As `collect`, for the lines of a batch. Clients and proxies act on the status alone, so if any
    /// line may be stored, it is one that they do not repeat.
    pub(crate) fn collect_batch<T: Serialize>(lines: Vec<Result<T>>) -> Result<Vec<T>> {
        let may_be_stored = |line: &Result<T>| line.as_ref().err().is_none_or(|it| it.maybe_stored);
        let is_partial = lines.iter().any(Result::is_err) && lines.iter().any(may_be_stored);
        if !is_partial {
            return HttpProblem::collect(lines);
        }
        let receipts = Vec::from_iter(lines.iter().map(|line| line.as_ref().ok()));
        let (stored, count) = (receipts.iter().flatten().count(), lines.len());
        let receipts = Some(Box::new(json!(receipts)));
        HttpProblem::collect(lines).map_err(|first| HttpProblem {
            status: StatusCode::FAILED_DEPENDENCY,
            detail: format!(
                "{stored} of {count} messages have a receipt: send only those in `failed` again. \
                 The first of them: {}",
                first.detail
            ),
            maybe_stored: true,
            receipts,
            ..first
        })
    }

    /// Returns all values, or the first problem with a list of all.
    pub(crate) fn collect<T>(parts: Vec<Result<T>>) -> Result<Vec<T>> {
        let mut values = Vec::new();
        let mut first = None;
        for (index, part) in parts.into_iter().enumerate() {
            match part {
                Ok(value) => values.push(value),
                Err(problem) => {
                    let mut listed = problem.to_problem_json();
                    listed["index"] = index.into();
                    let maybe_stored = problem.maybe_stored;
                    let first = first.get_or_insert(problem);
                    first.maybe_stored |= maybe_stored;
                    first.failed_items.push(listed);
                }
            }
        }
        first.map_or(Ok(values), Err)
    }

    fn to_problem_json(&self) -> Value {
        json!({
            "status": self.status.as_u16(),
            "title": self.status.canonical_reason(),
            "detail": self.detail,
            "maybe_stored": self.maybe_stored,
        })
    }

    pub(crate) fn into_response(self) -> Response<String> {
        let mut document = self.to_problem_json();
        if !self.failed_items.is_empty() {
            document["failed"] = self.failed_items.into();
        }
        if let Some(receipts) = self.receipts {
            document["receipts"] = *receipts;
        }
        let mut response = Response::new(to_json(&document));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.extend(match self.status {
            StatusCode::UNAUTHORIZED => Some((
                WWW_AUTHENTICATE,
                HeaderValue::from_static("Basic realm=\"RingMQ\", charset=\"UTF-8\""),
            )),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                Some((RETRY_AFTER, HeaderValue::from(self.retry_after_s)))
            }
            StatusCode::UNSUPPORTED_MEDIA_TYPE => {
                Some((ACCEPT_ENCODING, HeaderValue::from_static("gzip, deflate")))
            }
            _ => self.allowed_method.map(|method| (ALLOW, HeaderValue::from_static(method))),
        });
        response
    }
}

impl From<Error> for HttpProblem {
    fn from(error: Error) -> HttpProblem {
        use ErrorKind as Kind;
        let status = match (error.kind(), error.status()) {
            (Kind::Invalid, Some(Status::MessageTooLarge)) => StatusCode::PAYLOAD_TOO_LARGE,
            (Kind::Invalid | Kind::BadFilter, _) => StatusCode::BAD_REQUEST,
            (Kind::Denied, _) => StatusCode::FORBIDDEN,
            (Kind::NotFound, _) => StatusCode::NOT_FOUND,
            (Kind::BadReceipt | Kind::SubscriptionMismatch | Kind::Fenced, _) => {
                StatusCode::CONFLICT
            }
            (Kind::Busy, Some(Status::Busy)) => StatusCode::TOO_MANY_REQUESTS,
            (Kind::Busy | Kind::WindowFull | Kind::Unreachable | Kind::Timeout, _) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            (Kind::Unknown | Kind::StoredWeaker, _) => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::BAD_GATEWAY,
        };
        if error.kind() == Kind::BadReceipt {
            let reason = "its message was acknowledged, released or redelivered, or belongs to another group";
            return HttpProblem::new(
                status,
                format!("the receipt handle {} is outdated: {reason}", error.target()),
            );
        }
        let retry_after_s =
            error.retry_after().map_or(1, |backoff| backoff.as_secs_f64().ceil() as u64);
        HttpProblem { retry_after_s, ..HttpProblem::new(status, error) }
    }
}

impl From<LoginError> for HttpProblem {
    fn from(rejected: LoginError) -> HttpProblem {
        let status = match rejected {
            LoginError::Anonymous | LoginError::BadCredentials | LoginError::NoUser(_) => {
                StatusCode::UNAUTHORIZED
            }
            LoginError::Throttled | LoginError::OverQuota(_) => StatusCode::TOO_MANY_REQUESTS,
            LoginError::Unavailable(_) | LoginError::Cluster(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        HttpProblem::new(status, rejected)
    }
}

impl From<ReceiverError> for HttpProblem {
    fn from(error: ReceiverError) -> HttpProblem {
        match error {
            ReceiverError::Denied(text) => HttpProblem::new(StatusCode::FORBIDDEN, text),
            ReceiverError::ConsumerLimitReached(_) | ReceiverError::ShareExceeded(_) => {
                HttpProblem::new(StatusCode::TOO_MANY_REQUESTS, error)
            }
            ReceiverError::Cluster(error) => error.into(),
        }
    }
}
