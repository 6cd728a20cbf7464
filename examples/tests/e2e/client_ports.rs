//! The address and the certificates of the ports for Redis and etcd clients.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, Issuer, KeyPair, SigningKey as _, date_time_ymd,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion};

use crate::support::{Cluster, Proxy, free_ports, http, run_program, wait_until};

/// One server with `--tls` and both ports. Beside its certificates are those of a foreign authority.
struct Ports {
    cluster: Cluster,
    etcd_port: u16,
}

/// The configuration of a client of both ports.
struct TlsCaller {
    config: Arc<ClientConfig>,
    redis_port: u16,
    etcd_port: u16,
}

type TlsStream = BufReader<StreamOwned<ClientConnection, TcpStream>>;

impl Ports {
    fn new(options: &[&'static str]) -> Self {
        let mut ports = Self { cluster: Cluster::new(1), etcd_port: free_ports(1) + 1 };
        ports.cluster.create_certificates(1);
        ports.cluster.redis = true;
        ports.renew();
        let dir = ports.cluster.certificates().display().to_string();
        let options = options.iter().map(|option| option.replace("DIR", &dir));
        ports.cluster.own_options.insert(1, options.chain([format!("--etcd-port={}", ports.etcd_port)]).collect());
        ports
    }

    fn start(options: &[&'static str]) -> Self {
        let mut ports = Self::new(options);
        ports.cluster.start_all();
        ports
    }

    /// Replaces the foreign authority, and all its certificates.
    fn renew(&self) {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        fs::write(self.file("foreign", "pem"), authority.pem()).unwrap();
        fs::write(self.file("foreign", "key"), authority.key().serialize_pem()).unwrap();
        for (name, dns_name) in [("host", Some("localhost")), ("app", None), ("impostor", Some("operator"))] {
            let key = KeyPair::generate().unwrap();
            let mut params = CertificateParams::new(Vec::from_iter(dns_name.map(String::from))).unwrap();
            params.distinguished_name.push(DnType::CommonName, dns_name.unwrap_or(name));
            params.distinguished_name.push(DnType::OrganizationName, "root");
            fs::write(self.file(name, "pem"), params.signed_by(&key, &authority).unwrap().pem()).unwrap();
            fs::write(self.file(name, "key"), key.serialize_pem()).unwrap();
        }
    }

    fn file(&self, name: &str, extension: &str) -> PathBuf {
        self.cluster.certificates().join(name).with_extension(extension)
    }

    fn tls_caller(&self, authority: &str, name: Option<&str>, version: &'static SupportedProtocolVersion) -> TlsCaller {
        let certificate = |name| CertificateDer::from_pem_file(self.file(name, "pem")).unwrap();
        let key = |name| PrivateKeyDer::from_pem_file(self.file(name, "key")).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate(authority)).unwrap();
        #[allow(deprecated, reason = "`ring` has no post-quantum key exchange")]
        let builder = ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
        let builder = builder.with_protocol_versions(&[version]).unwrap().with_root_certificates(roots);
        let config = match name {
            Some(name) => builder.with_client_auth_cert(vec![certificate(name)], key(name)).unwrap(),
            None => builder.with_no_client_auth(),
        };
        TlsCaller { config: config.into(), redis_port: self.cluster.redis_port(1), etcd_port: self.etcd_port }
    }
}

impl TlsCaller {
    /// The server's own port does not have this address.
    fn connect(&self, port: u16) -> TlsStream {
        let socket = TcpStream::connect(("127.0.0.2", port)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let tls = ClientConnection::new(self.config.clone(), "localhost".try_into().unwrap()).unwrap();
        BufReader::new(StreamOwned::new(tls, socket))
    }

    fn post(&self, path: &str, token: &str, body: &str) -> TlsStream {
        let mut stream = self.connect(self.etcd_port);
        let head = format!("POST /v3/{path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nAuthorization: {token}");
        drop(stream.get_mut().write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes()));
        stream
    }

    /// The response is empty if the handshake fails.
    fn etcd(&self, path: &str, token: &str, body: &str) -> String {
        self.post(path, token, body).lines().map_while(Result::ok).collect()
    }

