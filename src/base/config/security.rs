//! Validation and derived values for the section `[security]`.

use std::collections::BTreeSet;

use super::{
    check::{InvalidSetting, quoted},
    keys::{Config, SecurityConfig},
    units::{is_wildcard, split_address},
};

impl SecurityConfig {
    /// Returns whether the node's ports use TLS.
    pub fn has_tls(&self) -> bool {
        self.secret_path.is_some() || self.ca_path.is_some()
    }

    /// Returns whether a caller on the inter-node ports can be trusted to be a node: either it has presented a node
    /// certificate, or the administrator has declared the network trusted.
    pub fn trusts_peers(&self) -> bool {
        self.has_tls() || self.insecure || !self.trusted_networks.is_empty()
    }

    /// Records the hash of the first administrator's token, which comes from the secret file. A cluster with such a
    /// token always has a user, and so authenticates its clients by token. Client certificates are therefore not
    /// required, unless the configuration asks for them.
    pub fn set_first_admin_token_hash(&mut self, token_hash: [u8; 32]) {
        self.first_admin = Some(token_hash);
        if !self.is_client_cert_auth_given {
            self.client_cert_auth = false;
        }
    }

    /// Checks that the keys of the section `[security]` are consistent with each other.
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        for name in &self.host_names {
            if split_address(&format!("{name}:1")).is_none() && name.parse::<std::net::Ipv6Addr>().is_err() {
                let valid = "host names or IP addresses, without a scheme, a port or a wildcard";
                return Err(("security.host-names", quoted(name), valid.into()));
            }
        }
        let files = [
            ("security.ca-path", &self.ca_path),
            ("security.cert-path", &self.cert_path),
            ("security.key-path", &self.key_path),
        ];
        let Some((given, Some(path))) = files.into_iter().find(|(_, path)| path.is_some()) else { return Ok(()) };
        if self.secret_path.is_some() {
            let valid = "no value, because a node with a secret issues its own certificate";
            return Err((given, quoted(&path.to_string_lossy()), valid.into()));
        }
        match files.into_iter().find(|(_, path)| path.is_none()) {
            Some((missing, _)) => Err((missing, "not given".into(), format!("a file's path, because {given} has one"))),
            None => Ok(()),
        }
    }
}

impl Config {
    /// Returns the host names and IP addresses by which this configuration refers to its own node, in lower case and
    /// without brackets or a trailing dot.
    pub fn own_hosts(&self) -> BTreeSet<String> {
        let http_host = self.http_address.as_deref().and_then(split_address).map(|(host, _)| host);
        let listed = self.host.iter().chain(&self.security.host_names).map(String::as_str);
        let hosts = self.bound_and_advertised_hosts().chain(http_host).chain(listed).filter(|host| !is_wildcard(host));
        hosts.map(|host| host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase()).collect()
    }
}
