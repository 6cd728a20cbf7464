//! `server certs DIR`: creates an authority for one cluster, and its certificates.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use raft_net_tcp::internals::port_of;
use raft_net_tcp::port::CertificateOwner;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};

use crate::common::options::{CLIENT_MAX, SharedArgs};
use crate::common::system;
use crate::common::terminal::{print_error, print_line};
use crate::common::values::{List, list};

/// Create a CA and issue server, operator and client certificates
///
/// Existing files are left unchanged, so you can run this command again to add servers or clients.
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "certs", version, args_override_self = true, after_help = AFTER_HELP)]
pub struct CertsArgs {
    /// Directory to write the files to (created if it doesn't exist)
    dir: PathBuf,
    #[command(flatten)]
    shared: SharedArgs,
    /// Create certificates for clients 1 to N
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(0..=i64::from(CLIENT_MAX)))]
    clients: u16,
    /// Extra hostnames or IP addresses for all servers, such as a load balancer's
    ///
    /// Only Redis and etcd clients check these names. To add one to an existing certificate, delete the certificate's
    /// .pem file first.
    #[arg(long, value_name = "HOST", value_parser = list(parse_host))]
    hosts: Vec<List<String>>,
}

const AFTER_HELP: &str = "\
Give each machine only ca.pem and its own server's certificate and key. Keep ca.key secret,
because it can be used to issue more certificates. The certificates never expire.";

/// Creates the files.
pub fn run(args: &CertsArgs) -> Result<(), String> {
    args.shared.check_ids()?;
    let dir = &args.dir;
    std::fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let issuer = authority(dir)?;
    for id in args.shared.members() {
        let address = args.shared.address(id)?;
        // Redis and etcd clients check that the certificate is valid for the host to which they connect.
        let host = parse_host(address.rsplit_once(':').map_or("", |(host, _)| host))?;
        let mut hosts = vec![host.as_str(), "localhost", "127.0.0.1", "::1"];
        hosts.extend(args.hosts.iter().flatten().map(String::as_str));
        certificate(dir, &issuer, &format!("server-{id}"), &hosts)?;
    }
    certificate(dir, &issuer, "operator", &[])?;
    for client in 1..=args.clients {
        certificate(dir, &issuer, &format!("client-{client}"), &[])?;
    }
    Ok(())
}

/// Returns a DNS name or an IP address in the form that a certificate needs.
fn parse_host(text: &str) -> Result<String, String> {
    let host = text.trim_matches(['[', ']']);
    if CertificateOwner::parse(host).is_some() {
        return Err(format!("{host} would name the owner of a certificate: use the full name of the host"));
    }
    let has_port = host.parse::<IpAddr>().is_err() && host.contains(':') && !text.ends_with(']');
    if has_port {
        return Err(format!("{text} is not a host: leave out the scheme and the port"));
    }
    // A certificate would take any text as a name, but no client could connect to it.
    let is_host = host.parse::<IpAddr>().is_ok() || port_of(&format!("{}:0", text.trim_start_matches("*."))).is_ok();
    if !is_host {
        return Err(format!(
            "{text:?} is not a hostname or an IP address: separate the hosts with commas, without quotes"
        ));
    }
    Ok(host.to_owned())
}

/// Only the key of an existing authority is needed: the rest is always the same.
fn authority(dir: &Path) -> Result<Issuer<'static, KeyPair>, String> {
    let certificate = dir.join("ca.pem");
    let key = dir.join("ca.key");
    if certificate.exists() && !key.exists() {
        return Err(format!("{} is missing: copy it back, to sign more certificates", key.display()));
    }
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "raft authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let key = load_or_create_key(&key)?;
    write(&certificate, &params.self_signed(&key).map_err(failed)?.pem())?;
    Ok(Issuer::new(params, key))
}

fn certificate(dir: &Path, issuer: &Issuer<'_, KeyPair>, owner: &str, hosts: &[&str]) -> Result<(), String> {
    let path = dir.join(format!("{owner}.pem"));
    if path.exists() {
        print_error(&format!("{} exists, and is kept", path.display()));
        return Ok(());
    }
    let names: BTreeSet<String> = hosts.iter().copied().chain([owner]).map(str::to_owned).collect();
    let mut params = CertificateParams::new(Vec::from_iter(names)).map_err(failed)?;
    params.distinguished_name.push(DnType::CommonName, owner);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    // Distinguishes authorities with the same name, when one replaces the other.
    params.use_authority_key_identifier_extension = true;
    let key = load_or_create_key(&path.with_extension("key"))?;
    write(&path, &params.signed_by(&key, issuer).map_err(failed)?.pem())
}

fn load_or_create_key(path: &Path) -> Result<KeyPair, String> {
    match std::fs::read_to_string(path) {
        Ok(pem) => KeyPair::from_pem(&pem).map_err(|error| {
            format!("{}: expected an unencrypted PKCS #8 key, saved as PEM in UTF-8 ({error})", path.display())
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let key = KeyPair::generate().map_err(failed)?;
            write(path, &key.serialize_pem())?;
            Ok(key)
        }
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

fn failed(error: rcgen::Error) -> String {
    error.to_string()
}

/// Only the owner can read the new file.
fn write(path: &Path, text: &str) -> Result<(), String> {
    let created = system::private_file().write(true).create_new(true).open(path);
    let written = match created {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
        created => created.and_then(|mut file| file.write_all(text.as_bytes())),
    };
    written.map_err(|error| format!("{}: {error}", path.display()))?;
    print_line(&path.display().to_string());
    Ok(())
}
