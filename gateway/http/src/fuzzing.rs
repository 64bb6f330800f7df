//! The entry of the fuzz target `http`. hyper, which parses HTTP itself, has its own.

use crate::batch::CheckedBatch;
use crate::operation::ApiOperation;
use crate::problem::HttpProblem;
use crate::{access, receive};
use hyper::{Method, Uri};

/// Reads a line with a URL, a line with credentials, and a body. Returns whether URL and body are valid.
pub fn parses_as_valid_request(bytes: &[u8]) -> bool {
    let mut parts = bytes.splitn(3, |byte| *byte == b'\n');
    let [url, credentials, body] = [(); 3].map(|()| parts.next().unwrap_or_default());
    drop(access::parse_basic_auth(credentials));
    let Ok(uri) = Uri::try_from(url) else { return false };
    let read = ApiOperation::parse(&Method::POST, &uri).and_then(|operation| match operation {
        ApiOperation::Send(options) => {
            drop(options.build_message(body.to_vec(), &Default::default()));
            Ok(())
        }
        ApiOperation::SendBatch(options) => {
            CheckedBatch::check(&options, &Default::default(), body).map(drop)
        }
        ApiOperation::Receive(_) | ApiOperation::Lag(_) => Ok(()),
        ApiOperation::Settle { .. } => receive::read_handles(body).map(drop),
    });
    read.map_err(HttpProblem::into_response).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_mutation_of_a_request_panics() {
        let requests = [
            "/v1/topics/t/messages?tag=%C3%A4+b&key=k&property=a=b&delay=99999999999d&priority=3\nBasic YTpi\nx",
            "/v1/topics/t/batch\n\n{\"body_hex\":\"ff\",\"born_ms\":18446744073709551615}\n{\"body\":\"ä\"}",
            "/v1/groups/g/receive?topic=t&max=32&wait=1.5s&from=last&sql=a+IN+('b')",
            "/v1/groups/g/extend?invisible=1h30m\n\n{\"receipt_handles\":[\"b/0/1/2/3/f@t\"]}",
        ];
        let mut seed = 1u64;
        let mut below = |bound: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) as usize % bound
        };
        for request in requests.map(str::as_bytes) {
            assert!(parses_as_valid_request(request));
            let mut valid = 0;
            for _ in 0..2_000 {
                let mut bytes = request.to_vec();
                for _ in 0..=below(3) {
                    let at = below(bytes.len());
                    match below(3) {
                        0 => bytes[at] = below(256) as u8,
                        1 => bytes.insert(at, request[below(request.len())]),
                        _ => _ = bytes.remove(at),
                    }
                }
                valid += usize::from(parses_as_valid_request(&bytes));
            }
            assert!((1..2_000).contains(&valid), "{valid}");
        }
    }
}
