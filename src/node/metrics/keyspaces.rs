//! Metrics for the keyspaces of the etcd API. Label values need no escaping, because a keyspace name, like a user name,
//! has only ASCII letters, digits and `-_.@`.

use matrixkv_client::api::keyspaces::Keyspace;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KeyspaceLabel {
    keyspace: String,
}

/// A gauge's name, its help text, and a function that returns its value if this node knows it.
type GaugeSpec = (&'static str, &'static str, fn(&Keyspace) -> Option<i64>);

const KEYSPACE_GAUGES: [GaugeSpec; 7] = [
    ("etcd_revision", "The last revision of a keyspace that this node has seen", |it| Some(it.revision)),
    ("etcd_watchers", "Watchers of a keyspace on this node", |it| Some(it.watchers as i64)),
    ("etcd_sequencer", "1 while this node orders the writes of a keyspace", |it| Some(it.sequencer.is_some().into())),
    ("etcd_lag", "Revisions that are only in the log; only on the sequencer's node", |it| {
        it.sequencer.as_ref().map(|_| it.lag)
    }),
    ("etcd_key_bytes", "Keys and their values; only on the sequencer's node", |it| Some(it.key_bytes? as i64)),
    ("etcd_history_bytes", "History; only on the sequencer's node", |it| Some(it.history_bytes? as i64)),
    ("etcd_leases", "Leases; only on the sequencer's node", |it| Some(it.leases? as i64)),
];

#[derive(Default)]
pub(crate) struct KeyspaceGauges([Family<KeyspaceLabel, Gauge>; KEYSPACE_GAUGES.len()]);

impl KeyspaceGauges {
    pub(super) fn register(&self, registry: &mut Registry) {
        for ((name, help, _), family) in KEYSPACE_GAUGES.iter().zip(&self.0) {
            registry.register(*name, *help, family.clone());
        }
    }

    /// Replaces the values of all gauges with those of `keyspaces`.
    pub fn set(&self, keyspaces: &[Keyspace]) {
        for ((.., value_of), family) in KEYSPACE_GAUGES.iter().zip(&self.0) {
            family.clear();
            for keyspace in keyspaces {
                if let Some(value) = value_of(keyspace) {
                    family.get_or_create(&KeyspaceLabel { keyspace: keyspace.name.clone() }).set(value);
                }
            }
        }
    }
}
