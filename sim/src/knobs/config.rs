//! Generates the configuration file of each node.

use std::time::Duration;

use matrixkv::config::Config;
use serde::Serialize;

use super::{ETCD, Knobs, Place, REDIS, saved, seeded_rng, zone};

/// The text of a TOML file that is being written.
#[derive(Default)]
struct File(String);

impl File {
    fn section(&mut self, name: &str) {
        self.0 += &format!("[{name}]\n");
    }

    fn set(&mut self, key: &str, value: impl Serialize) {
        // JSON's strings, numbers and arrays are valid in TOML.
        self.0 += &format!("{key} = {}\n", serde_json::json!(value));
    }

    fn set_time(&mut self, key: &str, time: Duration) {
        self.set(key, format!("{}ms", time.as_millis()));
    }
}

impl Knobs {
    /// Returns the configuration of `node`, parsed by the server's own file parser and with `--shard-capacity` applied.
    /// `place` gives each node's addresses.
    pub(crate) fn config(&self, node: usize, place: &dyn Fn(usize) -> Place) -> Config {
        let text = self.config_text_at(node, place);
        let file = format!("{}.toml", Self::host(node));
        match saved::read_as_saved(&text, &file, seeded_rng(self.seed, &file)) {
            Ok(mut config) => {
                config.set_shard_capacity(self.shard_capacity);
                config.waits_for_replicas &= self.role_files_wait();
                config
            }
            Err(error) => panic!("the simulator wrote a bad configuration: {error}\n{text}"),
        }
    }

    /// Returns the configuration of `node` as text. `place` gives each node's addresses.
    pub(crate) fn config_text_at(&self, node: usize, place: &dyn Fn(usize) -> Place) -> String {
        let mut file = File::default();
        self.write_node(&mut file, node, place);
        self.write_raft(&mut file);
        self.write_prophet(&mut file, node, place);
        self.write_limits(&mut file);
        file.0
    }

    /// Writes the keys outside of any section, and the sections of the client protocols.
    fn write_node(&self, file: &mut File, node: usize, place: &dyn Fn(usize) -> Place) {
        let Place { bind, host, port, bind_offset, data } = place(node);
        if self.is_upgrade_held() {
            file.set("hold-upgrade", true);
        }
        if self.has_peers {
            // Rotate the list for each node, because its order must not matter.
            let mut peers: Vec<_> = (0..self.prophet_nodes).map(|member| place(member).host).collect();
            peers.rotate_left(node % self.prophet_nodes);
            file.set("host", &host);
            file.set("peers", peers);
            file.set_time("shutdown-delay", self.shutdown_delay());
        }
        for (name, port) in [("raft", port + 1), ("client", port + 2)] {
            file.set(&format!("addr-{name}"), format!("{bind}:{}", port + bind_offset));
            file.set(&format!("addr-advertise-{name}"), format!("{host}:{port}"));
        }
        file.set("dir-data", data);
        let label = ("zone", format!("z{}", zone(node, self.zones)));
        file.set("labels", if self.zones > 0 { vec![label] } else { Vec::new() });
        file.section("redis");
        file.set("addr", format!("{bind}:{}", port + REDIS));
        if self.orders_by_shard {
            file.set("pipeline-order", "shard");
        }
        if self.has_etcd() {
            // Only a few seeds turn lease checkpoints off, and never one that lowers the threshold for long leases.
            let has_checkpoints = self.keeps_other_defaults
                || self.thresholds.contains_key("etcd-long-lease-seconds")
                || !self.seed.is_multiple_of(4);
            file.section("etcd");
            file.set("addr", format!("{bind}:{}", port + ETCD));
            file.set("advertise-addr", format!("{host}:{}", port + ETCD));
            file.set("lease-checkpoints", has_checkpoints);
            file.set_time("auto-compaction-retention", self.etcd_retention);
        }
        if self.has_users {
            // Without TLS, a cluster of several nodes allows users only on a trusted network.
            file.section("security");
            file.set("trusted-networks", ["127.0.0.0/8"]);
        }
    }

