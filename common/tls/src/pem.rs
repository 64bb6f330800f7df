//! Parses certificates and private keys from a file's bytes, or says what the file has instead.
//!
//! Invariant: no error shows a part of the file, which may have a private key.

use ringmq_text::DecodedText;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// PEM markers of files that are mistaken for a certificate, each with advice.
const NOT_CERTIFICATES: &[(&str, &str)] = &[
    (
        "CERTIFICATE REQUEST-----",
        "a certificate signing request: specify the certificate that the CA issued for it",
    ),
    ("BEGIN PKCS7-----", "a PKCS #7 bundle: convert it with `openssl pkcs7 -print_certs -in FILE`"),
    (
        "BEGIN TRUSTED CERTIFICATE-----",
        "OpenSSL's TRUSTED CERTIFICATE: convert it with `openssl x509 -in FILE`",
    ),
    ("PRIVATE KEY-----", "a private key: check whether certificate and key are swapped"),
    ("PUBLIC KEY-----", "a public key: specify the certificate"),
];

/// PEM markers of files that are mistaken for a private key, each with advice.
const NOT_KEYS: &[(&str, &str)] = &[
    (
        "BEGIN OPENSSH PRIVATE KEY-----",
        "an OpenSSH key: specify the key with which the certificate was requested",
    ),
    ("CERTIFICATE-----", "a certificate: check whether certificate and key are swapped"),
    ("CERTIFICATE REQUEST-----", "a certificate signing request: specify its private key"),
    ("PUBLIC KEY-----", "a public key: specify the private key"),
];

/// Returns all certificates in PEM, or the one in DER. There is at least one.
pub(crate) fn parse_certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let der = CertificateDer::from(bytes);
    if webpki::anchor_from_trusted_cert(&der).is_ok() {
        return Ok(vec![der.into_owned()]);
    }
    let text = normalized_pem(bytes)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match all {
        Ok(all) if !all.is_empty() => Ok(all),
        Ok(_) => Err(explain_missing(&text, "certificate", NOT_CERTIFICATES)),
        Err(error) => Err(explain_malformed(&text, &error)),
    }
}

/// Returns the first private key in PEM, or the one in DER.
pub(crate) fn parse_private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    if is_der(bytes)
        && !is_pkcs12(bytes)
        && let Ok(key) = PrivateKeyDer::try_from(bytes)
    {
        return Ok(key.clone_key());
    }
    let text = normalized_pem(bytes)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
            return "the private key is encrypted with a passphrase: decrypt it with `openssl pkey \
                    -in FILE -out NEW_FILE`"
                .to_owned();
        }
        match error {
            pem::Error::NoItemsFound => explain_missing(&text, "private key", NOT_KEYS),
            error => explain_malformed(&text, &error),
        }
    })
}

/// Whether the bytes begin with an ASN.1 sequence that begins with a number or another sequence.
fn is_der(bytes: &[u8]) -> bool {
    matches!(
        bytes,
        [0x30, 0x82, _, _, 2 | 6 | 0x30, ..] | [0x30, 0x81, _, 2 | 0x30, ..] | [0x30, _, 2, ..]
    )
}

/// A PKCS #12 archive begins like a private key, but with version 3.
fn is_pkcs12(bytes: &[u8]) -> bool {
    matches!(bytes, [0x30, 0x82, _, _, 2, 1, 3, ..] | [0x30, 0x80, 2, 1, 3, ..])
}

/// Decodes PEM text, and removes artefacts of copying and concatenation that would make the parser
/// skip sections. Binary formats are errors.
fn normalized_pem(bytes: &[u8]) -> Result<String, String> {
    let binary = match bytes {
        _ if is_pkcs12(bytes) => {
            "it is a PKCS #12 archive (.p12, .pfx): convert it to PEM with `openssl pkcs12 -nodes \
             -in FILE`"
        }
        [0xfe, 0xed, 0xfe, 0xed, ..] => {
            "it is a Java keystore: convert it to PKCS #12 with `keytool -importkeystore`, and \
             that to PEM with `openssl pkcs12 -nodes -in FILE`"
        }
        _ if is_der(bytes) => {
            "it is binary (DER), and not what is expected here: check whether certificate and key \
             are swapped, and whether the key is encrypted"
        }
        _ => {
            // The text between the sections may have any encoding.
            let text = DecodedText::decode(bytes).map_err(|error| error.to_string())?.lossy();
            let text = text.replace(ringmq_text::BOM, "");
            let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
            return Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect());
        }
    };
    Err(binary.to_owned())
}

fn explain_missing(text: &str, expected: &str, others: &[(&str, &str)]) -> String {
    let begin = format!("-----BEGIN {}-----", expected.to_ascii_uppercase());
    if text.contains(&begin) {
        return format!("{begin} is not at the start of a line: remove what is before it");
    }
    match others.iter().find(|(marker, _)| text.contains(marker)) {
        Some((_, found)) => format!("it has no {expected}, but {found}"),
        None if text.trim().is_empty() => format!("it has no {expected}: the file is empty"),
        // How `-----BEGIN` begins in base64.
        None if text.starts_with("LS0tLS1CRUdJT") => format!(
            "it has no {expected}, but PEM in base64, as in a Kubernetes Secret: decode it with \
             `base64 -d`"
        ),
        None => format!("it has no {expected} (PEM, with {begin})"),
    }
}

fn explain_malformed(text: &str, error: &pem::Error) -> String {
    let reason = match error {
        _ if text.contains("-----\\n") => "it has \\n in place of line breaks: restore them",
        pem::Error::MissingSectionEnd { .. } if text.contains("-----END ") => {
            "a -----BEGIN line has no -----END line: the file is truncated, or lost line breaks"
        }
        pem::Error::MissingSectionEnd { .. } => "it has no -----END line: the file is truncated",
        pem::Error::IllegalSectionStart { .. } => {
            "a -----BEGIN line does not end with five dashes: restore its line break"
        }
        _ => "the lines between -----BEGIN and -----END are not base64: copy the file again",
    };
    format!("it is not valid PEM: {reason}")
}
