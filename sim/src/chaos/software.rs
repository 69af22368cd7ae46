//! The software that the nodes run: MatrixKV, or another store.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

use std::{fs, os::unix::fs::DirBuilderExt, path::PathBuf, sync::Arc};

use matrixkv::planted::Bug;
use tokio::process::Command;

use super::places::{BIND_OFFSET, INNER, Places};
use crate::{foreign::ForeignStore, knobs::Knobs};

/// The software of all nodes.
#[derive(Clone)]
pub enum Software {
    /// MatrixKV.
    Own(Server),
    /// Another store.
    Foreign(Arc<ForeignStore>),
}

/// The MatrixKV server binary and how to run it.
#[derive(Clone)]
pub struct Server {
    /// Path of the binary.
    pub program: PathBuf,
    /// An older build, which each node runs until its first restart.
    pub old_program: Option<PathBuf>,
    /// A bug to plant in every node. Requires a server built with the feature `planted`.
    pub bug: Option<Bug>,
}

impl Software {
    /// Returns the environment variable and value that identify the processes of another store or of a user's command.
    pub fn mark(&self, seed: u64) -> (&'static str, String) {
        match self {
            Software::Own(_) => ("MATRIXKV_CHAOS_RUN", format!("{}-{seed}", std::process::id())),
            Software::Foreign(store) => store.mark(),
        }
    }

    /// Creates the configuration files or data directories that the nodes need before they start.
    pub fn prepare(&self, knobs: &Knobs, places: &Places) -> Result<(), String> {
        for node in 0..knobs.nodes {
            let (path, written) = match self {
                Software::Own(_) => {
                    let text = knobs.config_text_at(node, &|node| places.of(node));
                    let path = places.config(node);
                    let written = fs::write(&path, text);
                    (path, written)
                }
                Software::Foreign(_) => {
                    let path = PathBuf::from(places.of(node).data);
                    // Some stores demand that no other user can read their data.
                    let written = fs::DirBuilder::new().mode(0o700).create(&path);
                    (path, written)
                }
            };
            written.map_err(|error| format!("{}: {error}", path.display()))?;
        }
        Ok(())
    }

    /// Returns the ports at which other nodes reach `node`, as pairs of the proxy's port and the port that the node
    /// binds.
    pub fn proxied_ports(&self, node: usize, places: &Places) -> Vec<(u16, u16)> {
        match self {
            Software::Own(_) => {
                let http = places.of(node).port;
                INNER.map(|inner| (http + inner, http + inner + BIND_OFFSET)).collect()
            }
            Software::Foreign(store) => {
                let ports = places.ports(node);
                // Nodes without a separate peer port reach each other at the client port.
                vec![(ports.proxy, if store.file.has_peer_port() { ports.peers } else { ports.clients })]
            }
        }
    }

    /// Returns the command that starts `node`.
    pub fn command(&self, node: usize, knobs: &Knobs, places: &Places, is_first: bool) -> Result<Command, String> {
        match self {
            Software::Own(server) => Ok(server.command(node, knobs, places, is_first)),
            Software::Foreign(store) => {
                let folder = places.of(node).data;
                let text = store.file.command(node, folder.as_ref(), &|node| places.ports(node))?;
                Ok(store.shell(&text))
            }
        }
    }
}

impl Server {
    fn command(&self, node: usize, knobs: &Knobs, places: &Places, is_first: bool) -> Command {
        let program = self.old_program.as_ref().filter(|_| is_first).unwrap_or(&self.program);
        let mut command = Command::new(program);
        command
            .arg(format!("--addr={}", places.address(node, 0)))
            .arg(format!("--cfg={}", places.config(node).display()))
            .arg(format!("--shard-capacity={}", knobs.shard_capacity))
            .arg("--die-with-parent")
            .env_remove("MATRIXKV_PLANT");
        for variable in matrixkv::config::known_variable_names() {
            command.env_remove(variable);
        }
        if let Some(bug) = self.bug {
            command.env("MATRIXKV_PLANT", bug.name());
        }
        command
    }
}
