//! The plain HTTP endpoints of an etcd server, which report its version and health.

use http::{StatusCode, Uri};
use serde_json::{Value, json};

use super::layer::EtcdLayer;
use crate::{
    format::{Code, Status, rows},
    mvcc::ResourcesSharedByKeyspaces,
};

/// Returns the HTTP status and the JSON body of the endpoint at `uri`.
pub(crate) async fn handle_probe(layer: &EtcdLayer, uri: &Uri) -> Result<(StatusCode, Value), Status> {
    let host = &*layer.shared_resources.host;
    let has = |parameter| uri.query().is_some_and(|query| query.split('&').any(|pair| pair == parameter));
    let health = match uri.path() {
        "/version" => {
            let version = &layer.shared_resources.limits.reported_etcd_version;
            let cluster_version = format!("{}.0", version.rsplit_once('.').map_or("", |(minor, _)| minor));
            return Ok((StatusCode::OK, json!({ "etcdserver": version, "etcdcluster": cluster_version })));
        }
        "/livez" => return Ok((StatusCode::OK, json!({ "health": "true" }))),
        "/health" | "/readyz" if host.is_stopping() => Err(Status::STOPPED),
        "/health" if !has("exclude=NOSPACE") && !host.nodes_with_full_disk().is_empty() => {
            Err(Status::new(Code::RESOURCE_EXHAUSTED, "ALARM NOSPACE"))
        }
        // Succeed without checking the cluster. kubeadm uses this URL as its liveness probe, which must not kill a node
        // because other nodes are down.
        "/health" if has("serializable=true") => Ok(()),
        "/health" | "/readyz" => require_serving(&layer.shared_resources).await,
        _ => {
            let reason = "matrixkv: the calls of etcd's v3 API take POST; metrics and the console are on the HTTP port";
            return Err(Status::new(Code::NOT_FOUND, reason));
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

/// Fails unless the node is ready, and can do a linearizable read of one of the etcd layer's rows.
pub(crate) async fn require_serving(shared: &ResourcesSharedByKeyspaces) -> Result<(), Status> {
    shared.host.check_readiness().await?;
    shared.host.require_node_registered()?;
    shared.storage.get(rows::default_keyspace_owner_key()).await?;
    Ok(())
}
