//! The table "Who may connect" of `docs/security.md`, with a test for each row.
//!
//! Each test runs in a network namespace. Its callers have addresses that the kernel routes to itself, but that belong
//! to no interface, so a node takes them for other machines.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    path::Path,
    process::Command,
    sync::Arc,
};

use bytes::BytesMut;
use matrixkv::env::link::frame::{Frame, take_first_frame};
use rustix::net::{AddressFamily, SocketType, bind, connect, socket, sockopt};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use crate::{
    namespace::is_in_namespace,
    secret::{new_secret, token_of},
    security::{cert, section},
    support::{Folder, Node, PATIENCE, Plan, ctl, within},
};

/// `lan` stands for a machine's own interface, or for that of a macvlan container. `veth0` is in a container network
/// and in a public one.
const NETWORK: &str = "ip link add lan type bridge && ip link add veth0 type veth peer name veth1 \
    && ip link set lan up && ip link set veth0 up && ip link set veth1 up \
    && ip address add 192.168.7.10/24 dev lan && ip address add fd07::10/64 dev lan nodad \
    && ip address add 172.30.0.10/24 dev veth0 && ip address add fd30::10/64 dev veth0 nodad \
    && ip address add 198.51.100.10/24 dev veth0 && ip address add fe80::10/64 dev veth0 nodad \
    && for caller in 192.168.7.99 fd07::99 172.30.0.1 172.30.0.99 fd30::99 198.51.100.99 203.0.113.7 192.168.65.1 \
    172.31.0.99; do ip route add local $caller dev lo || exit; done";

const MACHINE: [&str; 4] = ["127.0.0.1", "::1", "192.168.7.10", "172.30.0.10"];
const LAN: [&str; 2] = ["192.168.7.99", "fd07::99"];
const CONTAINER_NETWORK: [&str; 3] = ["172.30.0.1", "172.30.0.99", "fd30::99"];
const PUBLIC: [&str; 2] = ["198.51.100.99", "203.0.113.7"];
const DOCKER_DESKTOP: [&str; 1] = ["192.168.65.1"];
const IN_IMAGE: [&str; 2] = ["env", "MATRIXKV_IN_IMAGE=true"];

/// The columns of the table.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ports {
    Clients,
    ProphetUrl,
    Nodes,
    Monitor,
}

use Ports::{Clients, Monitor, Nodes, ProphetUrl};

const ALL: &[Ports] = &[Clients, ProphetUrl, Nodes, Monitor];

#[derive(Clone, Default)]
struct Caller<'a> {
    address: &'a str,
    tls: Option<Arc<ClientConfig>>,
    token: Option<&'a str>,
}

