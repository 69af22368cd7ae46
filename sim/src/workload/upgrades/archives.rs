//! Archived data directories of killed clusters, one per release. They were made by the scripts beside them in
//! `tests/stored`.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    path::Path,
};

use bytes::Bytes;
use flate2::read::GzDecoder;
use matrixkv::{client::token_hash_hex, config::Config, env::Disk};

use crate::env::SimDisk;

const DATA: &str = "/data/matrixkv";
/// The number of key pairs in an archive that [has transfers](Archive::has_transfers).
const TRANSFERS: usize = 4;

/// The keys of a cluster, with their values.
pub(super) type Rows = BTreeMap<Bytes, Bytes>;

/// A killed cluster.
pub(super) struct Archive {
    pub name: &'static str,
    /// The number of nodes. The first three are members of Prophet.
    pub nodes: usize,
    /// A user other than the administrator `root`, if there are users. Each has the token `token-of-NAME`.
    pub user: Option<&'static str>,
    /// The common prefix of the nodes' addresses, which are stored in the data.
    network: &'static str,
    files: &'static [u8],
    content: Content,
}

enum Content {
    /// A JSON object with the values that each key may have. There can be several, because the cluster was killed under
    /// load.
    Values(&'static str),
    /// The number of rows and their [`digest`], both [`without_transfers`].
    Digest(usize, &'static str),
}

macro_rules! of_three {
    ($name:literal, $network:literal, $user:literal, $rows:literal, $digest:literal) => {
        Archive {
            name: $name,
            nodes: 3,
            user: Some($user),
            network: $network,
            files: include_bytes!(concat!("../../../archives/", $name, ".tar.gz")),
            content: Content::Digest($rows, $digest),
        }
    };
}

pub(super) const ARCHIVES: [Archive; 8] = [
    Archive {
        name: "format6",
        nodes: 4,
        user: None,
        network: "127.46.2",
        files: include_bytes!("../../../format6/killed.tar.gz"),
        content: Content::Values(include_str!("../../../format6/killed.json")),
    },
    of_three!("format11", "127.11.9", "reader", 157, "794e26912309b221"),
    of_three!("format12", "127.12.9", "reader", 250, "392a7c82ff2e69d4"),
    of_three!("format13", "127.13.9", "reader", 255, "9996b04e702ed2a3"),
    of_three!("version14", "127.14.9", "heir", 5, "1844d00762ad0069"),
    of_three!("version15", "127.15.9", "heir", 6, "20c142333f87b8f7"),
    of_three!("version16", "127.16.9", "heir", 6, "7292049c6d33b4d1"),
    of_three!("version17", "127.17.9", "heir", 14, "772f075ef5a4f2aa"),
];

impl Archive {
    pub fn host(&self, node: usize) -> String {
        format!("{}.{}", self.network, node + 1)
    }

    /// Writes the data directory of `node` to its disk. Returns the configuration with which the release ran.
    pub fn unpack(&self, node: usize, disk: &SimDisk) -> io::Result<Config> {
        let home = Path::new(&self.host(node)).to_owned();
        let mut config = None;
        disk.create_dir(Path::new(DATA))?;
        for entry in tar::Archive::new(GzDecoder::new(self.files)).entries()? {
            let mut entry = entry?;
            let path = entry.path()?.into_owned();
            if path == home.join("cube.toml") {
                config = Some(io::read_to_string(&mut entry)?);
            }
            let Some(name) = path.file_name().filter(|_| path.parent() == Some(&home.join("data"))) else { continue };
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            let file = disk.create(&Path::new(DATA).join(name))?;
            file.write_at(0, &bytes)?;
            file.sync()?;
        }
        disk.sync_dir(Path::new(DATA))?;
        let config = config.unwrap_or_else(|| self.addresses(node));
        Ok(Config::parse(&config, "cube.toml").map_err(io::Error::other)?.0)
    }

    /// Returns the address configuration of `node` for the archive of format 6, which has no configuration file.
    fn addresses(&self, node: usize) -> String {
        let own = self.host(node);
        let membership = if node < self.nodes - 1 {
            format!(
                "prophet-node = true\nembed-etcd = {{ client-urls = \"http://{own}:8084\", peer-urls = \"http://{own}:2380\" }}"
            )
        } else {
            format!(
                "external-etcd = {:?}",
                Vec::from_iter((0..node).map(|at| format!("http://{}:8084", self.host(at))))
            )
        };
        format!(
            "addr-raft = \"{own}:20001\"\naddr-client = \"{own}:20002\"\n\
             [prophet]\nname = {own:?}\nrpc-addr = \"{own}:10001\"\n{membership}\n"
        )
    }

    /// Returns whether the cluster was killed during cross-shard transactions.
    fn has_transfers(&self) -> bool {
        matches!(self.name, "format12" | "format13")
    }

    /// Checks that `found` has every key with a value that the old cluster may have acknowledged, and no other key.
    pub fn check(&self, found: &Rows) -> Result<(), String> {
        match self.content {
            Content::Values(json) => check_values(json, found),
            Content::Digest(rows, expected) => {
                let found = without_transfers(found, if self.has_transfers() { TRANSFERS } else { 0 })?;
                if found.len() == rows && digest(&found) == expected {
                    return Ok(());
                }
                Err(format!("{} rows have the digest {}, and {rows} had {expected}", found.len(), digest(&found)))
            }
        }
    }
}

/// Checks and removes the keys `a/N` and `z/N`, between which transactions were moving amounts at the kill. Whether the
/// last transfer commits depends on which replica leads afterwards, but it must apply to both keys or to neither.
fn without_transfers(found: &Rows, pairs: usize) -> Result<Rows, String> {
    let mut rows = found.clone();
    for pair in 1..=pairs {
        let mut amount = |side| -> Option<i64> {
            str::from_utf8(&rows.remove(format!("{side}/{pair}").as_bytes())?).ok()?.parse().ok()
        };
        match (amount("a"), amount("z")) {
            (Some(given), Some(taken)) if taken > 0 && given + taken == 0 => {}
            amounts => return Err(format!("a/{pair} and z/{pair} hold {amounts:?}")),
        }
    }
    Ok(rows)
}

fn check_values(json: &str, found: &Rows) -> Result<(), String> {
    let allowed: BTreeMap<String, Vec<Option<String>>> = serde_json::from_str(json).expect("the list is sound");
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    for key in allowed.keys().cloned().chain(found.keys().map(text)) {
        let value = found.get(key.as_bytes()).map(text);
        let values = allowed.get(&key);
        if !values.is_some_and(|values| values.contains(&value)) {
            return Err(format!("{key} is {value:?}, and was written as {values:?}"));
        }
    }
    Ok(())
}

/// Returns the first 16 hex digits of the SHA-256 of all keys and values, each followed by a line feed.
fn digest(rows: &Rows) -> String {
    let mut bytes = Vec::new();
    for (key, value) in rows {
        bytes.extend([&key[..], b"\n", &value[..], b"\n"].concat());
    }
    token_hash_hex(&bytes)[..16].to_owned()
}
