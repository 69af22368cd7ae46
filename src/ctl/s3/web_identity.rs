//! Temporary credentials from STS, in exchange for the token that Kubernetes gives a pod's service account. They are
//! renewed after half of their lifetime, so an outage of STS has the other half to pass.

use std::{path::PathBuf, sync::Mutex, time::Duration};

use matrixkv_base::{mutex::lock, text, types::Instant};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rusty_s3::Credentials;

use super::{
    endpoint::{Endpoint, HttpRequest},
    failure::{Failure, Service, xml_field},
    variables::variable,
};

/// All requests to S3 wait during a renewal, so this is shorter than their own timeout.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The least time between two renewals that S3 has not demanded.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_secs(1);

pub(super) struct WebIdentity {
    sts: Endpoint,
    token_file: PathBuf,
    role: String,
    current: Mutex<Option<Session>>,
}

struct Session {
    credentials: Credentials,
    renew_at: Instant,
    expires_at: Instant,
}

/// Returns the time at which half of what remains until `expires_at` has passed.
fn halfway(now: Instant, expires_at: Instant) -> Instant {
    now + (expires_at.since(now) / 2).max(RENEWAL_INTERVAL_MIN)
}

impl WebIdentity {
    pub fn new(sts: Endpoint, token_file: PathBuf, role: String) -> WebIdentity {
        WebIdentity { sts, token_file, role, current: Mutex::default() }
    }

    /// Returns valid credentials, and renews them if that is due.
    pub fn credentials(&self) -> Result<Credentials, Failure> {
        let mut current = lock(&self.current);
        if current.as_ref().is_none_or(|session| self.sts.env.now() >= session.renew_at) {
            let renewed = self.assume_role();
            let now = self.sts.env.now();
            match (renewed, current.as_mut().filter(|session| now < session.expires_at)) {
                (Ok(session), _) => *current = Some(session),
                (Err(failure), Some(session)) => {
                    eprintln!("matrixkv: warning: the credentials for S3 are not renewed for now: {failure}");
                    session.renew_at = halfway(now, session.expires_at);
                }
                (Err(failure), None) => return Err(failure),
            }
        }
        Ok(current.as_ref().expect("a failure has returned").credentials.clone())
    }

    /// Drops `credentials` after S3 has refused them, unless another thread has replaced them already.
    pub fn discard(&self, credentials: &Credentials) {
        lock(&self.current).take_if(|session| session.credentials == *credentials);
    }

    fn assume_role(&self) -> Result<Session, Failure> {
        // Kubernetes replaces the file before its token expires, so it is read each time.
        let token = text::read(&self.token_file)
            .map_err(|error| Failure::NoCredentials(format!("AWS_WEB_IDENTITY_TOKEN_FILE cannot be read: {error}")))?;
        let session_name = variable(&["AWS_ROLE_SESSION_NAME"]).unwrap_or_else(|| "matrixkv".into());
        let [role, session_name, token] =
            [self.role.as_str(), &session_name, token.trim()].map(|value| utf8_percent_encode(value, NON_ALPHANUMERIC));
        let form = format!(
            "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleArn={role}&RoleSessionName={session_name}\
             &WebIdentityToken={token}"
        );
        let response = self.sts.send(HttpRequest {
            method: "POST",
            target: self.sts.path.clone(),
            headers: vec![("content-type", "application/x-www-form-urlencoded".into())],
            body: form.into(),
            timeout: TIMEOUT,
            has_token: true,
        });
        let response = Failure::check(Service::Sts, response)?;
        let xml = String::from_utf8_lossy(response.body());
        self.parse_session(&xml).ok_or_else(|| Failure::NoCredentials("the response of STS has no credentials".into()))
    }

    fn parse_session(&self, xml: &str) -> Option<Session> {
        let [key, secret, token, expiration] =
            ["AccessKeyId", "SecretAccessKey", "SessionToken", "Expiration"].map(|name| xml_field(xml, name));
        let expiration = Duration::try_from(expiration?.parse::<jiff::Timestamp>().ok()?.as_duration()).ok()?;
        let now = self.sts.env.now();
        let expires_at = now + expiration.saturating_sub(self.sts.env.unix_time());
        let credentials = Credentials::new_with_token(key?, secret?, token?);
        Some(Session { credentials, renew_at: halfway(now, expires_at), expires_at })
    }
}