impl Caller<'_> {
    /// Sends `request`, and reads until the node closes the connection.
    fn exchange(&self, port: u16, request: &str) -> Vec<u8> {
        let own: IpAddr = self.address.parse().unwrap();
        let (family, node) =
            if own.is_ipv4() { (AddressFamily::INET, "127.0.0.2") } else { (AddressFamily::INET6, "fd30::10") };
        let socket = socket(family, SocketType::STREAM, None).unwrap();
        if own.is_ipv6() {
            sockopt::set_ipv6_freebind(&socket, true).unwrap();
        }
        bind(&socket, &SocketAddr::new(own, 0)).unwrap();
        if connect(&socket, &SocketAddr::new(node.parse().unwrap(), port)).is_err() {
            return Vec::new();
        }
        let mut tcp = TcpStream::from(socket);
        tcp.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut response = Vec::new();
        // A refusal may reset the connection, and shows in what was read until then.
        if let Some(tls) = &self.tls {
            let mut stream =
                StreamOwned::new(ClientConnection::new(tls.clone(), "localhost".try_into().unwrap()).unwrap(), tcp);
            let _ = stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_end(&mut response));
        } else {
            let _ = tcp.write_all(request.as_bytes()).and_then(|()| tcp.read_to_end(&mut response));
        }
        response
    }

    fn http(&self, port: u16, request_line: &str, headers: &str, body: &str) -> String {
        let length = body.len();
        let head = format!("{request_line} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n");
        String::from_utf8_lossy(&self.exchange(port, &format!("{head}{headers}\r\n{body}"))).into()
    }

    fn redis(&self) -> String {
        let login = self.token.map(|token| format!("AUTH {token}\r\n")).unwrap_or_default();
        String::from_utf8_lossy(&self.exchange(6379, &format!("{login}GET k\r\nQUIT\r\n"))).into()
    }

    fn etcd(&self) -> String {
        let mut headers = String::new();
        if let Some(token) = self.token {
            let login = self.http(
                2379,
                "POST /v3/auth/authenticate",
                "",
                &format!(r#"{{"name":"admin","password":"{token}"}}"#),
            );
            let token = login.split_once(r#""token":""#).and_then(|(_, rest)| rest.split('"').next());
            headers = format!("authorization: {}\r\n", token.unwrap_or_default());
        }
        self.http(2379, "POST /v3/kv/range", &headers, r#"{"key":"aw=="}"#)
    }

    /// The reason with which a port between nodes refuses bytes that are no hello.
    fn peer_refusal(&self, port: u16) -> String {
        match take_first_frame(&mut BytesMut::from(&self.exchange(port, "this is no hello")[..])) {
            Ok(Some(Frame::Refusal(reason))) => reason,
            _ => String::new(),
        }
    }

    /// Whether each port of the column serves this caller.
    fn is_served(&self, ports: Ports) -> Vec<bool> {
        let is_ok = |response: String| response.starts_with("HTTP/1.1 200");
        match ports {
            Clients => {
                let token = self.token.map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
                vec![
                    is_ok(self.http(8080, "GET /get?key=k", &token, "")),
                    self.redis().contains("$-1"),
                    is_ok(self.etcd()),
                ]
            }
            ProphetUrl => vec![is_ok(self.http(8084, "GET /members", "", ""))],
            Nodes => {
                [8081, 8082, 8083, 8085].map(|port| self.peer_refusal(port).contains("not a MatrixKV peer")).into()
            }
            Monitor => vec![is_ok(Caller { tls: None, ..self.clone() }.http(9464, "GET /metrics", "", ""))],
        }
    }

    /// Exactly these columns serve the caller.
    #[track_caller]
    fn reaches(&self, admitted: &[Ports]) {
        for ports in ALL {
            let served = self.is_served(*ports);
            assert!(
                served.iter().all(|it| *it == admitted.contains(ports)),
                "{} at {ports:?}: {served:?}",
                self.address
            );
        }
    }
}

fn plain(address: &str) -> Caller<'_> {
    Caller { address, ..Caller::default() }
}

#[track_caller]
fn assert_reach(callers: &[&str], admitted: &[Ports]) {
    for address in callers {
        plain(address).reaches(admitted);
    }
}

/// A caller from a public address that trusts `ca.crt` in `dir`, and shows the certificate `name`.
fn with_tls(dir: &Path, name: Option<&str>) -> Caller<'static> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join("ca.crt")).unwrap()).unwrap();
    #[expect(deprecated, reason = "ring has no algorithms against quantum computers")]
    let builder = ClientConfig::builder().with_root_certificates(roots);
    let config = match name {
        None => builder.with_no_client_auth(),
        Some(name) => {
            let certificate = CertificateDer::from_pem_file(dir.join(format!("{name}.crt"))).unwrap();
            let key = PrivateKeyDer::from_pem_file(dir.join(format!("{name}.key"))).unwrap();
            builder.with_client_auth_cert(vec![certificate], key).unwrap()
        }
    };
    Caller { address: PUBLIC[1], tls: Some(config.into()), token: None }
}

/// A single node with all its ports on `bind`, and with `more` at the end of its configuration.
fn plan(folder: &Folder, bind: &str, more: &str) -> Plan {
    let mut plan = Plan::member(&folder.0, bind, "", "");
    plan.config = format!(
        "host = \"127.0.0.2\"\nbind = {bind:?}\ndir-data = {:?}\ncapacity = \"1GB\"\netcd.addr = \"{bind}:2379\"\n\
         monitor.addr = \"[::]:9464\"\nprophet.founding-wait = \"0s\"\n{more}\n",
        plan.data()
    );
    plan
}

fn start(plan: &Plan, client: &Caller) -> Node {
    let mut node = plan.start();
    within("the node serves", || {
        assert!(node.is_running(), "{}", node.log());
        client.is_served(Clients).iter().all(|is_served| *is_served)
    });
    node
}

#[track_caller]
fn assert_refuses_to_start(plan: &Plan) {
    let printed = plan.start_expecting_failure();
    assert!(printed.contains("--secret") && printed.contains("security.trusted-networks"), "{printed}");
    assert!(!plan.data().exists(), "the node has touched its data directory");
}

