//! TLS with a user's own certificates.

use std::{
    fs,
    io::{ErrorKind, Read as _, Write as _},
    net::TcpStream,
    path::Path,
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use matrixkv::env::real::{RealEnv, Tls, TlsFiles};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::{
    skipped::skipped,
    support::{Folder, Line, Node, PATIENCE, Plan, next_host, within},
};

pub fn matrixkv(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_matrixkv")).args(arguments).output().unwrap()
}

/// Makes a certificate as a user would.
pub fn cert(dir: &Path, arguments: &[&str]) {
    let made = matrixkv(&[&["cert", "--dir", dir.to_str().unwrap()], arguments].concat());
    assert!(made.status.success(), "{made:?}");
}

/// `[security]` with the certificate `name`.
pub fn section(dir: &Path, name: &str, more: &str) -> String {
    let path = |file: &str| dir.join(file).display().to_string();
    let [ca, cert, key] = [path("ca.crt"), path(&format!("{name}.crt")), path(&format!("{name}.key"))];
    format!("[security]\nca-path = {ca:?}\ncert-path = {cert:?}\nkey-path = {key:?}\n{more}\n")
}

/// `matrixkv ctl` as the client `name`: whether it was done, and its output.
pub fn ctl(node: &Node, dir: &Path, name: &str, arguments: &[&str]) -> (bool, String) {
    let path = |ending: &str| dir.join(format!("{name}.{ending}")).display().to_string();
    let (ca, cert, key) = (dir.join("ca.crt").display().to_string(), path("crt"), path("key"));
    let security = ["ctl", "--node", &node.plan.address(), "--ca", &ca, "--cert", &cert, "--key", &key];
    let output = matrixkv(&[&security, arguments].concat());
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Two nodes that speak TLS, and the folder of their certificates.
fn cluster(folder: &Folder) -> (Node, Node, std::path::PathBuf) {
    let (first, second, dir) = (next_host(), next_host(), folder.0.join("certs"));
    cert(&dir, &["ca"]);
    cert(&dir, &["node", &first]);
    cert(&dir, &["node", &second]);
    cert(&dir, &["client", "alice"]);
    let member = Plan::member(&folder.0, &first, "", &section(&dir, &first, "")).start();
    let mut store = Plan::store(&folder.0, &second, &[&first]);
    store.config = format!("{}\n{}", store.config, section(&dir, &second, ""));
    let store = store.start();
    for node in [&member, &store] {
        within("the node is ready", || ctl(node, &dir, "alice", &["health", "--ready"]).0);
    }
    (member, store, dir)
}

#[test]
fn every_port_wants_a_certificate() {
    needs_linux!();
    if !has_openssl() {
        return skipped("openssl is not on this machine");
    }
    let folder = Folder::new();
    let (member, store, dir) = cluster(&folder);
    assert!(ctl(&member, &dir, "alice", &["set", "k", "v"]).0);
    let (is_done, printed) = ctl(&store, &dir, "alice", &["get", "k"]);
    assert!(is_done && printed.contains('v'), "the nodes reach each other: {printed}");

    let elsewhere = folder.0.join("elsewhere");
    cert(&elsewhere, &["ca"]);
    cert(&elsewhere, &["client", "alice"]);
    fs::copy(dir.join("ca.crt"), elsewhere.join("ca.crt")).unwrap();
    let (is_done, printed) = ctl(&member, &elsewhere, "alice", &["get", "k"]);
    assert!(!is_done, "another authority has signed that certificate: {printed}");

    for port in [8080, 20001, 20002, 10001, 2379, 2380] {
        let address = format!("{}:{port}", member.plan.host);
        assert!(!Line::open(&address).is_served(), "port {port} answers without TLS");
        assert!(!is_taken(&address, &dir, None), "port {port} needs no certificate");
        let is_for_nodes = ![8080, 2379].contains(&port);
        assert_eq!(is_taken(&address, &dir, Some("alice")), !is_for_nodes, "port {port}, with a client's certificate");
        assert!(is_taken(&address, &dir, Some(&store.plan.host)), "port {port}, with a node's certificate");
    }
    assert!(ctl(&member, &dir, "alice", &["health"]).0, "it was not harmed");
}

fn has_openssl() -> bool {
    Command::new("openssl").arg("version").output().is_ok()
}

/// Whether the port takes a connection of openssl's client with that certificate. In TLS 1.3 the client would have gone
/// before it hears that it is refused.
fn is_taken(address: &str, dir: &Path, name: Option<&str>) -> bool {
    !handshake(address, dir, name).contains("alert")
}

/// The output of openssl's client.
fn handshake(address: &str, dir: &Path, name: Option<&str>) -> String {
    let mut client = Command::new("openssl");
    client
        .args(["s_client", "-tls1_2", "-connect", address, "-verify_return_error", "-CAfile"])
        .arg(dir.join("ca.crt"));
    if let Some(name) = name {
        client.arg("-cert").arg(dir.join(format!("{name}.crt"))).arg("-key").arg(dir.join(format!("{name}.key")));
    }
    let output = client.stdin(Stdio::null()).output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(printed.contains("Verify return code: 0 (ok)") || printed.contains("alert"), "{printed}");
    printed
}

/// Many programs accept such a certificate as a server's.
#[test]
fn a_certificate_without_a_usage_opens_no_port_between_nodes() {
    needs_linux!();
    if !has_openssl() {
        return skipped("openssl is not on this machine");
    }
    let folder = Folder::new();
    let (member, _store, dir) = cluster(&folder);
    let openssl = |arguments: &str| {
        let made = Command::new("openssl").args(arguments.split(' ')).current_dir(&dir).output().unwrap();
        assert!(made.status.success(), "{made:?}");
    };
    let request =
        "req -new -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=bob -keyout bob.key -out bob.csr";
    openssl(request);
    fs::write(dir.join("names"), "subjectAltName = DNS:bob").unwrap();
    openssl("x509 -req -in bob.csr -CA ca.crt -CAkey ca.key -days 2 -extfile names -out bob.crt");
    let takes_bob = |port| is_taken(&format!("{}:{port}", member.plan.host), &dir, Some("bob"));
    assert!(takes_bob(8080), "a client may have such a certificate");
    assert!(!takes_bob(20001) && !takes_bob(20002) && !takes_bob(10001));
}

/// TLS keeps the end of an answer back until it is flushed, where the socket does not take it at once. When that is so
/// depends on the kernel, so many lengths are tried, with a client that begins to read late.
#[test]
fn the_end_of_a_long_answer_of_the_redis_port_arrives() {
    needs_linux!();
    const LONG: usize = 6_000_000;
    let (folder, host) = (Folder::new(), next_host());
    let dir = folder.0.join("certs");
    for arguments in [&["ca"][..], &["node", &host], &["client", "alice"]] {
        cert(&dir, arguments);
    }
    let config = format!("{}\n[redis]\naddr = \"{host}:6379\"\n", section(&dir, &host, ""));
    let node = Plan::member(&folder.0, &host, "", &config).start();
    within("the node is ready", || ctl(&node, &dir, "alice", &["health", "--ready"]).0);

    let own = Some((dir.join("alice.crt"), dir.join("alice.key")));
    let tls = Tls::read(TlsFiles { ca: dir.join("ca.crt"), own }, true).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut stream =
            RealEnv::connected(None, Some(tls)).into_platform().connect(&format!("{host}:6379")).await.unwrap();
        let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${LONG}\r\n{}\r\n", "v".repeat(LONG));
        stream.write_all(set.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        stream.read_exact(&mut [0; 5]).await.unwrap();
        for length in (1..=LONG).step_by(50_000) {
            stream.write_all(format!("GETRANGE k 0 {}\r\n", length - 1).as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
            let mut answer = vec![0; format!("${length}\r\n").len() + length + 2];
            let reading = tokio::time::timeout(PATIENCE, stream.read_exact(&mut answer));
            reading.await.unwrap_or_else(|_| panic!("the answer of {length} bytes has no end")).unwrap();
            assert!(answer.ends_with(b"v\r\n"));
        }
    });
}

#[test]
fn a_certificate_is_replaced_while_clients_write() {
    needs_linux!();
    let folder = Folder::new();
    if !has_openssl() {
        return skipped("openssl is not on this machine");
    }
    let (member, store, dir) = cluster(&folder);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let mut writes = 0;
            while !is_over.load(Ordering::Relaxed) && writes < 10_000 {
                let (is_done, printed) = ctl([&member, &store][writes % 2], &dir, "alice", &["set", "k", "v"]);
                assert!(is_done, "after {writes} writes: {printed}");
                writes += 1;
            }
            writes
        });
        let read = || fs::read_to_string(dir.join(format!("{}.crt", member.plan.host))).unwrap();
        let before = read();
        cert(&dir, &["node", &member.plan.host]);
        assert_ne!(read(), before);
        within("the node shows its new certificate", || {
            handshake(&member.plan.address(), &dir, Some("alice")).contains(&read())
        });
        is_over.store(true, Ordering::Relaxed);
        assert!(writing.join().unwrap() > 0);
    });
    assert!(ctl(&member, &dir, "alice", &["get", "k"]).0);
}

