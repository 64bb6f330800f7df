//! What a method and a URL ask for.
//!
//! Invariant: whatever reaches the cluster is a POST, with which every browser sends `Origin`.

use crate::problem::{Problem, Result};
use crate::query::{Query, decode};
use crate::receive::{Receive, Settlement};
use crate::send::SendOptions;
use hyper::{Method, StatusCode, Uri};
use ringmq::Message;
use ringmq_gateway_base::Config;
use ringmq_schema::names::{NameError, check_group, check_topic};

pub(crate) const OPENAPI_PATH: &str = "/v1/openapi.json";
/// Enough for the most receipt handles of a request, each of the greatest length.
const HANDLES_BYTES_MAX: usize = 512 << 10;

/// A request to the cluster, without its body.
pub(crate) enum Operation {
    Send(SendOptions),
    SendBatch(SendOptions),
    Receive(Receive),
    Settle { group: String, settlement: Settlement },
}

impl Operation {
    pub(crate) fn parse(method: &Method, uri: &Uri) -> Result<Operation> {
        let query = |names: &[&'static str]| match *method {
            Method::POST => Query::parse(uri.query().unwrap_or_default(), names),
            _ => Err(Problem::wrong_method("POST")),
        };
        let settle = |group: &str, settlement| -> Result<Operation> {
            Ok(Operation::Settle { group: name(group, check_group)?, settlement })
        };
        let segments: Vec<&str> = uri.path().splitn(5, '/').collect();
        match segments[..] {
            ["", "v1", "topics", topic, "messages"] => {
                let query =
                    query(&["tag", "key", "group", "property", "delay", "priority", "message_id"])?;
                SendOptions::new(name(topic, check_topic)?, &query).map(Operation::Send)
            }
            ["", "v1", "topics", topic, "batch"] => {
                let query = query(&["delay", "priority"])?;
                SendOptions::new(name(topic, check_topic)?, &query).map(Operation::SendBatch)
            }
            ["", "v1", "groups", group, "receive"] => {
                let query = query(&["topic", "max", "wait", "invisible", "tags", "sql", "from"])?;
                Receive::new(name(group, check_group)?, &query).map(Operation::Receive)
            }
            ["", "v1", "groups", group, "ack"] => {
                query(&[])?;
                settle(group, Settlement::Ack)
            }
            ["", "v1", "groups", group, "release"] => {
                let delay = query(&["delay"])?.duration("delay")?;
                settle(group, Settlement::Release(delay.unwrap_or_default()))
            }
            ["", "v1", "groups", group, "extend"] => {
                settle(group, Settlement::Extend(Receive::invisible(&query(&["invisible"])?)?))
            }
            _ if uri.path() == OPENAPI_PATH => Err(Problem::wrong_method("GET")),
            _ => Err(Problem::new(
                StatusCode::NOT_FOUND,
                format!("there is no such path; {OPENAPI_PATH} lists all"),
            )),
        }
    }

    /// The size limit of its body, and what to do about it.
    pub(crate) fn body_limit(&self, config: &Config) -> (usize, &'static str) {
        match self {
            Operation::Send(_) => (Message::BODY_BYTES_MAX, "no message can be larger"),
            Operation::SendBatch(_) => {
                (config.frame_bytes_max, "split the batch, or raise the gateway's frame_bytes_max")
            }
            Operation::Receive(_) => (0, "a receive has its parameters in the URL"),
            Operation::Settle { .. } => (HANDLES_BYTES_MAX, "send fewer receipt handles"),
        }
    }
}

fn name(segment: &str, check: fn(&str) -> std::result::Result<(), NameError>) -> Result<String> {
    let name = decode(segment)?;
    check(&name).map_err(Problem::bad_request)?;
    Ok(name)
}