#[test]
fn loopback_node_admits_only_its_machine() {
    if !is_in_namespace(NETWORK) {
        return;
    }
    let folder = Folder::new();
    let _node = start(&plan(&folder, "127.0.0.2", ""), &plain("127.0.0.1"));
    assert_reach(&["127.0.0.1", "192.168.7.10"], ALL);
    assert_reach(&[LAN[0], CONTAINER_NETWORK[1], PUBLIC[1]], &[Monitor]);
}

#[test]
fn node_without_credentials_refuses_to_listen_beyond_loopback() {
    if !is_in_namespace(NETWORK) {
        return;
    }
    let folder = Folder::new();
    for bind in ["192.168.7.10", "172.30.0.10", "0.0.0.0", "[::]"] {
        assert_refuses_to_start(&plan(&folder, bind, ""));
    }
    assert_refuses_to_start(&plan(&folder, "127.0.0.2", "redis.addr = \"192.168.7.10:6379\""));
    assert_refuses_to_start(&Plan { host: "0.0.0.0".into(), ..plan(&folder, "127.0.0.2", "") });
    let in_pod = [&IN_IMAGE[..], &["KUBERNETES_SERVICE_HOST=10.96.0.1"]].concat();
    assert_refuses_to_start(&Plan { launcher: in_pod, ..plan(&folder, "[::]", "") });
}

#[test]
fn container_admits_its_own_networks_but_no_lan() {
    if !is_in_namespace(NETWORK) {
        return;
    }
    let folder = Folder::new();
    let mut node = start(&Plan { launcher: IN_IMAGE.into(), ..plan(&folder, "[::]", "") }, &plain("127.0.0.1"));
    assert_reach(&MACHINE, ALL);
    assert_reach(&CONTAINER_NETWORK, ALL);
    assert_reach(&DOCKER_DESKTOP, &[Clients, ProphetUrl, Monitor]);
    assert_reach(&LAN, &[Monitor]);
    assert_reach(&PUBLIC, &[Monitor]);
    node.wait_for_log("admits only this container, 172.30.0.0/24, fd30::/64");
    assert!(!node.log().contains("fe80"), "each interface of the host has that subnet too: {}", node.log());

    // A refusal names the caller and the setting, in the protocol of its port.
    let laptop = plain(LAN[0]);
    for reason in
        [laptop.http(8080, "GET /get?key=k", "", ""), laptop.redis(), laptop.etcd(), laptop.peer_refusal(8081)]
    {
        assert!(reason.contains(LAN[0]) && reason.contains("security.trusted-networks"), "{reason}");
    }
    node.plan.host = "127.0.0.2".into();
    let (_, status, _) = ctl(&node, &["status"]);
    assert!(
        status.contains("192.168.7.99, 192.168.65.1, fd07::99 were refused") && !status.contains(PUBLIC[1]),
        "{status}"
    );

    // Only the other containers may use any name: a browser on Docker's host comes from the gateway.
    let by_name = "GET /get?key=k HTTP/1.1\r\nhost: node0.some.network\r\nconnection: close\r\n\r\n";
    assert!(plain("172.30.0.99").exchange(8080, by_name).starts_with(b"HTTP/1.1 200"));
    assert!(plain("172.30.0.1").exchange(8080, by_name).starts_with(b"HTTP/1.1 403"));

    // As `docker network connect` does.
    assert_reach(&["172.31.0.99"], &[Monitor]);
    assert!(Command::new("ip").args(["address", "add", "172.31.0.10/24", "dev", "veth1"]).status().unwrap().success());
    within("the new network is admitted", || plain("172.31.0.99").is_served(ProphetUrl) == [true]);
}

#[test]
fn container_refuses_to_start_if_it_would_refuse_a_peer() {
    if !is_in_namespace(NETWORK) {
        return;
    }
    let folder = Folder::new();
    let in_image = |more: &str| Plan { launcher: IN_IMAGE.into(), ..plan(&folder, "[::]", more) };
    assert_refuses_to_start(&in_image("peers = [\"127.0.0.2\", \"172.30.0.99\", \"192.168.7.99\"]"));
    assert_refuses_to_start(&in_image("addr-advertise-raft = \"192.168.7.99:8081\""));
}

