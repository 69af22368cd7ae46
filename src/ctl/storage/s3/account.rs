//! The credentials, the region and the endpoint, from the variables of AWS's own tools. No file of theirs is read, and
//! no metadata service is asked.
//!
//! Invariant: no error has the value of a variable (test `a_refusal_of_s3_is_not_repeated_and_shows_no_setting`).

use std::path::{Path, PathBuf};

use matrixkv_env::real::{Tls, TlsFiles};
use rusty_s3::{Bucket, Credentials, UrlStyle};

/// The places of the system's authorities on Debian and Alpine, on Red Hat, on SUSE, and on macOS.
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

pub(super) struct Account {
    pub credentials: Credentials,
    region: String,
    /// `None` for AWS itself.
    endpoint: Option<String>,
    /// `None` if the endpoint has plain HTTP.
    pub tls: Option<Tls>,
}

/// The value of the first of these variables that is set and not empty.
fn variable(names: &[&str]) -> Option<String> {
    let values = names.iter().filter_map(std::env::var_os);
    values.map(|value| value.to_string_lossy().trim().to_owned()).find(|value| !value.is_empty())
}

impl Account {
    pub fn from_variables() -> Result<Account, String> {
        let key = variable(&["AWS_ACCESS_KEY_ID"]);
        let Some((key, secret)) = key.zip(variable(&["AWS_SECRET_ACCESS_KEY"])) else {
            return Err("S3 needs the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into());
        };
        let credentials = match variable(&["AWS_SESSION_TOKEN"]) {
            Some(token) => Credentials::new_with_token(key, secret, token),
            None => Credentials::new(key, secret),
        };
        let region = variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or_else(|| "us-east-1".into());
        // The region becomes a part of the name of a host.
        if !region.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter)) {
            return Err("AWS_REGION is not the name of a region".into());
        }
        let endpoint = variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]);
        let tls = match endpoint.as_deref().map(|url| url.split_once("://").map(|(scheme, _)| scheme)) {
            Some(Some("http")) => None,
            Some(Some("https")) | None => {
                let tls = Tls::read(TlsFiles { ca: authorities()?, own: None }, true);
                Some(tls.map_err(|error| error.to_string())?.accepting_self_signed())
            }
            Some(_) => return Err("AWS_ENDPOINT_URL must begin with https:// or http://".into()),
        };
        Ok(Account { credentials, region, endpoint, tls })
    }

    pub fn bucket(&self, name: &str) -> Result<Bucket, String> {
        let domain = if self.region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
        let endpoint = self.endpoint.clone().unwrap_or_else(|| format!("https://s3.{}.{domain}", self.region));
        // Other servers seldom have a name for each bucket, and AWS's certificate covers no name with further dots.
        let fits_host = name.chars().all(|letter| matches!(letter, 'a'..='z' | '0'..='9' | '-'));
        let style = if self.endpoint.is_none() && fits_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let bucket = endpoint.parse().ok().map(|url| Bucket::new(url, style, name.to_owned(), self.region.clone()));
        bucket.and_then(Result::ok).ok_or_else(|| "AWS_ENDPOINT_URL is not a valid URL".into())
    }
}

/// The file with the certificates of the authorities that are trusted.
fn authorities() -> Result<PathBuf, String> {
    let named = variable(&["AWS_CA_BUNDLE", "SSL_CERT_FILE"]).map(PathBuf::from);
    let of_system = || SYSTEM_AUTHORITIES.into_iter().map(Path::new).find(|path| path.exists()).map(PathBuf::from);
    named.or_else(of_system).ok_or_else(|| {
        "this system has no certificates of authorities; install ca-certificates, or name a file in AWS_CA_BUNDLE"
            .into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_aws_gets_the_bucket_in_the_name_of_its_host() {
        let url = |endpoint: Option<&str>, name| {
            let credentials = Credentials::new("key", "secret");
            let account =
                Account { credentials, region: "eu-west-1".into(), endpoint: endpoint.map(String::from), tls: None };
            account.bucket(name).unwrap().base_url().to_string()
        };
        assert_eq!(url(None, "night"), "https://night.s3.eu-west-1.amazonaws.com/");
        assert_eq!(url(None, "a.b"), "https://s3.eu-west-1.amazonaws.com/a.b/");
        assert_eq!(url(Some("http://localhost:9000"), "night"), "http://localhost:9000/night/");
    }
}
