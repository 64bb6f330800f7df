//! Whether a server may listen where other machines reach it.

use std::net::{IpAddr, SocketAddr};

/// What protects a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortProtection {
    /// Connections are encrypted.
    pub tls: bool,
    /// Clients are authenticated and authorized.
    pub access_control: bool,
}

/// Whether other machines reach an address, and `insecure` does not say that they are trusted.
pub fn needs_protection(listen: IpAddr, insecure: bool) -> bool {
    !insecure && !listen.is_loopback()
}

/// Rejects listening beyond loopback unless TLS and access control are both on, or `insecure` is
/// set. The error says what is missing.
pub fn check_listen_address(
    listen: IpAddr,
    insecure: bool,
    protection: PortProtection,
) -> Result<(), String> {
    let risk = match protection {
        _ if !needs_protection(listen, insecure) => return Ok(()),
        PortProtection { tls: true, access_control: true } => return Ok(()),
        PortProtection { access_control: true, .. } => {
            "passwords and messages are sent unencrypted, because there is no TLS: set tls_cert \
             and tls_key"
        }
        PortProtection { tls: true, .. } => {
            "anyone there can use it, because TLS alone does not authenticate clients"
        }
        _ => "anyone there can use it, because there is no authentication and no TLS",
    };
    Err(format!(
        "{listen} can be reached from other machines, and {risk}. Listen on 127.0.0.1, or add --insecure if the \
         network is trusted"
    ))
}

/// Returns a warning if other machines can read the metrics at `http_listen`, or the token for them.
pub fn metrics_warning(
    http_listen: Option<SocketAddr>,
    insecure: bool,
    protection: PortProtection,
) -> Option<String> {
    let at = http_listen.filter(|at| needs_protection(at.ip(), insecure))?;
    let risk = match protection {
        PortProtection { tls: true, access_control: true } => return None,
        PortProtection { access_control: true, .. } => {
            format!("the token of metrics_token_file is sent unencrypted to {at}: enable TLS")
        }
        PortProtection { tls: true, .. } => {
            format!("anyone who can reach {at} can read the metrics: set metrics_token_file")
        }
        _ => format!(
            "anyone who can reach {at} can read the metrics: set metrics_token_file and enable TLS"
        ),
    };
    Some(format!("{risk}, or add --insecure if the network is trusted"))
}

/// Whether a `Host` header names this server, and not a site that DNS rebinding has pointed here.
pub fn is_allowed_host_header(host: &str, allowed: &[String]) -> bool {
    // A port follows the last colon, unless that is part of an IPv6 address.
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let name = name.trim_start_matches('[').trim_end_matches(']');
    // DNS rebinding needs a host name, so IP addresses are safe.
    name.eq_ignore_ascii_case("localhost")
        || name.parse::<IpAddr>().is_ok()
        || allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_host_headers_are_rejected() {
        let allowed = ["mq.example.com".to_owned()];
        for host in ["localhost:8082", "127.0.0.1:8082", "[::1]:8082", "[::1]", "mq.example.com"] {
            assert!(is_allowed_host_header(host, &allowed), "{host}");
        }
        for host in ["evil.example.com", "evil.example.com:8082", "", "localhost.example.com:80"] {
            assert!(!is_allowed_host_header(host, &allowed), "{host}");
        }
    }

    #[test]
    fn beyond_loopback_tls_and_access_control_are_needed() {
        let everywhere = "0.0.0.0".parse().unwrap();
        let loopback = "127.0.0.1".parse().unwrap();
        for (tls, access_control) in [(false, false), (false, true), (true, false), (true, true)] {
            let protection = PortProtection { tls, access_control };
            assert!(
                check_listen_address(loopback, false, protection).is_ok()
                    && check_listen_address(everywhere, true, protection).is_ok()
            );
            match check_listen_address(everywhere, false, protection) {
                Ok(()) => assert!(tls && access_control),
                Err(reason) => {
                    assert!(!(tls && access_control) && reason.contains("--insecure"), "{reason}")
                }
            }
        }
    }
}
