//! `--fault-hook`: an HTTP endpoint on loopback through which chaos tests inject network faults into this process.
//!
//! `POST /cuts` applies a [`Command`] that cuts links, and `GET /cuts` returns the last one. `POST /panic` makes a task
//! panic, which terminates the node.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    body::Bytes,
    extract::State,
    http::StatusCode,
    routing::{get, post},
};
use matrixkv_base::config::Config;
use matrixkv_env::{
    Platform,
    real::link_faults::{Command, LinkFaults},
};
use matrixkv_node::StopSignal;

/// The interval at which connections are checked, and closed if an injected network partition has blocked them for too
/// long.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Fails unless `address` is a loopback address, because any client of the hook can disrupt the node.
pub fn check(address: SocketAddr) -> Result<(), String> {
    match address.ip().is_loopback() {
        true => Ok(()),
        false => Err(format!("--fault-hook = \"{address}\": must be a loopback address, as 127.0.0.1:9000")),
    }
}

#[derive(Clone)]
struct FaultHook {
    links: LinkFaults,
    last: Arc<Mutex<Command>>,
}

/// Starts the hook's HTTP server in the background. It runs until `stop` is raised.
pub async fn open(
    env: Platform,
    links: LinkFaults,
    address: SocketAddr,
    config: &Config,
    stop: StopSignal,
) -> std::io::Result<()> {
    let hook = FaultHook { links: links.clone(), last: Arc::default() };
    let app = Router::new().route("/cuts", get(last_command).post(apply_command)).with_state(hook);
    let app = app.route("/panic", post(panic).with_state(env.clone()));
    let serving = matrixkv_node::port::serve_tool(&env, &address.to_string(), Arc::new(app), config, stop).await?;
    tracing::warn!(%address, "a fault hook is open: any process that connects to it may cut this node off");
    env.spawn("fault hook", serving);
    let timer = env.clone();
    env.spawn("fault hook's clock", async move {
        loop {
            timer.sleep(LINK_CHECK_INTERVAL).await;
            links.break_if_timed_out();
        }
    });
    Ok(())
}

async fn panic(State(env): State<Platform>) {
    env.spawn("on purpose", async { panic!("a panic that the fault hook ordered") });
}

async fn last_command(State(hook): State<FaultHook>) -> String {
    let last = hook.last.lock().expect("lock poisoned");
    serde_json::to_string(&*last).expect("a command serializes to JSON")
}

async fn apply_command(State(hook): State<FaultHook>, body: Bytes) -> (StatusCode, String) {
    let command: Command = match serde_json::from_slice(&body) {
        Ok(command) => command,
        Err(error) => return (StatusCode::BAD_REQUEST, format!("{error}\n")),
    };
    let mut last = hook.last.lock().expect("lock poisoned");
    match hook.links.apply(&command) {
        Ok(()) => {
            *last = command;
            (StatusCode::OK, "{}\n".into())
        }
        Err(message) => (StatusCode::CONFLICT, format!("{message}\n")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hook_requires_a_loopback_address() {
        check("127.0.0.1:9000".parse().unwrap()).unwrap();
        check("[::1]:9000".parse().unwrap()).unwrap();
        let reported = check("0.0.0.0:9000".parse().unwrap()).unwrap_err();
        assert_eq!(reported, "--fault-hook = \"0.0.0.0:9000\": must be a loopback address, as 127.0.0.1:9000");
    }

    #[tokio::test]
    async fn valid_commands_are_applied_and_invalid_ones_rejected() {
        let hook = FaultHook { links: LinkFaults::default(), last: Arc::default() };
        let post = |body: &'static str| apply_command(State(hook.clone()), Bytes::from_static(body.as_bytes()));
        assert_eq!(post("{\"number\":1,\"cuts\":{\"a:1\":{\"out\":true}}}").await.0, StatusCode::OK);
        let (status, message) = post("{\"number\":2,\"cuts\":{\"a:1\":{\"up\":true}}}").await;
        assert!(status == StatusCode::BAD_REQUEST && message.contains("up"), "{status}: {message}");
        let (status, message) = post("{\"number\":1}").await;
        assert!(status == StatusCode::CONFLICT && message.contains("must be above 1"), "{status}: {message}");
        let last = last_command(State(hook.clone())).await;
        assert_eq!(last, "{\"number\":1,\"cuts\":{\"a:1\":{\"out\":true,\"in\":false}},\"reset\":[]}");
    }
}
