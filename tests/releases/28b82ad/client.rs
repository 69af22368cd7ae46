//! A program against the crate `matrixkv` of 28b82ad. Its patterns name every field and variant, so that a new one
//! fails to compile here as it would for a user.

use std::time::Duration;

use matrixkv::{
    client::{
        Client, Failure, KEY_PATH, Page, Versioned, When,
        http::{Answer, RequestError},
        key_path,
    },
    env::real::{RealEnv, Tls, TlsFiles},
};

pub async fn main(address: &str) {
    let client: Client = Client::new([address]);
    assert_eq!(client.set_if("program/a", [0xff], When::Absent).await, Ok(true));
    let Versioned { value, version } = client.get("program/a").await.unwrap().unwrap();
    assert_eq!(value[..], [0xff]);
    assert_eq!(client.delete_if("program/a", When::Version(version + 1)).await, Ok(false));
    assert_eq!(client.set_if("program/a", "1", When::Present).await, Ok(true));
    client.set_for("program/b", "2", Duration::from_secs(3600)).await.unwrap();
    let Page { rows, next } = client.scan("program/", 1).await.unwrap();
    assert_eq!(rows, [("program/a".into(), "1".into())]);
    assert!(next.is_some());

    let client = Client::with_env(RealEnv::connected(None, None), [address]);
    let path = key_path(b"program/b");
    assert!(path.starts_with(KEY_PATH));
    match client.request("GET", &path, None, &[]).await {
        Ok(Answer { status, tag, body }) => assert!(status == 200 && tag.is_some() && body == "2"),
        Err(RequestError::NotSent(why) | RequestError::Lost(why)) => panic!("{why}"),
    }
    client.delete("program/b").await.unwrap();
    assert_eq!(client.get("program/b").await, Ok(None));
    match client.set("", "no key").await.unwrap_err() {
        Failure::Invalid(_) => {}
        Failure::Unauthenticated(why) | Failure::Denied(why) | Failure::NotNow(why) | Failure::Unknown(why) => {
            panic!("{why}")
        }
    }

    let refused: Result<Tls, String> = Tls::read(TlsFiles { ca: "missing.pem".into(), own: None }, true);
    assert!(refused.is_err_and(|why| why.contains("missing.pem")));
}
