//! Reads and decodes the body of a request.
//!
//! Invariants:
//! - a body has the same size limit before and after decoding, which stops at that limit;
//! - a body of unknown size reserves at most twice what has arrived, so a slow upload keeps no others waiting.

use crate::headers::BodyCoding;
use crate::problem::{HttpProblem, Result};
use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::body::{Body as _, Incoming};
use ringmq_gateway_base::budget::{BudgetShare, Reservation, UNRESERVED_BYTES};
use ringmq_gateway_base::{Config, GatewayBase};
use std::io::Read as _;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// For this many bytes of a body, a client gets one second beyond `http_api_read_timeout`.
const BYTES_PER_SECOND_MIN: usize = 16 << 10;

/// The size limit of a body, and advice for a client that exceeds it.
#[derive(Clone, Copy)]
pub(crate) struct BodyLimit {
    pub(crate) bytes: usize,
    pub(crate) advice: &'static str,
}

impl BodyLimit {
    pub(crate) fn exceeded(self, what: &str) -> HttpProblem {
        let detail = format!("the {what} has more than {} bytes: {}", self.bytes, self.advice);
        HttpProblem::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
    }
}

/// Waits for a part of the gateway's budget, at most for `send_timeout`.
pub(crate) async fn reserve(
    share: &BudgetShare,
    reservation: &mut Reservation,
    bytes: usize,
    config: &Config,
) -> Result<()> {
    timeout(config.send_timeout, share.grow(reservation, bytes)).await.map_err(|_| {
        let detail = "other large requests use the gateway's buffer_bytes_max, or your share of it";
        HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, detail)
    })
}

/// Returns the decoded body, and the reservation that must last as long as it does.
pub(crate) async fn read(
    base: &GatewayBase,
    share: &BudgetShare,
    body: &mut Incoming,
    coding: Option<BodyCoding>,
    limit: BodyLimit,
) -> Result<(Vec<u8>, Reservation)> {
    let (mut bytes, mut reservation) = receive(&base.config, share, body, limit).await?;
    if let Some(coding) = coding.filter(|_| !bytes.is_empty()) {
        let encoded = bytes;
        bytes = decode(coding, &encoded, UNRESERVED_BYTES.min(limit.bytes))?;
        if bytes.len() > UNRESERVED_BYTES {
            reserve(share, &mut reservation, encoded.len() + limit.bytes, &base.config).await?;
            let decoding = pin!(async { decode(coding, &encoded, limit.bytes) });
            bytes = base.metrics.stalls.offload_if(true, decoding).await?;
        }
        if bytes.len() > limit.bytes {
            return Err(limit.exceeded("decoded body"));
        }
    }
    bytes.shrink_to_fit();
    reservation.shrink_to(bytes.len());
    Ok((bytes, reservation))
}

/// Reads the bytes as they were sent.
async fn receive(
    config: &Config,
    share: &BudgetShare,
    body: &mut Incoming,
    limit: BodyLimit,
) -> Result<(Vec<u8>, Reservation)> {
    let mut started_at = Instant::now();
    let mut bytes = Vec::new();
    let mut reserved = Reservation::default();
    let mut allowed_bytes = UNRESERVED_BYTES;
    loop {
        let known_bytes = body.size_hint().lower().saturating_add(bytes.len() as u64);
        if known_bytes > limit.bytes as u64 {
            return Err(limit.exceeded("body"));
        }
        let known_bytes = known_bytes as usize;
        if known_bytes > allowed_bytes {
            let is_exact = body.size_hint().exact().is_some();
            allowed_bytes = if is_exact { known_bytes } else { limit.bytes.min(2 * known_bytes) };
            let waiting_since = Instant::now();
            reserve(share, &mut reserved, allowed_bytes, config).await?;
            bytes.reserve_exact(allowed_bytes - bytes.len());
            started_at += waiting_since.elapsed();
        }
        if body.is_end_stream() {
            return Ok((bytes, reserved));
        }
        let max_wait = config.http_api_read_timeout;
        let earned = Duration::from_secs((bytes.len() / BYTES_PER_SECOND_MIN) as u64);
        let deadline = Instant::now().min(started_at + earned) + max_wait;
        let frame = timeout_at(deadline, body.frame()).await.map_err(|_| {
            let detail = format!(
                "the body paused for {max_wait:?} (http_api_read_timeout), or is slower than \
                 {BYTES_PER_SECOND_MIN} bytes per second"
            );
            HttpProblem::new(StatusCode::REQUEST_TIMEOUT, detail)
        })?;
        let Some(frame) = frame.transpose().map_err(HttpProblem::bad_request)? else {
            return Ok((bytes, reserved));
        };
        match frame.data_ref() {
            Some(data) if bytes.len() + data.len() > limit.bytes => {
                return Err(limit.exceeded("body"));
            }
            Some(data) => bytes.extend_from_slice(data),
            None => {}
        }
    }
}

/// Decodes up to one byte more than `bytes_max`.
fn decode(coding: BodyCoding, mut encoded: &[u8], bytes_max: usize) -> Result<Vec<u8>> {
    let take = bytes_max as u64 + 1;
    let mut decoded = Vec::with_capacity(bytes_max + 1);
    let read = match coding {
        BodyCoding::Gzip => MultiGzDecoder::new(&mut encoded).take(take).read_to_end(&mut decoded),
        BodyCoding::Zlib => ZlibDecoder::new(&mut encoded).take(take).read_to_end(&mut decoded),
    };
    let invalid = |reason: &dyn std::fmt::Display| {
        HttpProblem::bad_request(format!("the body does not have its declared coding: {reason}"))
    };
    match read {
        Err(error) => Err(invalid(&error)),
        Ok(bytes) if bytes <= bytes_max && !encoded.is_empty() => {
            Err(invalid(&"bytes follow its end"))
        }
        Ok(_) => Ok(decoded),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::read::{GzEncoder, ZlibEncoder};

    #[test]
    fn decoding_stops_at_the_limit_and_accepts_only_a_whole_stream() {
        let plain = vec![7; 10_000];
        let (mut gzip, mut zlib) = (Vec::new(), Vec::new());
        GzEncoder::new(&plain[..], Compression::fast()).read_to_end(&mut gzip).unwrap();
        ZlibEncoder::new(&plain[..], Compression::fast()).read_to_end(&mut zlib).unwrap();
        for (coding, encoded) in [(BodyCoding::Gzip, gzip), (BodyCoding::Zlib, zlib)] {
            assert_eq!(decode(coding, &encoded, 10_000).unwrap(), plain);
            assert_eq!(decode(coding, &encoded, 100).unwrap().len(), 101);
            assert!(decode(coding, &[&encoded[..], b"x"].concat(), 10_000).is_err());
            for cut in 0..encoded.len() {
                assert!(decode(coding, &encoded[..cut], 10_000).is_err(), "{coding:?} {cut}");
            }
        }
    }
}
