//! Credentials for S3 that expire: those of web identity are renewed, and any others end the command.

use std::{
    fs,
    process::Command,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use super::server::{Fault, Request, Server, output_of};
use crate::{
    backup_points::Continuous,
    backup_series::{IN_S3, Series},
    support::{Folder, single, within},
};

const ROLE: &str = "arn:aws:iam::123456789012:role/backup";

/// The state of a stand-in for STS, which shares the port of the one for S3.
#[derive(Default)]
struct Sts {
    /// The service account's token that is accepted.
    identity: &'static str,
    lifetime: Duration,
    /// The expiry of each session, whose token is its index.
    sessions: Vec<SystemTime>,
    /// The requests to S3 that came with expired credentials.
    expired_requests: usize,
    points: usize,
}

impl Sts {
    fn respond(&mut self, request: &Request) -> Fault {
        if request.key != "/sts" {
            if self.sessions[request.query["X-Amz-Security-Token"].parse::<usize>().unwrap()] < SystemTime::now() {
                self.expired_requests += 1;
                return Fault::Refuse(400, "ExpiredToken");
            }
            self.points += usize::from(request.method == "PUT" && request.key.ends_with(".point"));
            return Fault::None;
        }
        let form = percent_encoding::percent_decode(&request.body).decode_utf8().unwrap();
        let fields = Vec::from_iter(form.split('&'));
        let identity = format!("WebIdentityToken={}", self.identity);
        let expected = ["Action=AssumeRoleWithWebIdentity", &format!("RoleArn={ROLE}"), &identity];
        if !expected.iter().all(|field| fields.contains(field)) {
            return Fault::Refuse(400, "InvalidIdentityToken");
        }
        let expiry = SystemTime::now() + self.lifetime;
        self.sessions.push(expiry);
        Fault::Respond(format!(
            "<Credentials><SessionToken>{}</SessionToken><SecretAccessKey>secret</SecretAccessKey>\
             <Expiration>{}</Expiration><AccessKeyId>key</AccessKeyId></Credentials>",
            self.sessions.len() - 1,
            humantime::format_rfc3339_seconds(expiry)
        ))
    }
}

#[test]
fn web_identity_is_renewed_before_it_expires_and_after_a_revocation() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let sts = Arc::new(Mutex::new(Sts { identity: "first.token", lifetime: Duration::from_secs(8), ..Sts::default() }));
    let shared = sts.clone();
    s3.set_faults(move |request| shared.lock().unwrap().respond(request));
    let token_file = folder.0.join("token");
    let command = |arguments: &[&str]| -> Command {
        let mut command = s3.command(&node, arguments);
        for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"] {
            command.env_remove(name);
        }
        command.env("AWS_WEB_IDENTITY_TOKEN_FILE", &token_file).env("AWS_ROLE_ARN", ROLE);
        command.env("AWS_ENDPOINT_URL_STS", format!("http://{}/sts", s3.address));
        command
    };
    assert!(output_of(&mut command(&["backups", IN_S3]), 1).contains("AWS_WEB_IDENTITY_TOKEN_FILE cannot be read"));
    fs::write(&token_file, "wrong.token").unwrap();
    let refusal = output_of(&mut command(&["backups", IN_S3]), 1);
    assert!(refusal.contains("STS answers with InvalidIdentityToken") && !refusal.contains("wrong.token"), "{refusal}");

    fs::write(&token_file, "first.token\n").unwrap();
    let series = Series { s3: &s3, node: &node, root: IN_S3 };
    let continuous = Continuous::of(&series, command(&["backup", IN_S3, "--follow"]));
    continuous.says("the points can be restored");
    let sessions = {
        let mut sts = sts.lock().unwrap();
        fs::write(&token_file, "second.token").unwrap();
        sts.identity = "second.token";
        sts.lifetime = Duration::from_secs(3600);
        sts.sessions.len()
    };
    within("the credentials are renewed", || sts.lock().unwrap().sessions.len() > sessions);
    let points = {
        let mut sts = sts.lock().unwrap();
        assert_eq!(sts.expired_requests, 0);
        sts.sessions.fill(SystemTime::UNIX_EPOCH);
        sts.points
    };
    within("points go on after a revocation", || sts.lock().unwrap().points > points);
    continuous.has_not_said("no point is made");
}

#[test]
fn refused_credentials_end_a_continuous_backup_and_its_standby() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    let series = Series { s3: &s3, node: &node, root: IN_S3 };
    let leader = Continuous::start(&series, &[]);
    leader.says("the points can be restored");
    let standby = Continuous::start(&series, &[]);
    standby.says("waits for its end");
    s3.set_faults(|_| Fault::Refuse(400, "ExpiredToken"));
    for mut continuous in [leader, standby] {
        continuous.says("renew AWS_SESSION_TOKEN");
        assert_eq!(continuous.exit_code(), Some(1));
    }
}

#[test]
fn an_archived_backup_is_not_blamed_on_the_credentials() {
    let folder = Folder::new();
    let s3 = Server::start();
    let node = single(&folder, "");
    s3.ctl(&node, &["backup", IN_S3], 0);
    s3.set_faults(
        |request| if request.key.is_empty() { Fault::None } else { Fault::Refuse(403, "InvalidObjectState") },
    );
    let output = s3.ctl(&node, &["restore", IN_S3], 1);
    assert!(output.contains("is archived") && !output.contains("credentials"), "{output}");
}
