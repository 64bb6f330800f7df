//! Errors, as the problem details of RFC 9457.
//!
//! Invariant: `maybe_stored` is false only if no message of the request is stored, or ever will be.

use crate::to_json;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use ringmq::{Error, ErrorKind};
use ringmq_gateway_base::passwords::Rejected;
use ringmq_gateway_base::receivers::NoReceiver;
use ringmq_schema::error::Status;
use serde_json::{Value, json};

/// A detail can quote the request, and is cut after this length.
const DETAIL_BYTES_MAX: usize = 1_024;

pub(crate) type Result<T> = std::result::Result<T, Problem>;

/// Why a request, or a part of it, has failed.
#[derive(Debug)]
pub(crate) struct Problem {
    status: StatusCode,
    detail: String,
    maybe_stored: bool,
    retry_after_s: u64,
    /// The method that the path takes, if the request has another.
    allow: Option<&'static str>,
    /// The parts that have failed, if each was tried by itself.
    failed: Vec<Value>,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, detail: impl ToString) -> Problem {
        let mut detail = detail.to_string();
        detail.truncate(detail.floor_char_boundary(DETAIL_BYTES_MAX));
        Problem {
            status,
            detail,
            maybe_stored: false,
            retry_after_s: 1,
            allow: None,
            failed: Vec::new(),
        }
    }

    pub(crate) fn bad_request(detail: impl ToString) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, detail)
    }

    pub(crate) fn wrong_method(allowed: &'static str) -> Problem {
        let detail = format!("this path takes only {allowed}");
        Problem { allow: Some(allowed), ..Problem::new(StatusCode::METHOD_NOT_ALLOWED, detail) }
    }

    pub(crate) fn of_send(error: Error) -> Problem {
        let problem = Problem::from(error);
        // These are the errors whose effect is unknown.
        let is_unknown =
            [StatusCode::BAD_GATEWAY, StatusCode::GATEWAY_TIMEOUT].contains(&problem.status);
        problem.stored_if(is_unknown)
    }

    pub(crate) fn stored_if(self, maybe_stored: bool) -> Problem {
        Problem { maybe_stored: self.maybe_stored || maybe_stored, ..self }
    }

    /// Returns all values, or the first problem with a list of all.
    pub(crate) fn collect<T>(parts: Vec<Result<T>>) -> Result<Vec<T>> {
        let mut values = Vec::new();
        let mut first = None;
        for (index, part) in parts.into_iter().enumerate() {
            match part {
                Ok(value) => values.push(value),
                Err(problem) => {
                    let mut listed = problem.document();
                    listed["index"] = index.into();
                    let maybe_stored = problem.maybe_stored;
                    let first = first.get_or_insert(problem);
                    first.maybe_stored |= maybe_stored;
                    first.failed.push(listed);
                }
            }
        }
        first.map_or(Ok(values), Err)
    }

    fn document(&self) -> Value {
        json!({
            "status": self.status.as_u16(),
            "title": self.status.canonical_reason(),
            "detail": self.detail,
            "maybe_stored": self.maybe_stored,
        })
    }

    pub(crate) fn into_response(self) -> Response<String> {
        let mut document = self.document();
        if !self.failed.is_empty() {
            document["failed"] = self.failed.into();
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
            _ => self.allow.map(|method| (ALLOW, HeaderValue::from_static(method))),
        });
        response
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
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
            let why = "its message was acknowledged, released or redelivered, or belongs to another group";
            return Problem::new(
                status,
                format!("the receipt handle {} is outdated: {why}", error.target()),
            );
        }
        let retry_after_s =
            error.retry_after().map_or(1, |pause| pause.as_secs_f64().ceil() as u64);
        Problem { retry_after_s, ..Problem::new(status, error) }
    }
}

impl From<Rejected> for Problem {
    fn from(rejected: Rejected) -> Problem {
        let status = match rejected {
            Rejected::Anonymous | Rejected::Wrong | Rejected::NoUser(_) => StatusCode::UNAUTHORIZED,
            Rejected::Throttled | Rejected::OverQuota(_) => StatusCode::TOO_MANY_REQUESTS,
            Rejected::Unavailable(_) | Rejected::Cluster(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Problem::new(status, rejected)
    }
}

impl From<NoReceiver> for Problem {
    fn from(error: NoReceiver) -> Problem {
        match error {
            NoReceiver::Full(_) => Problem::new(StatusCode::TOO_MANY_REQUESTS, error),
            NoReceiver::Cluster(error) => error.into(),
        }
    }
}
