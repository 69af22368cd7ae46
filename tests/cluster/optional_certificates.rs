//! With `client-cert-auth = false`, a certificate that the node cannot use counts as none at etcd's port.

use std::{
    fs,
    io::{Read, Write},
    sync::Arc,
};

use rcgen::{BasicConstraints, CertificateParams, CustomExtension, DnType, IsCa, Issuer, KeyPair};
use rustls::{
    ALL_VERSIONS, ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use serde_json::{Value, json};

use crate::{
    keyspaces::etcd_address,
    security::{self, cert, section},
    support::{Folder, Line, Node, Plan, next_host, within},
};

/// The answer of the gateway, or the failure of the connection.
fn call(node: &Node, config: &ClientConfig, path: &str, body: Value) -> String {
    let name = node.plan.host.clone().try_into().unwrap();
    let connection = ClientConnection::new(Arc::new(config.clone()), name).unwrap();
    let mut stream = StreamOwned::new(connection, Line::open(&etcd_address(node)).0);
    let length = body.to_string().len();
    let request =
        format!("POST /v3/{path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
    let mut answer = String::new();
    let end = stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut answer));
    format!("{answer} {end:?}")
}

#[test]
fn an_unusable_certificate_names_nobody_and_lets_the_password_count() {
    needs_linux!();
    let folder = Folder::new();
    let host = next_host();
    let dir = folder.0.join("certs");
    for arguments in [&["ca"][..], &["node", &host], &["client", "alice"]] {
        cert(&dir, arguments);
    }
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join("ca.crt")).unwrap()).unwrap();
    let [authority_key, key, other_key] = [(); 3].map(|()| KeyPair::generate().unwrap());
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let both = fs::read_to_string(dir.join("ca.crt")).unwrap() + &params.self_signed(&authority_key).unwrap().pem();
    fs::write(dir.join("ca.crt"), both).unwrap();
    let issuer = Issuer::new(params, authority_key);

    let start = |more| {
        let config = format!("{}\n[etcd]\naddr = \"{host}:2479\"", section(&dir, &host, more));
        let node = Plan::member(&folder.0, &host, "", &config).start();
        within("the node is ready", || security::ctl(&node, &dir, "alice", &["health", "--ready"]).0);
        node
    };
    let node = start("");
    let (is_added, output) = security::ctl(&node, &dir, "alice", &["user", "add", "alice", "--role", "admin"]);
    assert!(is_added, "{output}");
    let login = json!({ "name": "alice", "password": output.lines().nth(1).unwrap() });
    node.stop();
    let node = start("client-cert-auth = false");

    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "alice");
    let valid = params.signed_by(&key, &issuer).unwrap().der().to_vec();
    let mut extension = CustomExtension::from_oid_content(&[2, 999, 1], vec![5, 0]);
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
    let with_extension = params.signed_by(&key, &issuer).unwrap().der().to_vec();
    let mut of_version_1 = valid.clone();
    of_version_1[valid.windows(5).position(|field| field == [0xa0, 3, 2, 1, 2]).unwrap() + 4] = 0;

    #[expect(deprecated, reason = "ring has no algorithms against quantum computers")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    for version in ALL_VERSIONS {
        let client = |certificate: &[u8], key: &KeyPair| {
            let builder =
                ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[version]).unwrap();
            let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
            let key = provider.key_provider.load_private_key(key).unwrap();
            let own = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.to_vec().into()], key));
            builder.with_root_certificates(roots.clone()).with_client_cert_resolver(Arc::new(own))
        };
        let read = |client: &ClientConfig| call(&node, client, "kv/range", json!({ "key": "AA==" }));
        let answer = read(&client(&valid, &key));
        assert!(answer.starts_with("HTTP/1.1 200"), "{version:?}: {answer}");
        for (fault, client) in [
            ("version 1", client(&of_version_1, &key)),
            ("an unknown critical extension", client(&with_extension, &key)),
            ("cut short", client(&valid[..40], &key)),
            ("another key", client(&valid, &other_key)),
        ] {
            let answer = call(&node, &client, "auth/authenticate", login.clone());
            assert!(answer.starts_with("HTTP/1.1 200"), "{version:?}, {fault}: {answer}");
            let answer = read(&client);
            assert!(answer.contains("user name is empty"), "{version:?}, {fault}: {answer}");
        }
    }
}
