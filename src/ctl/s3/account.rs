//! The credentials, the region and the endpoints, from the environment variables of AWS's own tools. None of their
//! files is read, and no metadata service is contacted.
//!
//! Invariant: no error has the value of a variable (test `a_refusal_of_s3_is_not_repeated_and_shows_no_setting`).

use matrixkv_backup::Result;
use rusty_s3::{Bucket, Credentials, UrlStyle};

use super::{
    endpoint::Endpoint,
    variables::{invalid_setting, variable},
    web_identity::WebIdentity,
};

/// Where the credentials for S3 come from.
pub(super) enum CredentialSource {
    Fixed(Credentials),
    WebIdentity(Box<WebIdentity>),
}

pub(super) struct Account {
    pub credentials: CredentialSource,
    region: String,
    /// `None` for AWS itself.
    endpoint: Option<String>,
}

fn aws_url(service: &str, region: &str) -> String {
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    format!("https://{service}.{region}.{domain}")
}

impl Account {
    pub fn from_variables() -> Result<Account> {
        let region = variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or_else(|| "us-east-1".into());
        // The region becomes a part of a host name.
        if !region.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter)) {
            return Err(invalid_setting("AWS_REGION is not the name of a region"));
        }
        let keys = [["AWS_ACCESS_KEY_ID"], ["AWS_SECRET_ACCESS_KEY"]].map(|name| variable(&name));
        let role = [["AWS_WEB_IDENTITY_TOKEN_FILE"], ["AWS_ROLE_ARN"]].map(|name| variable(&name));
        let credentials = match (keys, role) {
            ([Some(key), Some(secret)], _) => CredentialSource::Fixed(match variable(&["AWS_SESSION_TOKEN"]) {
                Some(token) => Credentials::new_with_token(key, secret, token),
                None => Credentials::new(key, secret),
            }),
            ([None, None], [Some(token_file), Some(role)]) => {
                let url = variable(&["AWS_ENDPOINT_URL_STS", "AWS_ENDPOINT_URL"]);
                let sts = Endpoint::new(&url.unwrap_or_else(|| aws_url("sts", &region)), "AWS_ENDPOINT_URL_STS")?;
                CredentialSource::WebIdentity(Box::new(WebIdentity::new(sts, token_file.into(), role)))
            }
            _ => {
                return Err(invalid_setting(
                    "S3 needs the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or else \
                     AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN",
                ));
            }
        };
        let endpoint = variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]);
        Ok(Account { credentials, region, endpoint })
    }

    pub fn bucket(&self, name: &str) -> Result<Bucket> {
        let endpoint = self.endpoint.clone().unwrap_or_else(|| aws_url("s3", &self.region));
        // Other servers seldom have a name for each bucket, and AWS's certificate covers no name with further dots.
        let fits_host = name.chars().all(|letter| matches!(letter, 'a'..='z' | '0'..='9' | '-'));
        let style = if self.endpoint.is_none() && fits_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let bucket = endpoint.parse().ok().map(|url| Bucket::new(url, style, name.to_owned(), self.region.clone()));
        let invalid = || invalid_setting("AWS_ENDPOINT_URL must be a URL that begins with https:// or http://");
        bucket.and_then(Result::ok).ok_or_else(invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_aws_gets_the_bucket_in_the_name_of_its_host() {
        let url = |endpoint: Option<&str>, name| {
            let credentials = CredentialSource::Fixed(Credentials::new("key", "secret"));
            let account = Account { credentials, region: "eu-west-1".into(), endpoint: endpoint.map(String::from) };
            account.bucket(name).unwrap().base_url().to_string()
        };
        assert_eq!(url(None, "night"), "https://night.s3.eu-west-1.amazonaws.com/");
        assert_eq!(url(None, "a.b"), "https://s3.eu-west-1.amazonaws.com/a.b/");
        assert_eq!(url(Some("http://localhost:9000"), "night"), "http://localhost:9000/night/");
    }
}
