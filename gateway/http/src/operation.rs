//! Parses a method and a URL into an API operation.
//!
//! Invariant: whatever changes the cluster is a POST, with which every browser sends `Origin`.

use crate::body::BodyLimit;
use crate::lag::LagRequest;
use crate::problem::{HttpProblem, Result};
use crate::query::{QueryParams, percent_decode};
use crate::receive::{ReceiveRequest, SettleAction};
use crate::send::SendOptions;
use hyper::{Method, StatusCode, Uri};
use ringmq::Message;
use ringmq_gateway_base::Config;
use ringmq_schema::names::{NameError, check_group, check_topic};

pub(crate) const OPENAPI_PATH: &str = "/v1/openapi.json";
/// Enough for the maximum number of receipt handles in a request, each of the greatest length.
const HANDLES_BYTES_MAX: usize = 512 << 10;
/// Some clients cannot post without a body, and send `{}`.
const RECEIVE_BYTES_MAX: usize = 4;

/// A request to the cluster, without its body.
pub(crate) enum ApiOperation {
    Send(SendOptions),
    SendBatch(SendOptions),
    Receive(ReceiveRequest),
    Settle { group: String, settlement: SettleAction },
    Lag(LagRequest),
}

impl ApiOperation {
    pub(crate) fn parse(method: &Method, uri: &Uri) -> Result<ApiOperation> {
        let query = |names: &[&'static str]| match *method {
            Method::POST => QueryParams::parse(uri.query().unwrap_or_default(), names),
            _ => Err(HttpProblem::wrong_method("POST")),
        };
        let settle = |group: &str, settlement| -> Result<ApiOperation> {
            Ok(ApiOperation::Settle { group: parse_name(group, check_group)?, settlement })
        };
        let segments: Vec<&str> = uri.path().splitn(5, '/').collect();
        match segments[..] {
            ["", "v1", "topics", topic, "messages"] => {
                let query =
                    query(&["tag", "key", "group", "property", "delay", "priority", "message_id"])?;
                SendOptions::new(parse_name(topic, check_topic)?, &query).map(ApiOperation::Send)
            }
            ["", "v1", "topics", topic, "batch"] => {
                let query = query(&["delay", "priority"])?;
                SendOptions::new(parse_name(topic, check_topic)?, &query)
                    .map(ApiOperation::SendBatch)
            }
            ["", "v1", "groups", group, "receive"] => {
                let query = query(&["topic", "max", "wait", "invisible", "tags", "sql", "from"])?;
                ReceiveRequest::new(parse_name(group, check_group)?, &query)
                    .map(ApiOperation::Receive)
            }
            ["", "v1", "groups", group, "ack"] => {
                query(&[])?;
                settle(group, SettleAction::Ack)
            }
            ["", "v1", "groups", group, "release"] => {
                let delay = query(&["delay"])?.duration("delay")?;
                settle(group, SettleAction::ReleaseAfter(delay.unwrap_or_default()))
            }
            ["", "v1", "groups", group, "extend"] => settle(
                group,
                SettleAction::ExtendInvisibleTime(ReceiveRequest::parse_invisible_time(&query(
                    &["invisible"],
                )?)?),
            ),
            ["", "v1", "groups", group, "lag"] if is_read_only(method) => {
                let query = QueryParams::parse(uri.query().unwrap_or_default(), &["topic"])?;
                LagRequest::new(parse_name(group, check_group)?, &query).map(ApiOperation::Lag)
            }
            ["", "v1", "groups", _, "lag"] | ["", "v1", "openapi.json"] => {
                Err(HttpProblem::wrong_method("GET, HEAD"))
            }
            _ => Err(HttpProblem::new(
                StatusCode::NOT_FOUND,
                format!("there is no such path; {OPENAPI_PATH} lists all"),
            )),
        }
    }

    pub(crate) fn body_limit(&self, config: &Config) -> BodyLimit {
        let (bytes, advice) = match self {
            ApiOperation::Send(_) => (Message::BODY_BYTES_MAX, "no message can be larger"),
            ApiOperation::SendBatch(_) => {
                (config.frame_bytes_max, "split the batch, or raise the gateway's frame_bytes_max")
            }
            ApiOperation::Receive(_) => {
                (RECEIVE_BYTES_MAX, "a receive has its parameters in the URL")
            }
            ApiOperation::Settle { .. } => (HANDLES_BYTES_MAX, "send fewer receipt handles"),
            ApiOperation::Lag(_) => (0, "this request has its parameters in the URL"),
        };
        BodyLimit { bytes, advice }
    }
}

pub(crate) fn is_read_only(method: &Method) -> bool {
    [Method::GET, Method::HEAD].contains(method)
}

/// The label of a path in metrics. Clients cannot add values.
pub(crate) fn route_label(path: &str) -> &'static str {
    if path == OPENAPI_PATH {
        return "openapi";
    }
    let last = path.splitn(5, '/').nth(4);
    let routes = ["messages", "batch", "receive", "ack", "release", "extend", "lag"];
    routes.into_iter().find(|route| last == Some(route)).unwrap_or("other")
}

fn parse_name(
    segment: &str,
    check: fn(&str) -> std::result::Result<(), NameError>,
) -> Result<String> {
    let name = percent_decode(segment)?;
    check(&name).map_err(HttpProblem::bad_request)?;
    Ok(name)
}
