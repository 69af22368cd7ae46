//! Certificates of other authorities, certificates that are wrong, and the words for each failure of TLS.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::{Path, PathBuf},
    sync::Arc,
};

use rcgen::{
    BasicConstraints, CertificateParams, DnType,
    ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth},
    IsCa, Issuer, KeyPair,
};
use rustls::{
    ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    version::{TLS12, TLS13},
};
use time::{Duration, OffsetDateTime};

use crate::{
    security::{cert, ctl, matrixkv, section},
    support::{Folder, Node, Plan, next_host, within},
};

/// An authority as a company has one: it names no extended key usage.
struct Authority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    /// The intermediate certificates that follow each one that it signs.
    chain: String,
}

/// A certificate that is valid between two days, counted from now.
fn params(name: &str, hosts: &[&str], days: (i64, i64), uses: &[ExtendedKeyUsagePurpose]) -> CertificateParams {
    let mut params = CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = OffsetDateTime::now_utc() + Duration::days(days.0);
    params.not_after = OffsetDateTime::now_utc() + Duration::days(days.1);
    params.extended_key_usages = uses.to_vec();
    params
}

fn of_node(host: &str, days: (i64, i64)) -> CertificateParams {
    params(host, &[host], days, &[ServerAuth, ClientAuth])
}

fn of_authority(name: &str, days: (i64, i64)) -> CertificateParams {
    let mut params = params(name, &[], days, &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

const VALID: (i64, i64) = (-1, 90);

impl Authority {
    /// Writes `ca.crt` and `ca.key`.
    fn root(dir: &Path, name: &str, days: (i64, i64)) -> Authority {
        let (params, key) = (of_authority(name, days), KeyPair::generate().unwrap());
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(dir.join("ca.key"), key.serialize_pem()).unwrap();
        Authority { dir: dir.to_owned(), issuer: Issuer::new(params, key), chain: String::new() }
    }

    fn intermediate(&self, days: (i64, i64)) -> Authority {
        let (params, key) = (of_authority("Intermediate", days), KeyPair::generate().unwrap());
        let chain = params.signed_by(&key, &self.issuer).unwrap().pem();
        Authority { dir: self.dir.clone(), issuer: Issuer::new(params, key), chain }
    }

    /// Writes `NAME.crt` and `NAME.key`.
    fn sign(&self, name: &str, params: &CertificateParams) {
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap().pem();
        fs::write(self.dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
        fs::write(self.dir.join(format!("{name}.crt")), certificate + &self.chain).unwrap();
    }

    fn sign_client(&self, name: &str, days: (i64, i64)) {
        self.sign(name, &params(name, &[], days, &[ClientAuth]));
    }

    /// A cluster of one node with the certificate `node`, which the client `alice` can ask.
    fn start(&self, folder: &Folder) -> Node {
        let host = next_host();
        self.sign("node", &of_node(&host, VALID));
        self.sign_client("alice", VALID);
        let node = Plan::member(&folder.0, &host, "", &section(&self.dir, "node", "")).start();
        within("the node answers", || ctl(&node, &self.dir, "alice", &["health"]).0);
        node
    }
}

fn company(folder: &Folder) -> Authority {
    Authority::root(&folder.0.join("certs"), "Company", (-9, 900))
}

/// The configuration of the client `alice`, which would resume a session.
#[expect(deprecated, reason = "the product has the provider ring alone")]
fn alice(dir: &Path, version: &'static rustls::SupportedProtocolVersion) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join("ca.crt")).unwrap()).unwrap();
    let chain = CertificateDer::pem_file_iter(dir.join("alice.crt")).unwrap().map(Result::unwrap).collect();
    let key = PrivateKeyDer::from_pem_file(dir.join("alice.key")).unwrap();
    let config = ClientConfig::builder_with_protocol_versions(&[version]).with_root_certificates(roots);
    Arc::new(config.with_client_auth_cert(chain, key).unwrap())
}

/// The node's metrics, and the kind of the handshake.
fn metrics(node: &Node, config: &Arc<ClientConfig>) -> (String, Option<HandshakeKind>) {
    let connection = ClientConnection::new(config.clone(), node.plan.host.clone().try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(connection, TcpStream::connect(node.plan.address()).unwrap());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    (text, stream.conn.handshake_kind())
}

/// The days until the node's chain expires, by its metric.
fn days_left(node: &Node, dir: &Path) -> Option<i64> {
    let (text, _) = metrics(node, &alice(dir, &TLS13));
    let end = text.lines().find_map(|line| line.strip_prefix("matrixkv_certificate_expiry_timestamp_seconds "))?;
    let left = OffsetDateTime::from_unix_timestamp(end.parse().unwrap()).unwrap() - OffsetDateTime::now_utc();
    Some((left + Duration::HOUR).whole_days())
}

#[test]
fn certificates_of_an_intermediate_authority_work() {
    needs_linux!();
    let folder = Folder::new();
    let authority = company(&folder).intermediate((-1, 40));
    let (member, host, dir) = (authority.start(&folder), next_host(), &authority.dir);
    authority.sign("store", &of_node(&host, VALID));
    let mut store = Plan::store(&folder.0, &host, &[&member.plan.host]);
    store.config = format!("{}\n{}", store.config, section(dir, "store", ""));
    let store = store.start();
    within("a write through the second node is done", || ctl(&store, dir, "alice", &["set", "k", "v"]).0);
    assert_eq!(days_left(&store, dir), Some(40), "the intermediate certificate expires first");
}

#[test]
fn a_node_does_not_start_with_a_certificate_that_its_peers_would_refuse() {
    needs_linux!();
    let (folder, host) = (Folder::new(), next_host());
    let authority = company(&folder);
    let is_refused = |cause: &str| {
        let printed =
            Plan::member(&folder.0, &host, "", &section(&authority.dir, "node", "")).start_expecting_failure();
        assert!(printed.contains("node.crt") && printed.contains(cause), "{cause}: {printed}");
    };
    for (params, cause) in [
        (of_node(&host, (-3, -2)), "has expired"),
        (of_node(&host, (2, 3)), "is not valid yet"),
        (params("node", &[&host], VALID, &[ServerAuth]), "key usage"),
        (params("node", &[&host], VALID, &[ClientAuth]), "key usage"),
        (params("node", &[&host], VALID, &[]), "key usage"),
    ] {
        authority.sign("node", &params);
        is_refused(cause);
    }
    authority.intermediate((-3, -2)).sign("node", &of_node(&host, VALID));
    is_refused("has expired");
    Authority { chain: String::new(), ..authority.intermediate(VALID) }.sign("node", &of_node(&host, VALID));
    is_refused("unknown authority");
    authority.sign("node", &of_node(&host, VALID));
    fs::copy(authority.dir.join("ca.key"), authority.dir.join("node.key")).unwrap();
    is_refused("does not fit");
}

#[test]
fn a_node_keeps_its_certificate_until_a_good_one_comes() {
    needs_linux!();
    let folder = Folder::new();
    let authority = company(&folder);
    let (mut node, dir) = (authority.start(&folder), &authority.dir);
    let host = node.plan.host.clone();
    within("the metric has the first certificate", || days_left(&node, dir).is_some());
    for (params, cause) in [(of_node(&host, (-3, -2)), "has expired"), (of_node("other", (-1, 5)), "does not name")] {
        authority.sign("node", &params);
        node.wait_for_log(cause);
        assert_eq!(days_left(&node, dir), Some(90));
    }
    authority.sign("node", &of_node(&host, (-1, 200)));
    within("the metric follows the new certificate", || days_left(&node, dir) == Some(200));
}

/// A resumed session shows no certificate, so it would outlive the one that it began with.
#[test]
fn each_connection_shows_its_certificate() {
    needs_linux!();
    let folder = Folder::new();
    let authority = company(&folder);
    let node = authority.start(&folder);
    for version in [&TLS12, &TLS13] {
        let config = alice(&authority.dir, version);
        for _ in 0..2 {
            assert_eq!(metrics(&node, &config).1, Some(HandshakeKind::Full), "{version:?}");
        }
    }
}

/// `ctl status` with these flags names `cause`, and reports that the node was not reached.
fn ctl_names(address: &str, flags: &[&str], cause: &str) {
    let output = matrixkv(&[&["ctl", "--node", address], flags, &["status"]].concat());
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(printed.contains(cause) && output.status.code() == Some(6), "{cause}: {output:?}");
}

#[test]
fn both_sides_name_the_cause_of_a_failed_handshake() {
    needs_linux!();
    let folder = Folder::new();
    let authority = company(&folder);
    let mut node = authority.start(&folder);
    let other = Authority::root(&folder.0.join("other"), "Other", VALID);
    authority.sign_client("old", (-3, -2));
    authority.sign_client("early", (2, 3));
    authority.sign("server", &params("server", &[], VALID, &[ServerAuth]));
    other.sign_client("foreign", VALID);
    let path = |file: &str| folder.0.join(file).display().to_string();
    let (address, ca) = (node.plan.address(), path("certs/ca.crt"));
    for (name, cause) in [
        ("certs/old", "has expired"),
        ("certs/early", "is not valid yet"),
        ("certs/server", "key usage"),
        ("other/foreign", "unknown authority"),
    ] {
        let (cert, key) = (path(&format!("{name}.crt")), path(&format!("{name}.key")));
        ctl_names(&address, &["--ca", &ca, "--cert", &cert, "--key", &key], cause);
        node.wait_for_log(cause);
    }
    ctl_names(&address, &["--ca", &ca], "--cert");
    node.wait_for_log("shows no certificate");
    ctl_names(&address, &[], "speaks TLS");
    node.wait_for_log("does not speak TLS");
    ctl_names(&address, &["--ca", &path("other/ca.crt")], "unknown authority");

    let mut plain = Plan::member(&folder.0, &next_host(), "", "").start();
    plain.wait_until_ready();
    ctl_names(&plain.plan.address(), &["--ca", &ca], "does not speak TLS");
    plain.wait_for_log("speaks TLS");
}

#[test]
fn no_certificate_is_written_that_does_not_verify() {
    needs_linux!();
    let folder = Folder::new();
    let dir = folder.0.join("certs");
    let is_refused = |host: &str, cause: &str| {
        let output = matrixkv(&["cert", "--dir", dir.to_str().unwrap(), "node", "node9", host]);
        assert!(String::from_utf8_lossy(&output.stderr).contains(cause), "{cause}: {output:?}");
        assert!(!output.status.success() && !dir.join("node9.crt").exists() && !dir.join("node9.key").exists());
    };
    Authority::root(&dir, "Company", VALID);
    is_refused("10.0.0.9", "`matrixkv cert ca` has not made");
    Authority::root(&dir, "MatrixKV CA", (-3, -2));
    is_refused("10.0.0.9", "has expired");
    fs::remove_dir_all(&dir).unwrap();
    cert(&dir, &["ca"]);
    is_refused("10.0.0.9:8080", "no host name or IP address");
    cert(&dir, &["node", "node8", "::1", "*.cluster.example"]);
    fs::write(dir.join("ca.key"), KeyPair::generate().unwrap().serialize_pem()).unwrap();
    is_refused("10.0.0.9", "does not fit");
}
