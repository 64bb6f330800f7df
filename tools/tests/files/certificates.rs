//! Certificates and private keys.

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use ringmq_tls::files::{self, TlsIdentity};
use ringmq_tls::rustls::{ServerConfig, ServerConnection};

use super::{assert_contains_all, encoding_variants, run_in};
use crate::support::{seeded_random, temp_dir};

/// An X.509 version 1 certificate, from `openssl x509 -req` of OpenSSL 3.0, without `-extfile`.
const X509_V1_PEM: &str = "\
-----BEGIN CERTIFICATE-----
MIIBFDCBugIUHz1K6+StUUe79kM0OyTLSWsz7XIwCgYIKoZIzj0EAwIwDTELMAkG
A1UEAwwCY2EwHhcNMjYxMjI5MDEzMDU5WhcNMjcwMTI4MDEzMDU5WjAMMQowCAYD
VQQDDAFzMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEsgmtJKKb1Z30yZDNIbBb
QccXuElnUb3tXj+LBXwPBpPAyUa0WhsdodWP0ukvolW44tMObOGBZJmFFTuE6PiD
pDAKBggqhkjOPQQDAgNJADBGAiEAv8yP1obTw+MYpNli4KCeArWUooe5EZPxgkUd
+LiRSwACIQDgy2RPG8JKGCzVCuzuJ2FwEhockCF/KwpE8I5pOt6OiQ==
-----END CERTIFICATE-----
";

type TestCertificate = CertifiedIssuer<'static, KeyPair>;

fn issue_certificate(
    name: &str,
    hosts: &[&str],
    is_ca: bool,
    issuer: Option<&TestCertificate>,
) -> TestCertificate {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut params = CertificateParams::new(hosts).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    if is_ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    let key = KeyPair::generate().unwrap();
    match issuer {
        Some(issuer) => CertifiedIssuer::signed_by(params, key, issuer).unwrap(),
        None => CertifiedIssuer::self_signed(params, key).unwrap(),
    }
}

/// A server's certificate, an intermediate CA, and the root CA.
fn issue_chain() -> [TestCertificate; 3] {
    let root = issue_certificate("root", &[], true, None);
    let intermediate = issue_certificate("middle", &[], true, Some(&root));
    [issue_certificate("server", &["localhost"], false, Some(&intermediate)), intermediate, root]
}

fn write_identity(dir: &Path, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) {
    std::fs::write(dir.join("c.pem"), certificate).unwrap();
    std::fs::write(dir.join("k.pem"), key).unwrap();
}

fn read_identity(dir: &Path) -> TlsIdentity {
    TlsIdentity::read(&dir.join("c.pem"), &dir.join("k.pem")).unwrap()
}

fn check_config(dir: &Path) -> Result<(String, String), String> {
    run_in(dir, &["namesrv", "--tls-cert=c.pem", "--tls-key=k.pem", "--check-config"])
}

#[test]
fn a_chain_is_read_in_every_encoding_and_order() {
    let dir = temp_dir();
    let issued = issue_chain();
    let expected = issued.each_ref().map(|one| one.der().clone());
    let [leaf, intermediate, root] = issued.each_ref().map(TestCertificate::pem);
    let key = issued[0].key().serialize_pem();
    let full_chain = format!("{leaf}{intermediate}{root}");
    let mut files: Vec<_> =
        encoding_variants(&full_chain).into_iter().zip(encoding_variants(&key)).collect();
    let pasted = [
        format!("{root}{intermediate}{leaf}"),
        format!("{root}{leaf}{intermediate}"),
        format!("\u{feff}{leaf}\u{feff}{intermediate}\u{feff}{root}"),
        format!("{}{}{root}", leaf.trim_end(), intermediate.trim_end()),
        full_chain.replace('\n', " \n    "),
    ];
    files.extend(pasted.map(|text| (text.into_bytes(), key.clone().into_bytes())));
    for (certificate, key) in files {
        write_identity(dir.path(), &certificate, key);
        assert_eq!(read_identity(dir.path()).certificates, expected, "{certificate:?}");
        check_config(dir.path()).unwrap();
    }
    write_identity(dir.path(), issued[0].der(), issued[0].key().serialize_der());
    assert_eq!(read_identity(dir.path()).certificates, expected[..1]);
    // The last certificate is trusted by default, so this order is the user's choice.
    write_identity(dir.path(), format!("{leaf}{root}{intermediate}"), &key);
    assert_eq!(read_identity(dir.path()).certificates[2], expected[1]);
}

