//! Name server discovery: parsing of address lists, an HTTP [`DiscoveryEndpoint`] that serves them, and
//! [`MissedLookupsByAddress`], which tracks the addresses that disappear from a list.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! Clients and brokers both use this, so they read the same text alike, and retry with one [`Backoff`].

mod backoff;
mod discovered;
mod endpoint;
mod poll;

pub use backoff::Backoff;
pub use discovered::MissedLookupsByAddress;
pub use endpoint::{ADDRESSES_MAX, DiscoveryEndpoint, RESPONSE_BYTES_MAX};
pub use poll::EndpointPoller;

use std::net::Ipv6Addr;

/// Whether this text is the URL of a [`DiscoveryEndpoint`] and not a list of addresses.
pub fn is_url(text: &str) -> bool {
    let scheme = text.trim_start().split_once("://").map(|(scheme, _)| scheme);
    scheme.is_some_and(|scheme| scheme.chars().all(|c| c.is_ascii_alphanumeric()))
}

/// Splits a list of addresses at `;`, `,` and line breaks.
pub fn split(text: &str) -> impl Iterator<Item = &str> {
    text.split([';', ',', '\n']).map(str::trim).filter(|address| !address.is_empty())
}

/// Whether this is `host:port`, where an IPv6 address stands in brackets. The brackets may be
/// missing if the rest is a whole IPv6 address, as in `::1:9876`.
pub fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_port = port.parse::<u16>().is_ok();
    is_port && (is_host_name(host) || is_ipv6(host))
}

fn is_host_name(host: &str) -> bool {
    !host.is_empty() && host.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c))
}

fn is_ipv6(host: &str) -> bool {
    let inner = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    let (ip, _zone) = inner.split_once('%').unwrap_or((inner, ""));
    ip.parse::<Ipv6Addr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_distinguished_from_other_text() {
        for valid in ["127.0.0.1:9876", "names.test:1", "[::1]:9876", "::1:9876", "[fe80::1%2]:1"] {
            assert!(is_address(valid), "{valid}");
        }
        for invalid in ["", "names", "127.0.0.1", "::1", "[::1]", ":1", "a:b", "a:70000", "<b>:1"] {
            assert!(!is_address(invalid), "{invalid}");
        }
        assert!(split(" a:1; b:2,\nc:3\r\n;").eq(["a:1", "b:2", "c:3"]));
        assert!(is_url("http://a:1/x") && is_url("ftp://a") && !is_url("a:1;http://b"));
    }
}
