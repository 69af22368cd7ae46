//! Target files, which describe how to start the nodes of another store and how clients talk to them.

use std::{
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use matrixkv::text;
use serde::Deserialize;

use super::template::fill;
use crate::{history::Function, span};

/// Maximum number of nodes of a store.
const NODES_MAX: usize = 9;

const ETCD: &str = include_str!("../../targets/etcd.toml");
const REDIS: &str = include_str!("../../targets/redis.toml");

/// The built-in targets: a name, the text of a target file, and a line to append to it.
const KNOWN: [(&str, &str, &str); 4] = [
    ("etcd", ETCD, ""),
    ("etcd-serializable", ETCD, "client.serializable = true"),
    ("redis", REDIS, "reads-from = 0"),
    ("redis-replicas", REDIS, ""),
];

/// A target file.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct TargetFile {
    /// The name of the built-in target, or the path of the file.
    #[serde(skip)]
    pub name: String,
    /// The working directory of commands, which is the directory that contains the file.
    #[serde(skip)]
    pub home: PathBuf,
    /// Number of nodes.
    pub nodes: usize,
    /// The shell command that starts a node.
    start: String,
    /// The template for one node's entry in the list `{peers}`.
    #[serde(default = "usual_peer")]
    peer: String,
    /// Startup timeout, within which every node must respond to a read.
    #[serde(default = "usual_start", with = "span")]
    pub ready_within: Duration,
    /// The node that gets all writes, if there is one.
    #[serde(default)]
    writes_to: Option<usize>,
    /// The node that gets all reads, if there is one.
    #[serde(default)]
    reads_from: Option<usize>,
    /// A write whose error begins with one of these did not happen. After any other error it may have happened.
    #[serde(default)]
    pub did_not_happen: Vec<String>,
    /// The protocol that clients use.
    pub client: Protocol,
}

/// The protocol that clients use to talk to a node.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(tag = "protocol", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Protocol {
    /// The JSON gateway of etcd.
    Etcd {
        /// Whether a member serves reads from its local data, which may be stale.
        #[serde(default)]
        serializable: bool,
    },
    /// The Redis protocol.
    Redis {},
    /// HTTP.
    Http(Requests),
    /// JSON lines, exchanged with a client program.
    Program {
        /// The shell command that starts the program. Each client runs its own instance.
        command: String,
        /// The functions that the store lacks.
        #[serde(default)]
        without: Vec<OptionalFunction>,
    },
}

/// A function that a store need not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OptionalFunction {
    /// The removal of a key.
    Delete,
    /// Compare-and-set.
    Cas,
}

/// Templates for HTTP requests. Each has a method, a path and a body, separated by spaces.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Requests {
    get: String,
    set: String,
    delete: Option<String>,
    cas: Option<String>,
    /// A JSON pointer to the value in a response, such as `/node/value`. If unset, the whole body is the value.
    pub value: Option<String>,
}

/// The ports of a node on 127.0.0.1.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    /// The port for clients.
    pub clients: u16,
    /// The port that the node binds for other nodes.
    pub peers: u16,
    /// The port of the proxy through which other nodes reach this one.
    pub proxy: u16,
}

fn usual_peer() -> String {
    "127.0.0.1:{proxy}".into()
}

fn usual_start() -> Duration {
    Duration::from_secs(30)
}

impl TargetFile {
    fn parse(text: &str) -> Result<Self, String> {
        let file: TargetFile =
            toml::from_str(text).map_err(|error| matrixkv::config::describe_toml_error(text, &error))?;
        if !(1..=NODES_MAX).contains(&file.nodes) {
            return Err(format!("nodes: {}, must be 1 to {NODES_MAX}", file.nodes));
        }
        for (key, node) in [("writes-to", file.writes_to), ("reads-from", file.reads_from)] {
            if let Some(node) = node.filter(|node| *node >= file.nodes) {
                return Err(format!("{key}: {node}, must be below nodes, which is {}", file.nodes));
            }
        }
        file.command(0, Path::new(""), &|_| Ports { clients: 0, peers: 0, proxy: 0 })?;
        if let Protocol::Http(requests) = &file.client {
            for f in [Function::Get, Function::Set, Function::Delete, Function::Cas] {
                requests.request(f, "", "", "").transpose()?;
            }
        }
        Ok(file)
    }

    /// Returns the shell command that starts `node` with the data directory `folder`.
    pub fn command(&self, node: usize, folder: &Path, ports: &dyn Fn(usize) -> Ports) -> Result<String, String> {
        let peer = |node: usize| {
            let filled = fill(&self.peer, |name| match name {
                "node" => Some(node.to_string()),
                "proxy" => Some(ports(node).proxy.to_string()),
                _ => None,
            });
            filled.map_err(|why| format!("peer: {why}"))
        };
        let peers = (0..self.nodes).map(peer).collect::<Result<Vec<_>, _>>()?.join(",");
        let filled = fill(&self.start, |name| match name {
            "node" => Some(node.to_string()),
            "nodes" => Some(self.nodes.to_string()),
            "folder" => Some(folder.display().to_string()),
            "port" => Some(ports(node).clients.to_string()),
            "peer-port" => Some(ports(node).peers.to_string()),
            "proxy" => Some(ports(node).proxy.to_string()),
            "peers" => Some(peers.clone()),
            _ => {
                let other = name.strip_prefix("proxy-")?.parse().ok().filter(|other| *other < self.nodes)?;
                Some(ports(other).proxy.to_string())
            }
        });
        filled.map_err(|why| format!("start: {why}"))
    }

    /// Returns whether nodes have a separate peer port. If not, they reach each other at the client port.
    pub fn has_peer_port(&self) -> bool {
        self.start.contains("{peer-port}")
    }

