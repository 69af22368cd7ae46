//! Formats the knobs as the short summary in a report.

use std::fmt;

use super::{KeyShape, Knobs, Links, Mix, Transport};
use crate::show::{list, time};

impl fmt::Display for Knobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Knobs { nodes, prophet_nodes, shards, replicas, .. } = self;
        let zones = if self.zones > 1 { format!(" in {} zones", self.zones) } else { String::new() };
        let zones =
            if self.zone_distance.is_zero() { zones } else { format!("{zones} {} apart", time(self.zone_distance)) };
        let starts = list(self.starts.iter().copied().map(time));
        writeln!(f, "  cluster  {nodes} nodes{zones}, the first {prophet_nodes} with Prophet, started at {starts}")?;
        let capacity = self.shard_capacity;
        write!(f, "  shards   {shards} from the start, {replicas} replicas each, split above {capacity} bytes")?;
        if self.split_load > 0 {
            write!(f, " or {} requests a second", self.split_load)?;
        }
        if self.merges() {
            write!(f, ", merged after {}", time(self.merge_after))?;
        }
        writeln!(f)?;
        self.show_load(f)?;
        self.show_raft(f)?;
        writeln!(
            f,
            "  Prophet  heartbeats every {} (shards) and {} (stores); a replica is replaced after {} of silence, a store is Down after {}",
            time(self.shard_heartbeat),
            time(self.store_heartbeat),
            time(self.peer_down_time),
            time(self.store_down_time)
        )?;
        let (low, high) = self.disk_latency;
        let stall = time(self.disk_stall_max);
        let beside = if self.interleaves { ", beside other tasks" } else { "" };
        writeln!(f, "  disks    {} to {} an operation{beside}; a node gives up after {stall}", time(low), time(high))?;
        if self.cpu_slowdown > 0 {
            writeln!(f, "  CPUs     a turn takes {} times as long as on a server", self.cpu_slowdown)?;
        }
        if !self.thresholds.is_empty() {
            writeln!(
                f,
                "  server   {}",
                list(self.thresholds.iter().map(|(name, value)| format!("{name} = {value}")))
            )?;
        }
        if let Some(fault) = self.lasting_fault {
            writeln!(f, "  lasting  {fault}")?;
        }
        let transport = match self.transport {
            Transport::Datagrams => "faults of single messages",
            Transport::Streams => "faults of byte streams",
        };
        write!(f, "  network  {transport}, {}", self.links)
    }
}

impl Knobs {
    fn show_load(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Knobs { clients, keys, requests_max, .. } = self;
        let value_bytes_max = self.value_bytes_max.max(self.large_value_bytes);
        let shape = match self.key_shape {
            KeyShape::Short => "",
            KeyShape::Alike => " of a kilobyte that differ at the end",
            KeyShape::Odd => " with odd characters",
            KeyShape::Longest => " as long as keys may be",
        };
        let (think, deadline) = (time(self.think_max), time(self.request_deadline));
        write!(f, "  load     {clients} clients on {keys} keys{shape}, values up to {value_bytes_max} bytes, ")?;
        write!(f, "pauses up to {think}, deadline {deadline}, {requests_max} requests at once in a node")?;
        f.write_str(match self.mix {
            Mix::Both => "",
            Mix::Divided => "; each only reads or only writes",
            Mix::Writes => "; they only write",
            Mix::Reads => "; they soon only read",
        })?;
        if !self.workloads.is_empty() {
            write!(f, "; beside them {}", list(self.workloads.iter().map(|workload| workload.name().to_owned())))?;
        }
        if self.load_factor > 1 {
            write!(f, "; other clients ask {} times as often", self.load_factor)?;
        }
        if self.has_etcd() {
            write!(
                f,
                "; {} clients of etcd's API, with a retention of {}",
                self.etcd_clients,
                time(self.etcd_retention)
            )?;
        }
        if let Some(bytes) = self.history_bytes {
            write!(f, "; {bytes} bytes of history")?;
        }
        for (key, value) in &self.of_workloads {
            write!(f, "; {key} = {value}")?;
        }
        f.write_str(if self.has_peers { "; a list of peers" } else { "" })?;
        if self.old_builds {
            write!(f, "; an older build of {}", self.old_build())?;
        }
        f.write_str(if self.is_upgrade_held() { "; a held upgrade" } else { "" })?;
        writeln!(f)
    }

    fn show_raft(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let heartbeat = time(self.tick * self.heartbeat_ticks as u32);
        let election = time(self.election_timeout());
        let Knobs { batch_bytes_max, inflight_max, compact_threshold, chunk_bytes, .. } = self;
        write!(
            f,
            "  Raft     heartbeat every {heartbeat}, election time-out {election}, appends of {batch_bytes_max} bytes, "
        )?;
        writeln!(
            f,
            "{inflight_max} in flight; logs of {compact_threshold} entries, snapshots in chunks of {chunk_bytes} bytes"
        )
    }
}

impl fmt::Display for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {} on the way", time(self.latency.0), time(self.latency.1))?;
        for (name, chance) in [("lost", self.loss), ("doubled", self.duplicate), ("late", self.late)] {
            if chance > 0.0 {
                write!(f, ", {:.1} % {name}", chance * 100.0)?;
            }
        }
        if self.late > 0.0 { write!(f, " by up to {}", time(self.late_by)) } else { Ok(()) }
    }
}
