//! Writes with an id. Copies of such a write arrive at several nodes, and only the first one may take effect.

use matrixkv::types::ClusterVersion;

use super::Operation;
use crate::{
    check::Invariant,
    client::{BACK_OFF, Client, Outcome, http::WriteId},
    cluster::Cluster,
};

/// Sends a write with an id, and later a duplicate or a modified copy of it. The history records a single write, which
/// completes before that copy is sent. Returns the write with its id.
pub async fn set(client: &mut Client<impl Cluster>, node: usize, key: String, value: String) -> Outcome<Operation> {
    // Use a new session for most writes. A session's next write would recreate an entry that a shard has lost, and hide
    // the loss.
    let session = Some(client.session_number()).filter(|number| !number.is_multiple_of(3)).unwrap_or_default();
    let id = client.maybe_in_session(&format!("client{}-{session}", client.number));
    // The padding of a long value would be too long for an id.
    let id = id.unwrap_or_else(|| WriteId::IdempotencyKey(value.trim_end_matches('.').into()));
    let write = Operation { id: Some(id.clone()), ..Operation::set(key, value) };
    client.operate(node, &write).await?;
    let recoveries = client.cluster.record().observer.model().shards.recovered();
    let other = (node + 1) % client.cluster.knobs().nodes;
    client.cluster.sleep(BACK_OFF.1).await;
    let is_changed = matches!(id, WriteId::IdempotencyKey(_)) && client.now().as_micros().is_multiple_of(3);
    if is_changed && client.cluster.knobs().all_know(ClusterVersion::RELEASE_0_2_0) {
        check_changed_retry(client, other, &write).await;
    } else {
        let _ = client.perform(other, &write).await;
    }
    if let WriteId::Session(name, number) = id {
        let late = Operation { id: Some(WriteId::Session(name, number - 1)), ..write.clone() };
        // A stale sequence number must be rejected, unless a recovery in the meantime may have lost the write that
        // acknowledged it.
        if client.perform(other, &late).await.is_ok()
            && client.cluster.record().observer.model().shards.recovered() == recoveries
        {
            let why = format!("node{other} executes an acknowledged number of client{}", client.number);
            client.cluster.record().violation(Invariant::Answer, client.now(), why);
        }
    }
    Ok(write)
}

/// Sends a modified copy of a completed write with the same `Idempotency-Key`, and checks that the cluster does not
/// execute both. The modification is a condition that never holds, so the history needs no entry for it.
async fn check_changed_retry(client: &mut Client<impl Cluster>, node: usize, write: &Operation) {
    let changed = write.request().with("if-match", "\"0\"");
    match client.send(node, &changed).await.map(|response| response.status) {
        Ok(422) => client.cluster.record().count("changed retries refused", 1),
        // A recovery or a clock jump may have made the cluster forget the write's id. In that case the id belongs to
        // the modified request, and the original must be rejected.
        Ok(412) if client.perform(node, write).await.is_ok() => {
            let why = format!("node{node} executes two different requests with the Idempotency-Key of {changed}");
            client.cluster.record().violation(Invariant::Keys, client.now(), why);
        }
        _ => {}
    }
}