    /// Returns whether the store supports the function `f`.
    pub fn has(&self, f: Function) -> bool {
        match &self.client {
            Protocol::Http(requests) => requests.request(f, "", "", "").is_some(),
            Protocol::Program { without, .. } if f == Function::Delete => !without.contains(&OptionalFunction::Delete),
            Protocol::Program { without, .. } if f == Function::Cas => !without.contains(&OptionalFunction::Cas),
            _ => true,
        }
    }

    /// Returns the node that receives a request meant for `node`. The file may direct all reads or all writes to one
    /// node.
    pub fn node_for(&self, f: Function, node: usize) -> usize {
        let only = if f == Function::Get { self.reads_from } else { self.writes_to };
        only.unwrap_or(node)
    }
}

impl Requests {
    /// Returns the method, path and body of a request, or `None` if the store lacks the operation.
    pub fn request(&self, f: Function, key: &str, value: &str, old: &str) -> Option<Result<[String; 3], String>> {
        let (name, template) = match f {
            Function::Get => ("get", &self.get),
            Function::Delete => ("delete", self.delete.as_ref()?),
            Function::Cas => ("cas", self.cas.as_ref()?),
            Function::Set | Function::Append | Function::Add => ("set", &self.set),
        };
        let filled = fill(template, |placeholder| match placeholder {
            "key" => Some(key.to_owned()),
            "value" if matches!(f, Function::Set | Function::Cas) => Some(value.to_owned()),
            "old" if f == Function::Cas => Some(old.to_owned()),
            _ => None,
        });
        let parts = filled.and_then(|filled| {
            let mut parts = filled.splitn(3, ' ').map(str::to_owned);
            let (method, path) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
            let is_sound = path.starts_with('/') && method.bytes().all(|byte| byte.is_ascii_uppercase());
            let parts = [method, path, parts.next().unwrap_or_default()];
            is_sound.then_some(parts).ok_or_else(|| "expected a method and a path, as \"GET /keys/{key}\"".into())
        });
        Some(parts.map_err(|why| format!("client.{name}: {why}")))
    }
}

impl FromStr for TargetFile {
    type Err = String;

    /// Loads the built-in target called `name`, or else the file at that path.
    fn from_str(name: &str) -> Result<Self, String> {
        let with_name = |error: String| format!("{name}: {error}");
        if let Some((_, text, more)) = KNOWN.iter().find(|(known, ..)| *known == name) {
            let file = Self::parse(&format!("{text}{more}")).map_err(with_name)?;
            return Ok(TargetFile { name: name.to_owned(), home: ".".into(), ..file });
        }
        let names = KNOWN.map(|(known, ..)| known).join(", ");
        let path = text::expand_home(Path::new(name));
        let text = text::read(&path);
        let text = text.map_err(|error| format!("{name}: neither one of {names}, nor a file: {error}"))?;
        let home = path.parent().filter(|home| !home.as_os_str().is_empty()).unwrap_or(Path::new("."));
        Ok(TargetFile { name: name.to_owned(), home: home.to_owned(), ..Self::parse(&text).map_err(with_name)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOY: &str = "nodes = 2\nstart = \"toy {port}\"\nclient.protocol = \"redis\"\n";

    fn ports(node: usize) -> Ports {
        let first = 20_000 + 10 * node as u16;
        Ports { clients: first, peers: first + 1, proxy: first + 2 }
    }

    #[test]
    fn the_targets_that_come_with_the_simulator_are_sound() {
        for (name, ..) in KNOWN {
            let file: TargetFile = name.parse().unwrap();
            let command = file.command(1, Path::new("/run/node1"), &ports).unwrap();
            assert!(command.contains("20010") && command.contains("/run/node1"), "{command}");
        }
        let etcd = "etcd".parse::<TargetFile>().unwrap().command(1, Path::new("/data"), &ports).unwrap();
        assert!(
            etcd.contains("--initial-cluster node0=http://127.0.0.1:20002,node1=http://127.0.0.1:20012,"),
            "{etcd}"
        );
    }

    #[test]
    fn errors_name_the_key_that_is_wrong() {
        let why = |line: &str| TargetFile::parse(&format!("{TOY}{line}")).unwrap_err();
        assert!(why("strat = \"\"").contains("unknown field `strat`"), "{}", why("strat = \"\""));
        assert!(
            why("ready-within = \"soon\"").contains("ready-within = \"soon\""),
            "{}",
            why("ready-within = \"soon\"")
        );
        assert_eq!(why("writes-to = 2"), "writes-to: 2, must be below nodes, which is 2");
        assert_eq!(why("peer = \"{port}\""), "peer: there is no placeholder {port} here");
        let why = |from: &str, to: &str| TargetFile::parse(&TOY.replace(from, to)).unwrap_err();
        assert_eq!(why("2", "0"), "nodes: 0, must be 1 to 9");
        assert_eq!(why("{port}", "{prot}"), "start: there is no placeholder {prot} here");
        assert_eq!(why("{port}", "{proxy-2}"), "start: there is no placeholder {proxy-2} here");
        assert!(why("nodes = 2\n", "").contains("missing field `nodes`"));
        assert!(why("\"redis\"", "\"resp\"").contains("unknown variant `resp`"));
        let http =
            |get: &str| why("\"redis\"", &format!("\"http\"\nclient.get = \"{get}\"\nclient.set = \"PUT /{{key}}\""));
        assert_eq!(http("/{key}"), "client.get: expected a method and a path, as \"GET /keys/{key}\"");
        assert_eq!(http("GET /{value}"), "client.get: there is no placeholder {value} here");
    }
}
