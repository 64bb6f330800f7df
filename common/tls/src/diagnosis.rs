//! Explains TLS errors, and how to fix them.

use crate::connector::InvalidServerName;
use rustls::{AlertDescription as Alert, CertificateError as Bad, Error};
use std::io;

/// The error message for a plaintext client on a TLS-only port.
pub const TLS_ONLY: &str = "this port accepts only TLS connections: specify the file of the CA \
                            that signed its certificate (RINGMQ_TLS_CA, --tls-ca, or tls_ca of a \
                            server)";

/// Why a certificate with `CA:TRUE` cannot be that of a server. The text follows the words "the
/// certificate".
pub const IS_A_CA: &str = "is a CA certificate (CA:TRUE), which `openssl req -x509` creates by \
                           default: create it again with `-addext basicConstraints=CA:FALSE \
                           -addext subjectAltName=DNS:HOST`, or use `ringmq generate certificates`";

/// Explains a TLS error that needs an operator: a rejected certificate, or a peer without TLS.
/// Returns `None` for all others, after which a new connection may work.
pub fn explain_error(error: &io::Error) -> Option<String> {
    let cause = error.get_ref()?;
    if let Some(bad) = cause.downcast_ref::<InvalidServerName>() {
        return Some(bad.to_string());
    }
    let text = match cause.downcast_ref::<Error>()? {
        Error::InvalidCertificate(bad) => explain_certificate_error(bad),
        Error::AlertReceived(Alert::CertificateRequired) => {
            "the server requires a client certificate signed by a CA that it trusts: specify the \
             files (RINGMQ_TLS_CERT and RINGMQ_TLS_KEY, or --tls-cert and --tls-key)"
                .to_owned()
        }
        Error::AlertReceived(
            alert @ (Alert::UnknownCA
            | Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::DecryptError
            | Alert::AccessDenied),
        ) => format!(
            "the server does not accept this side's certificate ({alert:?}): it must be signed by \
             a CA in tls_client_ca of the server, be valid now, allow clientAuth, and not be a \
             CA certificate itself"
        ),
        Error::AlertReceived(alert @ (Alert::ProtocolVersion | Alert::HandshakeFailure)) => {
            format!("the server does not speak TLS 1.3 ({alert:?})")
        }
        Error::PeerIncompatible(reason) => format!("the server does not speak TLS 1.3 ({reason:?})"),
        // The server's first bytes are not TLS: it responded to a handshake that it did not
        // understand.
        Error::InvalidMessage(_) => {
            "the server speaks no TLS at this port: leave out the settings for TLS (RINGMQ_TLS_CA, --tls-ca), or set \
             tls_cert and tls_key at the server"
                .to_owned()
        }
        _ => return None,
    };
    Some(text)
}

fn explain_certificate_error(bad: &Bad) -> String {
    match bad {
        // `BadSignature`: the CA has the name of a trusted one, but another key.
        Bad::UnknownIssuer | Bad::BadSignature => {
            "the server's certificate is signed by a CA that is not trusted here: specify the file \
             of that CA (RINGMQ_TLS_CA, --tls-ca, or tls_ca of a server)"
                .to_owned()
        }
        Bad::NotValidForNameContext { expected, presented } => {
            let names: Vec<&str> = presented.iter().map(|name| host_from_san_debug_text(name)).collect();
            format!(
                "the server's certificate is not for {}, but for {}: use one of these names, or a certificate that has \
                 this one",
                expected.to_str(),
                if names.is_empty() { "nobody".to_owned() } else { names.join(", ") }
            )
        }
        Bad::Expired | Bad::ExpiredContext { .. } => {
            "the server's certificate has expired: renew it, unless the clock of this host is wrong"
                .to_owned()
        }
        Bad::NotValidYet | Bad::NotValidYetContext { .. } => {
            "the server's certificate is not valid yet: is the clock of this host right?".to_owned()
        }
        Bad::InvalidPurpose | Bad::InvalidPurposeContext { .. } => {
            "the server's certificate is not for servers: its extended key usage must have serverAuth"
                .to_owned()
        }
        Bad::Other(other) if other.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) => {
            format!("the server's certificate {IS_A_CA}")
        }
        other => format!("the server's certificate cannot be accepted: {other}"),
    }
}

/// Takes the name out of `DnsName("a")` and `IpAddress(1.2.3.4)`.
fn host_from_san_debug_text(presented: &str) -> &str {
    let inner = presented.split_once('(').map_or(presented, |(_, name)| name);
    inner.trim_end_matches(')').trim_matches('"')
}
