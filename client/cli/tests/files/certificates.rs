//! Certificates and private keys.

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use ringmq_tls::files::{self, Identity};
use ringmq_tls::rustls::{ServerConfig, ServerConnection};

use super::{as_saved, run, says};
use crate::dev::directory;

/// From `openssl x509 -req` of OpenSSL 3.0, without `-extfile`.
const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIIBFDCBugIUHz1K6+StUUe79kM0OyTLSWsz7XIwCgYIKoZIzj0EAwIwDTELMAkG
A1UEAwwCY2EwHhcNMjYxMjI5MDEzMDU5WhcNMjcwMTI4MDEzMDU5WjAMMQowCAYD
VQQDDAFzMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEsgmtJKKb1Z30yZDNIbBb
QccXuElnUb3tXj+LBXwPBpPAyUa0WhsdodWP0ukvolW44tMObOGBZJmFFTuE6PiD
pDAKBggqhkjOPQQDAgNJADBGAiEAv8yP1obTw+MYpNli4KCeArWUooe5EZPxgkUd
+LiRSwACIQDgy2RPG8JKGCzVCuzuJ2FwEhockCF/KwpE8I5pOt6OiQ==
-----END CERTIFICATE-----
";

type Made = CertifiedIssuer<'static, KeyPair>;

fn make(name: &str, hosts: &[&str], is_ca: bool, issuer: Option<&Made>) -> Made {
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
fn chain() -> [Made; 3] {
    let root = make("root", &[], true, None);
    let middle = make("middle", &[], true, Some(&root));
    [make("server", &["localhost"], false, Some(&middle)), middle, root]
}

fn write(folder: &Path, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) {
    std::fs::write(folder.join("c.pem"), certificate).unwrap();
    std::fs::write(folder.join("k.pem"), key).unwrap();
}

fn read(folder: &Path) -> Identity {
    Identity::read(&folder.join("c.pem"), &folder.join("k.pem")).unwrap()
}

fn check(folder: &Path) -> Result<(String, String), String> {
    run(folder, &["namesrv", "--tls-cert=c.pem", "--tls-key=k.pem", "--check-config"])
}

#[test]
fn a_chain_is_read_in_every_encoding_and_order() {
    let folder = directory();
    let made = chain();
    let expected = made.each_ref().map(|one| one.der().clone());
    let ([own, middle, root], key) =
        (made.each_ref().map(Made::pem), made[0].key().serialize_pem());
    let whole = format!("{own}{middle}{root}");
    let mut files: Vec<_> = as_saved(&whole).into_iter().zip(as_saved(&key)).collect();
    let pasted = [
        format!("{root}{middle}{own}"),
        format!("{root}{own}{middle}"),
        format!("\u{feff}{own}\u{feff}{middle}\u{feff}{root}"),
        format!("{}{}{root}", own.trim_end(), middle.trim_end()),
        whole.replace('\n', " \n    "),
    ];
    files.extend(pasted.map(|text| (text.into_bytes(), key.clone().into_bytes())));
    for (certificate, key) in files {
        write(folder.path(), &certificate, key);
        assert_eq!(read(folder.path()).certificates, expected, "{certificate:?}");
        check(folder.path()).unwrap();
    }
    write(folder.path(), made[0].der(), made[0].key().serialize_der());
    assert_eq!(read(folder.path()).certificates, expected[..1]);
    // The last certificate is trusted by default, so this order is the user's choice.
    write(folder.path(), format!("{own}{root}{middle}"), &key);
    assert_eq!(read(folder.path()).certificates[2], expected[1]);
}

#[test]
fn an_unusable_file_is_refused_with_its_cause() {
    let folder = directory();
    let [own, middle, _] = chain();
    let (pem, key) = (own.pem(), own.key().serialize_pem());
    let secret = key.lines().nth(2).unwrap();
    let refused = |certificate: &[u8], key: &[u8], words: &[&str]| {
        write(folder.path(), certificate, key);
        let error = check(folder.path()).unwrap_err();
        says(&error, words);
        assert!(!error.contains(secret) && !error.contains("45, 45"), "{error}");
    };
    let stranger = make("other", &[], true, None).pem();
    for (certificate, cause) in [
        (key.clone(), "has no certificate, but a private key"),
        (pem.replace("CERTIFICATE", "CERTIFICATE REQUEST"), "signing request"),
        (pem.replace("CERTIFICATE", "PKCS7"), "openssl pkcs7"),
        (pem[..200].to_owned(), "truncated"),
        (pem.replace('\n', "\\n"), "\\n in place of line breaks"),
        (format!("cert: {pem}"), "not at the start of a line"),
        (String::new(), "empty"),
        (VERSION_1.to_owned(), "version 1"),
        (format!("{stranger}{pem}"), "the key belongs to certificate 2"),
    ] {
        refused(certificate.as_bytes(), key.as_bytes(), &["tls_cert: c.pem: ", cause]);
    }
    let archive = b"\x30\x82\x04\x00\x02\x01\x03\x30";
    refused(archive, key.as_bytes(), &["c.pem", "PKCS #12"]);
    refused(pem.as_bytes(), archive, &["k.pem", "PKCS #12"]);
    refused(b"\xfe\xed\xfe\xed\0\0\0\x02", key.as_bytes(), &["c.pem", "Java keystore"]);
    let whole = pem.clone() + &middle.pem();
    let legacy = "KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n";
    for (key, cause) in [
        (pem.clone(), "has no private key, but a certificate"),
        (key.replace("PRIVATE", "ENCRYPTED PRIVATE"), "encrypted with a passphrase"),
        (key.replacen("KEY-----\n", legacy, 1), "encrypted with a passphrase"),
        (own.key().public_key_pem(), "a public key"),
        (key.replace('\n', " "), "not valid PEM"),
        (middle.key().serialize_pem(), "the key of a CA, certificate 2"),
    ] {
        refused(whole.as_bytes(), key.as_bytes(), &["tls_key: k.pem: ", cause]);
    }
    let nameless = make("localhost", &[], false, None);
    let key = nameless.key().serialize_pem();
    refused(nameless.pem().as_bytes(), key.as_bytes(), &["no subject alternative name"]);
}

#[test]
fn both_sides_explain_a_ca_certificate_that_a_server_presents() {
    let folder = directory();
    let made = make("localhost", &["127.0.0.1"], true, None);
    write(folder.path(), made.pem(), made.key().serialize_pem());
    let words = ["is a CA certificate", "openssl req -x509", "basicConstraints=CA:FALSE"];
    says(&check(folder.path()).unwrap_err(), &words);

    let Identity { certificates, key } = read(folder.path());
    let config = ServerConfig::builder_with_provider(ringmq_tls::provider());
    let config = config.with_protocol_versions(ringmq_tls::VERSIONS).unwrap().with_no_client_auth();
    let config = Arc::new(config.with_single_cert(certificates, key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // It ends with the tests.
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = ServerConnection::new(Arc::clone(&config)).unwrap().complete_io(&mut stream);
        }
    });
    let command = ["--namesrv", &address, "--tls-ca=c.pem", "cluster", "brokers"];
    says(&run(folder.path(), &command).unwrap_err(), &words);
}

