//! A server of S3 with a self-signed certificate that is marked as an authority.

use std::{fs, sync::Arc};

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use rustls::{ServerConfig, pki_types::PrivateKeyDer};

use super::server::{Server, output_of};
use crate::support::{Folder, single};

/// A server with a new certificate for `host` that ends in `last_year`, and that certificate in PEM.
fn self_signed(host: &str, last_year: i32) -> (Server, String) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new([host.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = date_time_ymd(last_year, 1, 1);
    let certificate = params.self_signed(&key).unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    #[expect(deprecated, reason = "the build has only one provider")]
    let config = ServerConfig::builder().with_no_client_auth().with_single_cert(vec![certificate.der().clone()], key);
    (Server::with_tls(Some(Arc::new(config.unwrap()))), certificate.pem())
}

#[test]
fn a_self_signed_server_is_trusted_only_with_its_own_valid_certificate() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let bundle = folder.0.join("bundle.pem");
    let backup = |server: &Server, pem: &str, code| {
        fs::write(&bundle, pem).unwrap();
        let mut command = server.command(&node, &["backup", "s3://bucket/night"]);
        output_of(
            command.env("AWS_ENDPOINT_URL", format!("https://{}", server.address)).env("AWS_CA_BUNDLE", &bundle),
            code,
        )
    };
    let (sound, pem) = self_signed("127.0.0.1", 4000);
    backup(&sound, &pem, 0);
    let (misnamed, other_pem) = self_signed("other.example", 4000);
    assert!(backup(&sound, &other_pem, 1).contains("unknown authority"));
    assert!(backup(&misnamed, &other_pem, 1).contains("wrong name"));
    let (expired, pem) = self_signed("127.0.0.1", 2001);
    assert!(backup(&expired, &pem, 1).contains("has expired"));
}
