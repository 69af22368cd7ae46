//! A program against the crate `matrixkv` of abd7be7: it reads a node's configuration, and asks the node over HTTP.

use std::path::Path;

use matrixkv::{
    config::{Config, ConfigError, Warning, default_toml},
    env::real::RealEnv,
    http::client::{Answer, Connection, RequestError},
};

pub async fn main(address: &str, configuration: &Path) {
    let loaded: Result<(Config, Vec<Warning>), ConfigError> = Config::load(configuration);
    let (config, _) = loaded.unwrap();
    assert_eq!(config.prophet.name, "node0");
    assert!(config.addr_raft.ends_with(":8081") && config.dir_data.ends_with("data"));
    assert!(Config::parse(&default_toml(), "default.toml").is_ok());
    assert!(Config::parse("addr-raft = 1", "wrong.toml").unwrap_err().to_string().contains("addr-raft"));

    let env = RealEnv::new();
    let mut connection = Connection::open(&env, address).await.unwrap();
    match connection.request("POST", "/set", br#"{"key":"program","value":"abd7be7"}"#).await {
        Ok(answer) => assert_eq!(answer.status, 200),
        Err(RequestError::NotSent(why) | RequestError::Lost(why)) => panic!("{why}"),
    }
    let answer: Answer = connection.request("GET", "/get?key=program", &[]).await.unwrap();
    assert_eq!(answer.body, r#"{"key":"program","value":"abd7be7","error":"","found":true}"#);
    assert!(!connection.is_closed());
}