#[test]
fn an_unusable_file_is_rejected_with_its_cause() {
    let dir = temp_dir();
    let [leaf, intermediate, _] = issue_chain();
    let pem = leaf.pem();
    let key = leaf.key().serialize_pem();
    let secret = key.lines().nth(2).unwrap();
    let assert_rejected = |certificate: &[u8], key: &[u8], words: &[&str]| {
        write_identity(dir.path(), certificate, key);
        let error = check_config(dir.path()).unwrap_err();
        assert_contains_all(&error, words);
        assert!(!error.contains(secret) && !error.contains("45, 45"), "{error}");
    };
    let unrelated_ca = issue_certificate("other", &[], true, None).pem();
    let none = "no certificate in PEM";
    for (certificate, cause) in [
        (key.clone(), none),
        (pem.replace("CERTIFICATE", "CERTIFICATE REQUEST"), none),
        (format!("{pem}{}", &intermediate.pem()[..200]), none),
        (pem.replace('\n', "\\n"), none),
        (format!("cert: {pem}"), none),
        (String::new(), none),
        (X509_V1_PEM.to_owned(), "version 1"),
        (format!("{unrelated_ca}{pem}"), "the key belongs to certificate 2"),
    ] {
        assert_rejected(certificate.as_bytes(), key.as_bytes(), &["tls_cert: c.pem: ", cause]);
    }
    let archive = b"\x30\x82\x04\x00\x02\x01\x03\x30";
    assert_rejected(archive, key.as_bytes(), &["c.pem", "PKCS #12"]);
    assert_rejected(pem.as_bytes(), archive, &["k.pem", "private key"]);
    let without_bom = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    assert_rejected(&without_bom(&pem), key.as_bytes(), &["c.pem", "UTF-16"]);
    assert_rejected(pem.as_bytes(), &without_bom(&key), &["k.pem", "UTF-16"]);
    let full_chain = pem.clone() + &intermediate.pem();
    let legacy = "KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n";
    let none = "no unencrypted private key in PEM";
    for (key, cause) in [
        (pem.clone(), none),
        (key.replace("PRIVATE", "ENCRYPTED PRIVATE"), none),
        (key.replacen("KEY-----\n", legacy, 1), none),
        (key.replace('\n', " "), none),
        (intermediate.key().serialize_pem(), "the key of a CA, certificate 2"),
    ] {
        assert_rejected(full_chain.as_bytes(), key.as_bytes(), &["tls_key: k.pem: ", cause]);
    }
    let nameless = issue_certificate("localhost", &[], false, None);
    let key = nameless.key().serialize_pem();
    assert_rejected(nameless.pem().as_bytes(), key.as_bytes(), &["no subject alternative name"]);
}

#[test]
fn both_sides_explain_a_ca_certificate_that_a_server_presents() {
    let dir = temp_dir();
    let issued = issue_certificate("localhost", &["127.0.0.1"], true, None);
    write_identity(dir.path(), issued.pem(), issued.key().serialize_pem());
    let words = ["is a CA certificate", "openssl req -x509", "basicConstraints=CA:FALSE"];
    assert_contains_all(&check_config(dir.path()).unwrap_err(), &words);

    let TlsIdentity { certificates, key } = read_identity(dir.path());
    let config = ServerConfig::builder_with_provider(ringmq_tls::crypto_provider());
    let config = config.with_protocol_versions(ringmq_tls::VERSIONS).unwrap().with_no_client_auth();
    let config = Arc::new(config.with_single_cert(certificates, key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // The thread ends with the test process.
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = ServerConnection::new(Arc::clone(&config)).unwrap().complete_io(&mut stream);
        }
    });
    let command = ["--namesrv", &address, "--tls-ca=c.pem", "cluster", "brokers"];
    assert_contains_all(&run_in(dir.path(), &command).unwrap_err(), &words);
}

#[test]
fn certificates_are_issued_by_a_ca_whose_files_an_editor_saved() {
    let dir = temp_dir();
    let root = issue_certificate("root", &[], true, None);
    let issue = |key: &KeyPair| {
        let saved = |text: String| encoding_variants(&text).swap_remove(2);
        std::fs::write(dir.path().join("ca.pem"), saved(root.pem())).unwrap();
        std::fs::write(dir.path().join("ca.key"), saved(key.serialize_pem())).unwrap();
        run_in(dir.path(), &["generate", "certificates", "new", "--authority", "."])
    };
    assert_contains_all(
        &issue(&KeyPair::generate().unwrap()).unwrap_err(),
        &["ca.key is not the key of"],
    );
    issue(root.key()).unwrap();
    let issued = files::read_certificates(&dir.path().join("new/server.pem")).unwrap();
    assert_eq!(issued[1..], [root.der().clone()]);
}

#[test]
fn corrupt_files_are_read_or_rejected() {
    let dir = temp_dir();
    let [leaf, intermediate, _] = issue_chain();
    let pem = intermediate.pem() + &leaf.pem();
    let key = leaf.key().serialize_pem();
    let originals =
        [[pem.into_bytes(), key.into_bytes()], [leaf.der().to_vec(), leaf.key().serialize_der()]];
    let mut random_below = seeded_random(1);
    for _ in 0..400 {
        let mut pair = originals[random_below(2)].clone();
        let corrupt = &mut pair[random_below(2)];
        let at = random_below(corrupt.len());
        match random_below(2) {
            0 => corrupt.truncate(at),
            _ => corrupt[at] = random_below(256) as u8,
        }
        write_identity(dir.path(), &pair[0], &pair[1]);
        match TlsIdentity::read(&dir.path().join("c.pem"), &dir.path().join("k.pem")) {
            Ok(identity) => assert!(!identity.certificates.is_empty()),
            Err(bad) => assert!(bad.path.starts_with(dir.path()) && !bad.reason.is_empty()),
        }
    }
}