#[test]
fn certificates_are_issued_by_a_ca_whose_files_an_editor_saved() {
    let folder = directory();
    let root = make("root", &[], true, None);
    let issue = |key: &KeyPair| {
        let saved = |text: String| as_saved(&text).swap_remove(2);
        std::fs::write(folder.path().join("ca.pem"), saved(root.pem())).unwrap();
        std::fs::write(folder.path().join("ca.key"), saved(key.serialize_pem())).unwrap();
        run(folder.path(), &["generate", "certificates", "new", "--authority", "."])
    };
    says(&issue(&KeyPair::generate().unwrap()).unwrap_err(), &["ca.key is not the key of"]);
    issue(root.key()).unwrap();
    let issued = files::certificates(&folder.path().join("new/server.pem")).unwrap();
    assert_eq!(issued[1..], [root.der().clone()]);
}

#[test]
fn damaged_files_are_read_or_refused() {
    let folder = directory();
    let [own, middle, _] = chain();
    let (pem, key) = (middle.pem() + &own.pem(), own.key().serialize_pem());
    let originals =
        [[pem.into_bytes(), key.into_bytes()], [own.der().to_vec(), own.key().serialize_der()]];
    let mut seed = 1_u64;
    let mut below = |limit: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % limit
    };
    for _ in 0..400 {
        let mut pair = originals[below(2)].clone();
        let damaged = &mut pair[below(2)];
        let at = below(damaged.len());
        match below(2) {
            0 => damaged.truncate(at),
            _ => damaged[at] = below(256) as u8,
        }
        write(folder.path(), &pair[0], &pair[1]);
        match Identity::read(&folder.path().join("c.pem"), &folder.path().join("k.pem")) {
            Ok(identity) => assert!(!identity.certificates.is_empty()),
            Err(bad) => assert!(bad.path.starts_with(folder.path()) && !bad.reason.is_empty()),
        }
    }
}
