//! `generate certificates`: a CA, and certificates for the servers and clients of a cluster.
//!
//! Invariants:
//! - no file is overwritten, and if one exists, none is written;
//! - only the owner can read the private keys.

use std::fmt::Display;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;

use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};
use pem::{EncodeConfig, LineEnding, Pem, encode_config};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use ringmq_args::CertificatesArgs;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output;
use ringmq_tls::files;

/// Names in every server certificate, so that a server is reachable from its own host.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

struct PemFile {
    name: &'static str,
    text: String,
    is_secret: bool,
}

pub(super) fn run(args: &CertificatesArgs) -> Result<(), CommandError> {
    let ca = match &args.authority {
        Some(directory) => read_ca(directory)?,
        None => create_ca(args.days).map_err(|error| certificate_error(&error))?,
    };
    let files = issue_certificates(args, &ca).map_err(|error| certificate_error(&error))?;
    let directory = &args.dir;
    let unwritable = |path: &Path, error: std::io::Error| {
        let text = format!("cannot write {}: {error}", path.display());
        CommandError::new(text, "choose a directory that you may write to")
    };
    fs::create_dir_all(directory).map_err(|error| unwritable(directory, error))?;
    if let Some(existing) =
        files.iter().map(|file| directory.join(file.name)).find(|path| path.exists())
    {
        let text = format!("{} exists, and certificates are never overwritten", existing.display());
        return Err(CommandError::new(text, "name another directory, or move the old files aside"));
    }
    for file in &files {
        let path = directory.join(file.name);
        write_pem_file(&path, file).map_err(|error| unwritable(&path, error))?;
    }
    let shown = directory.display();
    let key = match args.authority {
        Some(_) => String::new(),
        None => format!("{shown}/ca.key          its private key: do not copy it to servers\n"),
    };
    output::print(&format!(
        "{shown}/ca.pem          the CA certificate: RINGMQ_TLS_CA or --tls-ca of clients, tls_client_ca of servers\n\
         {key}\
         {shown}/server.pem      tls_cert of brokers and name servers\n\
         {shown}/server.key      tls_key\n\
         {shown}/client.pem      RINGMQ_TLS_CERT or --tls-cert of clients, if servers ask for one\n\
         {shown}/client.key      RINGMQ_TLS_KEY or --tls-key\n"
    ))
}

fn write_pem_file(path: &Path, file: &PemFile) -> std::io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    if file.is_secret {
        use std::os::unix::fs::OpenOptionsExt as _;
        options.mode(0o600);
    }
    options.open(path)?.write_all(file.text.as_bytes())
}

fn certificate_error(error: &rcgen::Error) -> CommandError {
    CommandError::new(format!("cannot make a certificate: {error}"), "check the names after --host")
}

/// The signing CA and its certificate.
struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    is_new: bool,
}

fn create_ca(days: u16) -> Result<CertificateAuthority, rcgen::Error> {
    let mut ca = certificate_params(&[], "RingMQ CA", days)?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    let pem = ca.self_signed(&key)?.pem();
    Ok(CertificateAuthority { issuer: Issuer::new(ca, key), pem, is_new: true })
}

fn read_ca(directory: &Path) -> Result<CertificateAuthority, CommandError> {
    let advice = "name a directory with the ca.pem and ca.key of a CA";
    let unusable = |reason: &dyn Display| {
        CommandError::new(format!("{} has no usable CA: {reason}", directory.display()), advice)
    };
    let certificates =
        files::read_certificates(&directory.join("ca.pem")).map_err(|error| unusable(&error))?;
    let key =
        files::read_private_key(&directory.join("ca.key")).map_err(|error| unusable(&error))?;
    let key = KeyPair::try_from(&key).map_err(|_| {
        unusable(&"ca.key is not a supported key in PKCS #8: convert it with `openssl pkey`")
    })?;
    let public = key.public_key_raw();
    let ca_certificate =
        certificates.iter().find(|der| der.windows(public.len()).any(|part| part == public));
    let ca_certificate = ca_certificate
        .ok_or_else(|| unusable(&"ca.key is not the key of a certificate in ca.pem"))?;
    let issuer = Issuer::from_ca_cert_der(ca_certificate, key).map_err(|error| unusable(&error))?;
    let sections: Vec<Pem> =
        certificates.iter().map(|der| Pem::new("CERTIFICATE", der.to_vec())).collect();
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    let pem = sections.iter().map(|section| encode_config(section, config)).collect();
    Ok(CertificateAuthority { issuer, pem, is_new: false })
}

fn issue_certificates(
    args: &CertificatesArgs,
    ca: &CertificateAuthority,
) -> Result<Vec<PemFile>, rcgen::Error> {
    let mut hosts: Vec<String> = args.host.clone();
    hosts.extend(LOCAL_HOSTS.map(str::to_owned));
    let name = hosts[0].clone();
    let mut server = certificate_params(&hosts, &name, args.days)?;
    // Servers connect to each other, too.
    server.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let mut client = certificate_params(&[], &args.client, args.days)?;
    client.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

    let file = |name, text, is_secret| PemFile { name, text, is_secret };
    let mut files = vec![file("ca.pem", ca.pem.clone(), false)];
    if ca.is_new {
        files.push(file("ca.key", ca.issuer.key().serialize_pem(), true));
    }
    for (params, certificate, key) in
        [(server, "server.pem", "server.key"), (client, "client.pem", "client.key")]
    {
        let pair = KeyPair::generate()?;
        let signed = params.signed_by(&pair, &ca.issuer)?;
        // Appends the CA certificate, which the user of this file trusts unless other CA files are
        // configured.
        files.push(file(certificate, signed.pem() + &ca.pem, false));
        files.push(file(key, pair.serialize_pem(), true));
    }
    Ok(files)
}

fn certificate_params(
    hosts: &[String],
    name: &str,
    days: u16,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    // Valid from yesterday, for hosts whose clocks are behind.
    let day = |offset: i64| {
        let time = Timestamp::now() + SignedDuration::from_hours(24 * offset);
        let day = Offset::UTC.to_datetime(time).date();
        date_time_ymd(day.year().into(), day.month() as u8, day.day() as u8)
    };
    (params.not_before, params.not_after) = (day(-1), day(i64::from(days) + 1));
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}
