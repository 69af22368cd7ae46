//! Decides who may connect to a node: clients with a certificate or token if the node has TLS, and otherwise clients
//! from trusted addresses. `docs/security.md` has the full table, and `tests/cluster/admitted.rs` tests each of its
//! cells.

mod interfaces;
mod trust;

use std::{net::IpAddr, sync::Arc};

use anyhow::{Result, bail, ensure};
use futures_util::future::join_all;
use matrixkv_base::config::{Config, SecurityConfig};
pub use matrixkv_ctl::security::{
    authority::{self, CertificateSubject},
    secret::{self, Secret},
};
use matrixkv_env::real::{CallerFilter, Tls, TlsFiles};
use ring::digest::{SHA256, digest};

use self::trust::TrustedCallers;
use super::own_address::resolve;

const CREDENTIALS_HINT: &str = "Start all nodes with --secret FILE, or set security.trusted-networks. `matrixkv secret FILE` \
                        writes a secret. A trusted network, as in MATRIXKV_SECURITY_TRUSTED_NETWORKS=10.0.0.0/24, lets \
                        each of its hosts read and write all data";

/// The TLS configuration and address filter that protect a node's ports.
#[derive(Default)]
pub struct PortSecurity {
    pub tls: Option<Tls>,
    pub filter: Option<Arc<dyn CallerFilter>>,
    /// A warning to log if other machines can connect without credentials.
    pub warning: Option<String>,
}

/// Loads the node's secret or certificates, and completes `config` from the secret. Fails if untrusted clients could
/// reach the data. `config.http_address` must be set.
pub async fn secure_ports(config: &mut Config) -> Result<PortSecurity> {
    let tls = load_tls_config(config)?;
    let security = &config.security;
    if tls.is_some() && (security.client_cert_auth || security.token_auth) {
        return Ok(PortSecurity { tls, ..PortSecurity::default() });
    }
    let exposed = exposed_ports(config).await;
    let is_exposed = !exposed.is_empty();
    let risk = format!("anyone who reaches its ports ({}) can read and write all data", exposed.join(", "));
    if security.insecure {
        return Ok(PortSecurity {
            tls,
            filter: None,
            warning: is_exposed.then(|| format!("this node is insecure: {risk}")),
        });
    }
    if tls.is_some() {
        ensure!(!is_exposed, "{risk}. Set client-cert-auth, token-auth or insecure to true in [security]");
        return Ok(PortSecurity { tls, ..PortSecurity::default() });
    }

    // Do not trust the container's network in Kubernetes, where it is shared by all pods regardless of their owner.
    let is_in_container = super::is_in_container_image() && std::env::var_os("KUBERNETES_SERVICE_HOST").is_none();
    if is_exposed && !is_in_container && security.trusted_networks.is_empty() {
        bail!("this node has no credentials, and its {} is not a loopback address. {CREDENTIALS_HINT}", exposed[0]);
    }
    let callers = TrustedCallers::new(security.trusted_networks.clone(), is_in_container);
    if is_exposed {
        ensure_peers_are_trusted(config, &callers).await?;
    }
    let warning = is_exposed.then(|| format!("this node has no credentials for TLS, so it admits only {callers}"));
    Ok(PortSecurity { tls: None, filter: Some(Arc::new(callers)), warning })
}

/// Returns the configuration keys of the ports that other machines can reach without a node certificate.
async fn exposed_ports(config: &Config) -> Vec<&'static str> {
    let is_for_clients =
        |key: &str| ["--addr", "redis.addr", "etcd.addr", "prophet.embed-etcd.client-urls"].contains(&key);
    let mut ports = config.bound_addresses();
    ports.extend(config.http_address.as_deref().map(|address| ("--addr", address)));
    // Leave out the monitoring port. It serves no keys, so it may be reachable from other machines without protection.
    ports.retain(|(key, _)| *key != "monitor.addr" && (!config.security.has_tls() || is_for_clients(key)));
    let resolved = join_all(ports.iter().map(|(_, address)| resolve(address))).await;
    // Treat a name that does not resolve as exposed: it may resolve to any address by the time the node binds it.
    let is_local =
        |addresses: &[IpAddr]| !addresses.is_empty() && addresses.iter().all(|ip| ip.to_canonical().is_loopback());
    ports.iter().zip(resolved).filter(|(_, addresses)| !is_local(addresses)).map(|((key, _), _)| *key).collect()
}

/// Fails if this node would reject connections from itself or a peer. Such a node would still pass its health check, so
/// a rolling upgrade would continue until the cluster falls apart.
async fn ensure_peers_are_trusted(config: &Config, callers: &TrustedCallers) -> Result<()> {
    let mut peers = vec![config.addr_advertise_raft.clone()];
    peers.extend(config.join_addresses());
    peers.extend(config.external_addresses());
    let resolved = join_all(peers.iter().map(|peer| resolve(peer))).await;
    // Skip peers without an address, which may not have started yet.
    for (peer, addresses) in peers.iter().zip(resolved) {
        if let Some(address) = addresses.first()
            && !addresses.iter().any(|ip| callers.admits(ip.to_canonical(), true))
        {
            bail!("this node has no credentials, and would refuse the node {peer} at {address}. {CREDENTIALS_HINT}");
        }
    }
    Ok(())
}

/// Loads the TLS configuration of a node that has a secret or certificates. If the secret has an admin token, its hash
/// is stored in `config`.
pub fn load_tls_config(config: &mut Config) -> Result<Option<Tls>> {
    if let Some(path) = config.security.secret_path.clone() {
        if let Some(token) = Secret::read(&path)?.token {
            let hash = digest(&SHA256, token.as_bytes());
            config.security.set_first_admin_token_hash(hash.as_ref().try_into().expect("SHA-256 has 32 bytes"));
        }
        let subject = Box::new(CertificateSubject::node(config.own_hosts()));
        return Ok(Some(Tls::issue_for_node(path, subject, config.security.client_cert_auth)?));
    }
    let SecurityConfig { ca_path: Some(ca), cert_path: Some(cert), key_path: Some(key), client_cert_auth, .. } =
        &config.security
    else {
        return Ok(None);
    };
    let files = TlsFiles { ca: ca.clone(), own: Some((cert.clone(), key.clone())) };
    let mut addresses = vec![config.addr_advertise_raft.clone(), config.addr_advertise_client.clone()];
    if config.prophet.prophet_node {
        addresses.extend([
            config.prophet.rpc_advertise_addr.clone(),
            config.peer_address(),
            config.client_url_address(),
        ]);
    }
    Ok(Some(Tls::load_for_node(files, *client_cert_auth, &Vec::from_iter(addresses.iter().map(String::as_str)))?))
}
