//! Generates the configuration file of each node.

use std::time::Duration;

use matrixkv::config::Config;

use super::{ETCD, Knobs, Place, REDIS, SHORT_QUEUES, saved, seeded_rng, zone};

impl Knobs {
    fn replicas_in_file(&self, node: usize) -> usize {
        let joins = (1..self.prophet_nodes).contains(&node);
        self.joiners_replicas.filter(|_| joins).unwrap_or(self.replicas)
    }

    /// Returns the keys of `[prophet.schedule]` for merges and for splits by load.
    fn boundary_keys(&self) -> String {
        let (millis, load) = (self.merge_after.as_millis(), self.split_load);
        format!("merge-after = \"{millis}ms\"\nsplit-load = {load}\n")
    }

    fn redis_section(&self, Place { bind, port, .. }: Place) -> String {
        let order = if self.orders_by_shard { "pipeline-order = \"shard\"\n" } else { "" };
        format!("[redis]\naddr = \"{bind}:{}\"\n{order}", port + REDIS)
    }

    fn etcd_api_section(&self, Place { bind, host, port, .. }: Place) -> String {
        if !self.has_etcd() {
            return String::new();
        }
        let retention = self.etcd_retention.as_millis();
        // Only a few seeds turn lease checkpoints off, and never one that lowers the threshold for long leases.
        let has_checkpoints = self.keeps_other_defaults
            || self.thresholds.contains_key("etcd-long-lease-seconds")
            || !self.seed.is_multiple_of(4);
        format!(
            "[etcd]\naddr = \"{bind}:{port}\"\nadvertise-addr = \"{host}:{port}\"\nlease-checkpoints = {has_checkpoints}\n\
             auto-compaction-retention = \"{retention}ms\"\n",
            port = port + ETCD,
        )
    }

    /// Returns the keys that control the first start, the shutdown and the upgrade of `node`.
    fn operation_keys(&self, node: usize, place: &dyn Fn(usize) -> Place) -> String {
        let hold = if self.is_upgrade_held() { "hold-upgrade = true\n" } else { "" };
        if !self.has_peers {
            return hold.into();
        }
        // Rotate the list for each node, because its order must not matter.
        let mut peers: Vec<_> = (0..self.prophet_nodes).map(|member| place(member).host).collect();
        peers.rotate_left(node % self.prophet_nodes);
        let delay = self.shutdown_delay().as_millis();
        format!("{hold}host = {:?}\npeers = {peers:?}\nshutdown-delay = \"{delay}ms\"\n", place(node).host)
    }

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

    /// Returns the initial configuration of `node` as text.
    pub(crate) fn config_text(&self, node: usize) -> String {
        self.config_text_at(node, &Place::simulated)
    }