#[test]
fn rubbish_instead_of_tls_harms_no_node() {
    needs_linux!();
    let folder = Folder::new();
    let (member, _store, dir) = cluster(&folder);
    let mut rng = matrixkv_base::types::Rng::new(1);
    // The beginning of a handshake of 512 bytes, and anything.
    for start in [&[0x16, 3, 1, 2, 0, 1][..], &[0x16, 3, 3, 0xff, 0xff], &[0x17, 3, 3, 0, 1], &[0x80], &[]] {
        for port in [8080, 20001, 10001] {
            let bytes = (0..600).map(|_| rng.below(256) as u8);
            let mut line = Line(TcpStream::connect((member.plan.host.as_str(), port)).unwrap());
            line.send(&start.iter().copied().chain(bytes).collect::<Vec<u8>>());
        }
    }
    assert!(ctl(&member, &dir, "alice", &["set", "k", "v"]).0);
    assert!(!member.log().contains("panicked"), "{}", member.log());
}

/// A browser names the reason of a refusal only if the connection is still open when it reads the alert.
#[test]
fn a_refused_client_has_time_to_read_the_alert() {
    needs_linux!();
    const ALERT: u8 = 21;
    let folder = Folder::new();
    let (member, _store, _) = cluster(&folder);
    let mut client = TcpStream::connect((member.plan.host.as_str(), 8080)).unwrap();
    client.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    let mut alert = [0; 7];
    client.read_exact(&mut alert).unwrap();
    assert_eq!(alert[0], ALERT);
    client.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let read = client.read(&mut [0]);
    assert!(read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "the node has closed the connection");
}

