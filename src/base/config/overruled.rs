//! Detects cluster settings in a node's configuration that have no effect, because the cluster's values differ.

use super::{
    cluster::SHARD_CAPACITY_KEY,
    error::OverruledSetting,
    keys::{ClusterSettings, Config},
};

impl Config {
    /// Sets the value of `--shard-capacity`.
    pub fn set_shard_capacity(&mut self, bytes: u64) {
        self.cluster.shard_capacity = bytes;
        self.cluster_keys.insert(SHARD_CAPACITY_KEY.path);
    }

    /// Returns the settings in this node's configuration that are ignored because they differ from the cluster's
    /// `settings`.
    pub fn overruled_settings(&self, settings: &ClusterSettings) -> Vec<OverruledSetting> {
        let pairs = self.cluster.values().into_iter().zip(settings.values());
        let differing =
            pairs.filter(|((key, ours), (_, theirs))| self.cluster_keys.contains(key.path) && ours != theirs);
        let overruled = differing.map(|((key, ours), (_, theirs))| OverruledSetting {
            key: key.name(),
            local_value: key.kind.format_setting(&ours),
            cluster_value: key.kind.format_setting(&theirs),
        });
        overruled.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_explicit_settings_are_reported_as_ignored() {
        let text = "prophet.prophet-node = true\nprophet.replication.max-replicas = 1\nreplication.max-peer-down-time = \"30m\"";
        let mut config = Config::parse(text, "cube.toml").unwrap().0;
        let settings = ClusterSettings { leader_limit: 1, shard_capacity: 2048, ..Config::default().cluster };
        let output = |config: &Config| {
            config.overruled_settings(&settings).iter().map(OverruledSetting::to_string).collect::<Vec<_>>()
        };
        let [one] = &output(&config)[..] else { panic!("{:?}", output(&config)) };
        for part in ["max-replicas = 1", "the cluster has 3", "matrixkv ctl config set max-replicas 1"] {
            assert!(one.contains(part), "{one}");
        }
        config.set_shard_capacity(1024);
        assert!(output(&config)[1].contains("shard-capacity = \"1KB\""), "{:?}", output(&config));
    }
}