    /// Whether the Redis port and the etcd port answer a read.
    fn reads(&self) -> [bool; 2] {
        let reply = redis(&mut self.connect(self.redis_port), "GET k");
        [reply.starts_with('$'), self.etcd("kv/range", "", KEY).contains("200 OK")]
    }
}

/// Returns the first line of the reply, which is empty if the connection fails.
fn redis(stream: &mut TlsStream, command: &str) -> String {
    drop(stream.get_mut().write_all(format!("{command}\r\n").as_bytes()));
    stream.lines().next().and_then(Result::ok).unwrap_or_default()
}

const KEY: &str = r#"{"key": "aw=="}"#;

const REACHABLE: &str = "--client-listen=0.0.0.0";
const CERTIFICATE: &str = "--client-tls=DIR/host.pem";
const AUTHORITY: &str = "--client-tls-ca=DIR/foreign.pem";

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn n9_each_certificate_of_the_authority_for_clients_is_a_client_and_nothing_else() {
    let ports = Ports::start(&[REACHABLE, CERTIFICATE, AUTHORITY]);
    for version in [&TLS12, &TLS13] {
        for (name, reads) in [(Some("app"), true), (Some("impostor"), true), (Some("operator"), false), (None, false)] {
            assert_eq!(ports.tls_caller("foreign", name, version).reads(), [reads; 2], "{name:?} with {version:?}");
        }
    }
    let members = ports.tls_caller("foreign", Some("app"), &TLS13).etcd("cluster/member/list", "", "{}");
    assert!(members.contains(&format!(r#"["https://127.0.0.1:{}"]"#, ports.etcd_port)), "{members}");

    let impostor = ports.cluster.tls_option("impostor");
    wait_until("the server to refuse the impostor", || {
        assert!(!ports.cluster.client(1, &["--timeout=300ms", &impostor, "snapshot"]).status.success());
        // Two of them are from each port for clients.
        ports.cluster.server(1).log_line_count("UnknownIssuer") > 4
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn n9_a_certificate_of_version_1_needs_its_authority_its_dates_and_its_key() {
    let ports = Ports::start(&[REACHABLE, CERTIFICATE, AUTHORITY]);
    ports.cluster.script(1, &[], "user add root\nuser grant root root\nauth enable\n").code(0);
    let key = |name| KeyPair::from_pem(&fs::read_to_string(ports.file(name, "key")).unwrap()).unwrap();
    for (signer, years, holder, reads) in [
        ("foreign", [2000, 3000], "app", true),
        ("foreign", [2000, 3000], "impostor", false),
        ("foreign", [2000, 2001], "app", false),
        ("foreign", [2999, 3000], "app", false),
        ("app", [2000, 3000], "app", false),
    ] {
        for version in [&TLS12, &TLS13] {
            let mut tls_caller = ports.tls_caller("foreign", None, version);
            let config = Arc::make_mut(&mut tls_caller.config);
            let held = config.crypto_provider().key_provider.load_private_key(key(holder).into()).unwrap();
            let certified = CertifiedKey::new(vec![root_of_version_1(&key("app"), &key(signer), years)], held);
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified));
            assert_eq!(tls_caller.reads(), [reads; 2], "{signer}, {years:?}, {holder}, {version:?}");
        }
    }
}

/// `rcgen` creates only version 3, so this omits the version and the extensions, and signs the rest again.
fn root_of_version_1(key: &KeyPair, signer: &KeyPair, years: [i32; 2]) -> CertificateDer<'static> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "root");
    [params.not_before, params.not_after] = years.map(|year| date_time_ymd(year, 1, 1));
    let certificate = params.signed_by(key, &Issuer::new(CertificateParams::default(), signer)).unwrap();
    let split = |der: &[u8]| yasna::parse_der(der, |all| all.collect_sequence_of(|it| it.read_der())).unwrap();
    let sequence =
        |fields: &[Vec<u8>]| yasna::construct_der(|it| it.write_sequence(|all| all.next().write_der(&fields.concat())));
    let mut parts = split(certificate.der());
    parts[0] = sequence(&split(&parts[0])[1..7]);
    let signature = signer.sign(&parts[0]).unwrap();
    parts[2] = yasna::construct_der(|it| it.write_bitvec_bytes(&signature, 8 * signature.len()));
    sequence(&parts).into()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_ports_inherit_the_certificate_of_the_server_but_not_its_rules() {
    let mut ports = Ports::new(&[REACHABLE]);
    let authorities = ["ca", "foreign"].map(|name| fs::read(ports.file(name, "pem")).unwrap());
    fs::write(ports.file("ca", "pem"), authorities.concat()).unwrap();
    ports.cluster.start_all();
    for (name, reads) in [(Some("app"), true), (Some("client-1"), true), (None, false)] {
        assert_eq!(ports.tls_caller("ca", name, &TLS12).reads(), [reads; 2], "{name:?}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn n15_the_ports_for_clients_use_renewed_files() {
    let ports = Ports::start(&[REACHABLE, CERTIFICATE, AUTHORITY]);
    let old = ports.tls_caller("foreign", Some("app"), &TLS12);
    let mut open = old.connect(old.redis_port);
    assert_eq!(redis(&mut open, "SET k v"), "+OK");
    ports.renew();
    wait_until("the new files", || ports.tls_caller("foreign", Some("app"), &TLS12).reads() == [true; 2]);
    assert_eq!(old.reads(), [false; 2]);
    assert_eq!(redis(&mut open, "SET k v"), "+OK");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn n11_a_port_without_certificates_serves_everybody_if_it_is_local_or_insecure() {
    for options in [&[CERTIFICATE, "--client-listen=127.0.0.2"][..], &[CERTIFICATE, REACHABLE, "--insecure"]] {
        assert_eq!(Ports::start(options).tls_caller("foreign", None, &TLS13).reads(), [true; 2], "{options:?}");
    }
}

#[test]
fn n11_unsafe_options_of_the_ports_are_refused() {
    for (options, error) in [
        ([REACHABLE, "--client-plain"], "can be reached from other machines"),
        ([REACHABLE, AUTHORITY], "add --client-tls"),
        ([CERTIFICATE, "--client-tls-ca=DIR/ca.pem"], "also that of the servers"),
        ([CERTIFICATE, "--client-plain"], "contradicts"),
        ([CERTIFICATE, "--client-tls-key=DIR/app.key"], "does not belong"),
    ] {
        run_program(&mut Ports::new(&options).cluster.server_command(1), "").code(1).logs(error);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn each_member_advertises_its_own_urls() {
    let mut cluster = Cluster::new(3);
    let port = free_ports(3);
    cluster.create_certificates(0);
    let options = ["--client-plain", "--client-listen=127.0.0.2", "--etcd-advertise=https://a:1,http://[::1]:2"];
    let own_options = |(id, option): (u16, &str)| (id, vec![format!("--etcd-port={}", port + id), option.into()]);
    cluster.own_options = (1..).zip(options).map(own_options).collect();
    cluster.start_all();
    let first = format!("http://127.0.0.1:{}", port + 1);
    let second = format!("https://127.0.0.2:{}", port + 2);
    wait_until("all URLs", || {
        let mut members = String::new();
        http(port + 1, "POST /v3/cluster/member/list", "", "{}").unwrap().read_to_string(&mut members).unwrap();
        [&first, &second, r#"["https://a:1","http://[::1]:2"]"#].iter().all(|url| members.contains(url))
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_member_list_has_the_urls_of_a_distant_member() {
    let mut cluster = Cluster::new(2);
    let port = free_ports(2);
    // A handshake and a request take longer than one call waits for the members.
    let distant = Proxy::with_round_trip(Duration::from_millis(400)).forward([cluster.base_port + 2]);
    let peers = format!("--peers=1=127.0.0.1:{},2={distant}", cluster.base_port + 1);
    cluster.own_options.insert(1, vec![format!("--etcd-port={}", port + 1), peers]);
    cluster.own_options.insert(2, vec![format!("--etcd-port={}", port + 2)]);
    (1..=2).for_each(|id| cluster.start_server(id));
    wait_until("the URL of server 2", || {
        let members = http(port + 1, "POST /v3/cluster/member/list", "", "{}").and_then(std::io::read_to_string);
        members.unwrap().contains(&format!("http://127.0.0.1:{}", port + 2))
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_common_name_is_the_user_and_no_name_makes_an_operator() {
    let ports = Ports::start(&[REACHABLE, CERTIFICATE, AUTHORITY]);
    let users = "user add root\nuser grant root root\nuser add app\nuser grant app root\nauth enable\n";
    ports.cluster.script(1, &[], users).code(0);
    assert_eq!(ports.tls_caller("foreign", Some("app"), &TLS12).reads(), [true; 2]);
    let impostor = ports.tls_caller("foreign", Some("impostor"), &TLS13);
    assert_eq!(impostor.reads(), [false; 2]);
    assert!(impostor.etcd("maintenance/snapshot", "", "{}").contains("permission denied"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn n11_a_reachable_port_without_certificates_serves_nobody_while_users_are_off() {
    let ports = Ports::start(&[REACHABLE, CERTIFICATE]);
    let tls_caller = ports.tls_caller("foreign", None, &TLS12);
    let assert_refused = |token: &str, stream: &mut TlsStream| {
        for command in ["GET k", "SET k v", "KEYS *"] {
            assert!(redis(stream, command).starts_with("-NOAUTH"), "{command}");
        }
        let calls = ["auth/enable", "maintenance/snapshot", "cluster/member/remove"].map(|path| (path, "{}"));
        for (path, body) in calls.into_iter().chain([("kv/range", KEY), ("kv/put", KEY)]) {
            let response = tls_caller.etcd(path, token, body);
            assert!(response.contains("user name is empty"), "{path}: {response}");
        }
    };
    for token in ["", "invented"] {
        let mut stream = tls_caller.connect(tls_caller.redis_port);
        redis(&mut stream, "AUTH default invented");
        assert_refused(token, &mut stream);
    }

    ports.cluster.script(1, &[], "user add root secret\nuser grant root root\nauth enable\n").code(0);
    assert_refused("", &mut tls_caller.connect(tls_caller.redis_port));
    let login = tls_caller.etcd("auth/authenticate", "", r#"{"name": "root", "password": "secret"}"#);
    let token = login.split('"').skip_while(|part| *part != "token").nth(2).unwrap();
    let mut watch = tls_caller.post("watch", token, &format!(r#"{{"create_request": {KEY}}}"#)).lines();
    assert!(watch.any(|line| line.unwrap().contains("created")));
    let mut stream = tls_caller.connect(tls_caller.redis_port);
    assert_eq!(["AUTH root secret", "SET k v"].map(|command| redis(&mut stream, command)), ["+OK"; 2]);
    assert!(watch.any(|line| line.unwrap().contains("events")));

    assert!(tls_caller.etcd("auth/disable", token, "{}").contains("200 OK"));
    assert!(watch.any(|line| line.unwrap().contains("canceled")));
    assert_refused(token, &mut stream);
}
