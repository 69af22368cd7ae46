//! The faults that the simulator injects into client requests at [buggify sites](matrixkv_base::buggify). Production
//! clients contain none of this code.

use matrixkv_base::buggify::InjectedDelay;
use matrixkv_env::{Platform, within};

use super::{
    http::{Connection, DEFAULT_TIMEOUT, RequestError},
    request::Request,
};

pub(super) fn injected_not_sent_error() -> RequestError {
    RequestError::NotSent("the simulator has refused the request".into())
}

pub(super) fn injected_lost_response() -> RequestError {
    RequestError::Lost("the simulator has dropped the answer".into())
}

/// Sends `request` in the background after `pause`, as a slow proxy might. Returns the error that the caller sees
/// immediately.
pub(super) fn send_request_late(
    env: &Platform,
    pause: InjectedDelay,
    mut connection: Connection,
    request: Request,
) -> RequestError {
    let method = request.method.to_owned();
    let path = request.path.to_owned();
    let headers = Vec::from_iter(request.headers.iter().map(|(name, value)| (name.to_string(), value.to_string())));
    let body = request.body.to_vec();
    let own_env = env.clone();
    env.spawn("postponed request", async move {
        pause.await;
        let headers = Vec::from_iter(headers.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        within(&own_env, DEFAULT_TIMEOUT, connection.exchange(&method, &path, &headers, &body)).await;
    });
    injected_lost_response()
}
