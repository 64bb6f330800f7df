//! `generate certificates`: an authority, and certificates for the servers and clients of a cluster.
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
use ringmq_args::Certificates;
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output;
use ringmq_tls::files;

/// Servers can always be reached by these from their own host.
const LOCAL: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

struct File {
    name: &'static str,
    text: String,
    is_secret: bool,
}

pub(super) fn run(args: &Certificates) -> Result<(), Failure> {
    let authority = match &args.authority {
        Some(folder) => read_authority(folder)?,
        None => new_authority(args.days).map_err(|error| bad_name(&error))?,
    };
    let files = make(args, &authority).map_err(|error| bad_name(&error))?;
    let folder = &args.dir;
    let unwritable = |path: &Path, error: std::io::Error| {
        let text = format!("cannot write {}: {error}", path.display());
        Failure::new(text, "choose a directory that you may write to")
    };
    fs::create_dir_all(folder).map_err(|error| unwritable(folder, error))?;
    if let Some(there) = files.iter().map(|file| folder.join(file.name)).find(|path| path.exists())
    {
        let text = format!("{} exists, and certificates are never overwritten", there.display());
        return Err(Failure::new(text, "name another directory, or move the old files aside"));
    }
    for file in &files {
        let path = folder.join(file.name);
        write(&path, file).map_err(|error| unwritable(&path, error))?;
    }
    let shown = folder.display();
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

fn write(path: &Path, file: &File) -> std::io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    if file.is_secret {
        use std::os::unix::fs::OpenOptionsExt as _;
        options.mode(0o600);
    }
    options.open(path)?.write_all(file.text.as_bytes())
}

fn bad_name(error: &rcgen::Error) -> Failure {
    Failure::new(format!("cannot make a certificate: {error}"), "check the names after --host")
}

/// Who signs, with its certificate.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    is_new: bool,
}

fn new_authority(days: u16) -> Result<Authority, rcgen::Error> {
    let mut authority = params(&[], "RingMQ CA", days)?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    let pem = authority.self_signed(&key)?.pem();
    Ok(Authority { issuer: Issuer::new(authority, key), pem, is_new: true })
}

fn read_authority(folder: &Path) -> Result<Authority, Failure> {
    let advice = "name a directory with the ca.pem and ca.key of a CA";
    let unusable = |why: &dyn Display| {
        Failure::new(format!("{} has no usable CA: {why}", folder.display()), advice)
    };
    let all = files::certificates(&folder.join("ca.pem")).map_err(|bad| unusable(&bad))?;
    let key = files::private_key(&folder.join("ca.key")).map_err(|bad| unusable(&bad))?;
    let key = KeyPair::try_from(&key).map_err(|_| {
        unusable(&"ca.key is not a supported key in PKCS #8: convert it with `openssl pkey`")
    })?;
    let public = key.public_key_raw();
    let own = all.iter().find(|one| one.windows(public.len()).any(|part| part == public));
    let own = own.ok_or_else(|| unusable(&"ca.key is not the key of a certificate in ca.pem"))?;
    let issuer = Issuer::from_ca_cert_der(own, key).map_err(|error| unusable(&error))?;
    let sections: Vec<Pem> = all.iter().map(|one| Pem::new("CERTIFICATE", one.to_vec())).collect();
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    let pem = sections.iter().map(|section| encode_config(section, config)).collect();
    Ok(Authority { issuer, pem, is_new: false })
}

fn make(args: &Certificates, authority: &Authority) -> Result<Vec<File>, rcgen::Error> {
    let mut hosts: Vec<String> = args.host.clone();
    hosts.extend(LOCAL.map(str::to_owned));
    let name = hosts[0].clone();
    let mut server = params(&hosts, &name, args.days)?;
    // Servers connect to each other, too.
    server.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let mut client = params(&[], &args.client, args.days)?;
    client.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

    let file = |name, text, is_secret| File { name, text, is_secret };
    let mut files = vec![file("ca.pem", authority.pem.clone(), false)];
    if authority.is_new {
        files.push(file("ca.key", authority.issuer.key().serialize_pem(), true));
    }
    for (params, certificate, key) in
        [(server, "server.pem", "server.key"), (client, "client.pem", "client.key")]
    {
        let pair = KeyPair::generate()?;
        let signed = params.signed_by(&pair, &authority.issuer)?;
        // With the authority, which the owner of this file trusts unless other files are named.
        files.push(file(certificate, signed.pem() + &authority.pem, false));
        files.push(file(key, pair.serialize_pem(), true));
    }
    Ok(files)
}

fn params(hosts: &[String], name: &str, days: u16) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    // A day early, for hosts whose clocks are behind.
    let day = |offset: i64| {
        let time = Timestamp::now() + SignedDuration::from_hours(24 * offset);
        let day = Offset::UTC.to_datetime(time).date();
        date_time_ymd(day.year().into(), day.month() as u8, day.day() as u8)
    };
    (params.not_before, params.not_after) = (day(-1), day(i64::from(days) + 1));
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}