    fn write_raft(&self, file: &mut File) {
        file.section("raft");
        file.set_time("tick-interval", self.tick);
        file.set("heartbeat-ticks", self.heartbeat_ticks);
        file.set("election-timeout-ticks", self.election_ticks);
        file.set("quiet-after-ticks", self.quiet_after_ticks);
        file.set("batch-bytes-max", self.batch_bytes_max);
        file.set("max-inflight-msgs", self.inflight_max);
        file.section("raft.raft-log");
        file.set("compact-threshold", self.compact_threshold);
        file.set("keep-replicated", if self.compacts_replicated { 1 } else { 1 << 20 });
        file.set("compact-bytes", format!("{}B", self.compact_bytes));
        file.section("snapshot");
        file.set("snap-chunk-size", format!("{}B", self.chunk_bytes));
        file.set("max-concurrency-snap-chunks", self.chunks_max);
        file.section("replication");
        file.set_time("max-peer-down-time", self.peer_down_time);
        file.set_time("shard-state-check-duration", self.membership_check);
        file.set_time("shard-heartbeat-duration", self.shard_heartbeat);
        file.set_time("store-heartbeat-duration", self.store_heartbeat);
    }

    fn write_prophet(&self, file: &mut File, node: usize, place: &dyn Fn(usize) -> Place) {
        let Place { bind, host, port, bind_offset, .. } = place(node);
        let is_member = node < self.prophet_nodes;
        let urls_of_others = |offset: u16| -> Vec<String> {
            let others = (0..self.prophet_nodes).filter(|member| *member != node).map(place);
            others.map(|other| format!("http://{}:{}", other.host, other.port + offset)).collect()
        };
        file.section("prophet");
        file.set("name", Self::host(node));
        file.set_time("founding-wait", self.founding_wait);
        // List the URLs despite `peers`. Those derived from it have the default ports, which a fault may have changed.
        if !is_member || self.has_peers {
            file.set("external-etcd", urls_of_others(4));
        }
        if is_member {
            file.set("prophet-node", true);
            file.set("rpc-addr", format!("{bind}:{}", port + bind_offset + 3));
            file.set("rpc-advertise-addr", format!("{host}:{}", port + 3));
            file.section("prophet.embed-etcd");
            file.set("join", if node == 0 && !self.has_peers { String::new() } else { urls_of_others(5).join(",") });
            for (key, port) in [("client-urls", port + 4), ("peer-urls", port + 5)] {
                file.set(key, format!("http://{bind}:{}", port + bind_offset));
                file.set(&format!("advertise-{key}"), format!("http://{host}:{port}"));
            }
        }
        file.section("prophet.schedule");
        file.set_time("max-container-down-time", self.store_down_time);
        file.set_time("merge-after", self.merge_after);
        file.set("split-load", self.split_load);
        file.section("prophet.replication");
        file.set("max-replicas", self.joiners_replicas.filter(|_| is_member && node > 0).unwrap_or(self.replicas));
        // Set this in only half of the seeds, because the label `zone` must also work without it.
        let names_zone = self.zones > 0 && self.seed.is_multiple_of(2);
        file.set("location-labels", if names_zone { vec!["zone"] } else { Vec::new() });
        file.set("initial-split-keys", self.split_keys());
    }

    fn write_limits(&self, file: &mut File) {
        file.section("limits");
        file.set_time("request-deadline", self.request_deadline);
        file.set("file-slack-max", self.file_slack_max);
        file.set_time("disk-stall-max", self.disk_stall_max);
        file.set("journal-bytes-max", self.journal_bytes_max);
        file.set("disk-reserve", self.disk_reserve());
        file.set("requests-in-flight-max", self.requests_max);
        if let Some(pause) = self.cut_pause_max() {
            file.set_time("cut-pause-max", pause);
        }
        if self.short_queues {
            file.set("inbox-messages-max", 256);
            file.set("peer-queue-messages-max", 128);
            file.set("connections-per-client-max", 64);
            file.set("memory-max", "64MB");
        }
        if let Some(bytes) = self.history_bytes {
            file.set("watch-history-bytes", bytes);
        }
        if !self.scrub_interval.is_zero() {
            file.set_time("scrub-interval", self.scrub_interval);
        }
    }
}
