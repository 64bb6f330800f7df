//! Whether a server may listen where other machines reach it.

use std::net::{IpAddr, SocketAddr};

/// What protects a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Guards {
    /// Its connections are encrypted.
    pub tls: bool,
    /// It asks who somebody is, and knows what each may do.
    pub access_control: bool,
}

/// Whether other machines reach an address, and `insecure` does not say that they are trusted.
pub fn needs_guards(listen: IpAddr, insecure: bool) -> bool {
    !insecure && !listen.is_loopback()
}

/// Refuses to listen beyond loopback unless both guards are there, or `insecure` says that it is meant.
/// The error says what is missing.
pub fn check(listen: IpAddr, insecure: bool, guards: Guards) -> Result<(), String> {
    let lacks = match guards {
        _ if !needs_guards(listen, insecure) => return Ok(()),
        Guards { tls: true, access_control: true } => return Ok(()),
        Guards { access_control: true, .. } => {
            "passwords and messages are sent unencrypted, because there is no TLS: set tls_cert \
             and tls_key"
        }
        Guards { tls: true, .. } => {
            "anyone there can use it, because TLS alone does not authenticate clients"
        }
        _ => "anyone there can use it, because there is no authentication and no TLS",
    };
    Err(format!(
        "{listen} can be reached from other machines, and {lacks}. Listen on 127.0.0.1, or add --insecure if the \
         network is trusted"
    ))
}

/// Returns a warning if other machines can read the metrics at `http_listen`, or the token for them.
pub fn metrics_warning(
    http_listen: Option<SocketAddr>,
    insecure: bool,
    guards: Guards,
) -> Option<String> {
    let at = http_listen.filter(|at| needs_guards(at.ip(), insecure))?;
    let risk = match guards {
        Guards { tls: true, access_control: true } => return None,
        Guards { access_control: true, .. } => {
            format!("the token of metrics_token_file is sent unencrypted to {at}: enable TLS")
        }
        Guards { tls: true, .. } => {
            format!("anyone who can reach {at} can read the metrics: set metrics_token_file")
        }
        _ => format!(
            "anyone who can reach {at} can read the metrics: set metrics_token_file and enable TLS"
        ),
    };
    Some(format!("{risk}, or add --insecure if the network is trusted"))
}

/// Whether a `Host` header names this server, and not a site that DNS rebinding has pointed here.
pub fn is_own_host(host: &str, allowed: &[String]) -> bool {
    // A port follows the last colon, unless that is part of an IPv6 address.
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let name = name.trim_start_matches('[').trim_end_matches(']');
    // A name can be made to point here, an address cannot.
    name.eq_ignore_ascii_case("localhost")
        || name.parse::<IpAddr>().is_ok()
        || allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_from_elsewhere_are_refused() {
        let allowed = ["mq.example.com".to_owned()];
        for host in ["localhost:8082", "127.0.0.1:8082", "[::1]:8082", "[::1]", "mq.example.com"] {
            assert!(is_own_host(host, &allowed), "{host}");
        }
        for host in ["evil.example.com", "evil.example.com:8082", "", "localhost.example.com:80"] {
            assert!(!is_own_host(host, &allowed), "{host}");
        }
    }

    #[test]
    fn beyond_loopback_both_guards_are_needed() {
        let (everywhere, here) = ("0.0.0.0".parse().unwrap(), "127.0.0.1".parse().unwrap());
        for (tls, access_control) in [(false, false), (false, true), (true, false), (true, true)] {
            let guards = Guards { tls, access_control };
            assert!(check(here, false, guards).is_ok() && check(everywhere, true, guards).is_ok());
            match check(everywhere, false, guards) {
                Ok(()) => assert!(tls && access_control),
                Err(why) => {
                    assert!(!(tls && access_control) && why.contains("--insecure"), "{why}")
                }
            }
        }
    }
}
