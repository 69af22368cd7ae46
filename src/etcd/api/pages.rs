//! The paths that clients and probes get from an etcd.

use http::{StatusCode, Uri};
use serde_json::{Value, json};

use super::layer::Layer;
use crate::{
    format::{Code, Status, rows},
    mvcc::Shared,
};

/// The status and the JSON of the page at `uri`.
pub(crate) async fn page(layer: &Layer, uri: &Uri) -> Result<(StatusCode, Value), Status> {
    let host = &*layer.shared.host;
    let has = |parameter| uri.query().is_some_and(|query| query.split('&').any(|pair| pair == parameter));
    let health = match uri.path() {
        "/version" => {
            let version = &layer.shared.limits.version;
            let of_cluster = format!("{}.0", version.rsplit_once('.').map_or("", |(minor, _)| minor));
            return Ok((StatusCode::OK, json!({ "etcdserver": version, "etcdcluster": of_cluster })));
        }
        "/livez" => return Ok((StatusCode::OK, json!({ "health": "true" }))),
        "/health" | "/readyz" if host.is_stopping() => Err(Status::STOPPED),
        "/health" if !has("exclude=NOSPACE") && !host.full_nodes().is_empty() => {
            Err(Status::new(Code::RESOURCE_EXHAUSTED, "ALARM NOSPACE"))
        }
        // kubeadm's probe of liveness, which must not kill a node for the loss of the others.
        "/health" if has("serializable=true") => Ok(()),
        "/health" | "/readyz" => serves(&layer.shared).await,
        _ => {
            let why = "matrixkv: the calls of etcd's v3 API take POST; metrics and the console are on the HTTP port";
            return Err(Status::new(Code::NOT_FOUND, why));
        }
    };
    Ok(match health {
        Ok(()) => (StatusCode::OK, json!({ "health": "true", "reason": "" })),
        Err(Status { code, message }) => {
            let body =
                json!({ "health": "false", "reason": message, "error": message, "code": code.0, "message": message });
            (StatusCode::SERVICE_UNAVAILABLE, body)
        }
    })
}

/// Fails unless the node is ready, and the rows of the layer have a majority.
pub(crate) async fn serves(shared: &Shared) -> Result<(), Status> {
    shared.host.readiness().await?;
    shared.host.demand_registered()?;
    shared.storage.get(rows::default_owner()).await?;
    Ok(())
}