#[test]
fn trusted_networks_are_admitted_beside_the_machine() {
    if !is_in_namespace(NETWORK) {
        return;
    }
    let folder = Folder::new();
    let mut plan = plan(&folder, "[::]", "security.trusted-networks = [\"192.168.7.0/24\", \"fd07::99\"]");
    let node = start(&plan, &plain("127.0.0.1"));
    assert_reach(&MACHINE, ALL);
    assert_reach(&LAN, ALL);
    assert_reach(&[&CONTAINER_NETWORK[..], &DOCKER_DESKTOP, &PUBLIC].concat(), &[Monitor]);
    let rebound = "GET /get?key=k HTTP/1.1\r\nhost: page.example\r\nconnection: close\r\n\r\n";
    assert!(plain(LAN[0]).exchange(8080, rebound).starts_with(b"HTTP/1.1 403"), "a laptop runs a browser");
    drop(node);

    plan.launcher = IN_IMAGE.into();
    let _node = start(&plan, &plain("127.0.0.1"));
    assert_reach(&[&LAN[..], &CONTAINER_NETWORK].concat(), ALL);
    assert_reach(&PUBLIC, &[Monitor]);
}

#[test]
fn insecure_node_admits_everyone() {
    if !is_in_namespace(NETWORK) {
        return;
    }
    let folder = Folder::new();
    let mut node = start(&plan(&folder, "[::]", "security.insecure = true"), &plain("127.0.0.1"));
    assert_reach(&[&LAN[..], &PUBLIC].concat(), ALL);
    node.wait_for_log("this node is insecure: anyone who reaches its ports");
}

#[test]
fn node_with_a_secret_demands_a_token_of_clients_and_the_secret_of_nodes() {
    if !is_in_namespace(NETWORK) {
        return;
    }
    let folder = Folder::new();
    let (secret, dir) = (new_secret(&folder, "cluster.secret"), folder.0.join("certs"));
    cert(&dir, &["client", "alice", "--secret", &secret]);
    // The secret has the CA's key, with which its holder can sign the certificate of a node.
    std::fs::write(dir.join("ca.key"), crate::secret::section_of(&secret, "PRIVATE KEY")).unwrap();
    cert(&dir, &["node", "node9"]);
    let token = token_of(&secret);
    let admin = Caller { token: Some(&token), ..with_tls(&dir, None) };
    let _node = start(&plan(&folder, "[::]", &format!("security.secret-path = {secret:?}")), &admin);

    admin.reaches(&[Clients, ProphetUrl, Monitor]);
    Caller { token: Some("wrong"), ..admin.clone() }.reaches(&[ProphetUrl, Monitor]);
    with_tls(&dir, None).reaches(&[ProphetUrl, Monitor]);
    with_tls(&dir, Some("alice")).reaches(&[ProphetUrl, Monitor]);
    with_tls(&dir, Some("node9")).reaches(&[ProphetUrl, Nodes, Monitor]);
    Caller { token: Some(&token), ..plain("127.0.0.1") }.reaches(&[Monitor]);
}

#[test]
fn node_with_certificates_demands_a_certificate() {
    if !is_in_namespace(NETWORK) {
        return;
    }
    let folder = Folder::new();
    let dir = folder.0.join("certs");
    for arguments in [&["ca"][..], &["node", "127.0.0.2", "localhost"], &["client", "alice"]] {
        cert(&dir, arguments);
    }
    let wrapped = folder.0.join("wrapped.secret");
    std::fs::write(&wrapped, ["ca.crt", "ca.key"].map(|name| std::fs::read(dir.join(name)).unwrap()).concat()).unwrap();
    for security in [section(&dir, "127.0.0.2", ""), format!("security.secret-path = {wrapped:?}")] {
        let alice = with_tls(&dir, Some("alice"));
        let _node = start(&plan(&folder, "[::]", &security), &alice);
        alice.reaches(&[Clients, ProphetUrl, Monitor]);
        with_tls(&dir, Some("127.0.0.2")).reaches(ALL);
        with_tls(&dir, None).reaches(&[Monitor]);
        plain("127.0.0.1").reaches(&[Monitor]);
    }
    let open = section(&dir, "127.0.0.2", "client-cert-auth = false\ntoken-auth = false");
    assert!(plan(&folder, "[::]", &open).start_expecting_failure().contains("can read and write all data"));
}