#[test]
fn a_file_that_is_no_certificate_is_named() {
    needs_linux!();
    let folder = Folder::new();
    let (host, dir) = (next_host(), folder.0.join("certs"));
    cert(&dir, &["ca"]);
    cert(&dir, &["node", &host]);
    fs::write(dir.join(format!("{host}.crt")), "rubbish").unwrap();
    let printed = Plan::member(&folder.0, &host, "", &section(&dir, &host, "")).start_expecting_failure();
    assert!(printed.contains(&format!("{host}.crt: there is no certificate in it")), "{printed}");
    let half =
        Plan::member(&folder.0, &next_host(), "", "[security]\nca-path = \"ca.crt\"\n").start_expecting_failure();
    assert!(half.contains("security.cert-path") && half.contains("because security.ca-path has one"), "{half}");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_node_does_not_trust_the_certificate_of_another_host() {
    let folder = Folder::new();
    let (first, second, dir) = (next_host(), next_host(), folder.0.join("certs"));
    for arguments in [&["ca"][..], &["node", "elsewhere"], &["node", &second]] {
        cert(&dir, arguments);
    }
    let _impostor = Plan::member(&folder.0, &first, "", &section(&dir, "elsewhere", "")).start();
    let mut store = Plan::store(&folder.0, &second, &[&first]);
    store.config = format!("{}\n{}", store.config, section(&dir, &second, ""));
    store.start().wait_for_log("not valid for name");
}