    /// Returns the configuration of `node` as text. `place` gives each node's addresses.
    pub(crate) fn config_text_at(&self, node: usize, place: &dyn Fn(usize) -> Place) -> String {
        let Place { bind, host, port, bind_offset, data } = place(node);
        let ms = |duration: Duration| format!("\"{}ms\"", duration.as_millis());
        let members = self.prophet_nodes;
        let others: Vec<_> = (0..members).filter(|member| *member != node).map(place).collect();
        let membership = match (node < members, self.has_peers) {
            (true, false) => member_keys(&bind, port + bind_offset),
            // List the URLs explicitly. Those derived from `peers` have the default ports, which a fault may have
            // changed.
            (true, true) => member_keys(&bind, port + bind_offset) + &external_keys(&others),
            (false, _) => external_keys(&others),
        };
        let join = if node == 0 && !self.has_peers { &[] } else { &others[..] };
        let etcd = if node < members { etcd_section(place(node), join) } else { String::new() };
        format!(
            "{operations}addr-raft = \"{bind}:{bound_raft}\"\naddr-advertise-raft = \"{host}:{raft}\"\n\
             addr-client = \"{bind}:{bound_client}\"\naddr-advertise-client = \"{host}:{client}\"\n\
             dir-data = {data:?}\nlabels = {labels}\n\
             {redis}{etcd_api}{security}[raft]\ntick-interval = {tick}\nheartbeat-ticks = {heartbeat}\nelection-timeout-ticks = {election}\n\
             quiet-after-ticks = {quiet}\nbatch-bytes-max = {batch}\nmax-inflight-msgs = {inflight}\n\
             [raft.raft-log]\ncompact-threshold = {compact}\nkeep-replicated = {replicated}\n\
             compact-bytes = \"{log_bytes}B\"\n\
             [snapshot]\nsnap-chunk-size = \"{chunk}B\"\nmax-concurrency-snap-chunks = {chunks}\n\
             [replication]\nmax-peer-down-time = {peer_down}\nshard-state-check-duration = {check}\n\
             shard-heartbeat-duration = {shard_heartbeat}\nstore-heartbeat-duration = {store_heartbeat}\n\
             [prophet]\nname = \"node{node}\"\nfounding-wait = {founding}\n{membership}{etcd}\
             [prophet.schedule]\nmax-container-down-time = {store_down}\n{boundaries}\
             [prophet.replication]\nmax-replicas = {replicas}\nlocation-labels = {names}\ninitial-split-keys = {splits}\n\
             [limits]\nrequest-deadline = {deadline}\nfile-slack-max = {slack}\ndisk-stall-max = {stall}\n\
             journal-bytes-max = {journal}\n{pause}\
             disk-reserve = {reserve}\nrequests-in-flight-max = {requests}\n{queues}{history}{scrub}",
            operations = self.operation_keys(node, place),
            boundaries = self.boundary_keys(),
            history = self.history_bytes.map_or(String::new(), |bytes| format!("watch-history-bytes = {bytes}\n")),
            scrub = match self.scrub_interval {
                Duration::ZERO => String::new(),
                interval => format!("scrub-interval = {}\n", ms(interval)),
            },
            queues = if self.short_queues { SHORT_QUEUES } else { "" },
            labels =
                if self.zones > 0 { format!("[[\"zone\", \"z{}\"]]", zone(node, self.zones)) } else { "[]".into() },
            // Set this in only half of the seeds, because the label `zone` must also work without it.
            names = if self.zones > 0 && self.seed.is_multiple_of(2) { "[\"zone\"]" } else { "[]" },
            requests = self.requests_max,
            reserve = self.disk_reserve(),
            raft = port + 1,
            client = port + 2,
            bound_raft = port + bind_offset + 1,
            bound_client = port + bind_offset + 2,
            redis = self.redis_section(place(node)),
            // Without TLS, a cluster of several nodes allows users only on a trusted network.
            security = if self.has_users { "[security]\ntrusted-networks = [\"127.0.0.0/8\"]\n" } else { "" },
            etcd_api = self.etcd_api_section(place(node)),
            tick = ms(self.tick),
            heartbeat = self.heartbeat_ticks,
            election = self.election_ticks,
            quiet = self.quiet_after_ticks,
            batch = self.batch_bytes_max,
            inflight = self.inflight_max,
            compact = self.compact_threshold,
            replicated = if self.compacts_replicated { 1 } else { 1 << 20 },
            log_bytes = self.compact_bytes,
            chunk = self.chunk_bytes,
            chunks = self.chunks_max,
            shard_heartbeat = ms(self.shard_heartbeat),
            store_heartbeat = ms(self.store_heartbeat),
            founding = ms(self.founding_wait),
            peer_down = ms(self.peer_down_time),
            store_down = ms(self.store_down_time),
            check = ms(self.membership_check),
            replicas = self.replicas_in_file(node),
            // JSON's escapes are valid in TOML.
            splits = serde_json::json!(self.split_keys()),
            deadline = ms(self.request_deadline),
            pause = self.cut_pause_max().map_or_default(|pause| format!("cut-pause-max = {}\n", ms(pause))),
            journal = self.journal_bytes_max,
            slack = self.file_slack_max,
            stall = ms(self.disk_stall_max),
        )
    }
}

fn member_keys(bind: &str, port: u16) -> String {
    format!("prophet-node = true\nrpc-addr = \"{bind}:{}\"\n", port + 3)
}

fn external_keys(members: &[Place]) -> String {
    let urls: Vec<_> = members.iter().map(|Place { host, port, .. }| format!("http://{host}:{}", port + 4)).collect();
    format!("external-etcd = {urls:?}\n")
}

fn etcd_section(Place { bind, host, port, bind_offset, .. }: Place, join: &[Place]) -> String {
    let join: Vec<_> = join.iter().map(|Place { host, port, .. }| format!("http://{host}:{}", port + 5)).collect();
    format!(
        "rpc-advertise-addr = \"{host}:{rpc}\"\n[prophet.embed-etcd]\njoin = \"{join}\"\n\
         client-urls = \"http://{bind}:{bound_urls}\"\nadvertise-client-urls = \"http://{host}:{urls}\"\n\
         peer-urls = \"http://{bind}:{bound_peers}\"\nadvertise-peer-urls = \"http://{host}:{peers}\"\n",
        join = join.join(","),
        rpc = port + 3,
        urls = port + 4,
        peers = port + 5,
        bound_urls = port + bind_offset + 4,
        bound_peers = port + bind_offset + 5,
    )
}
