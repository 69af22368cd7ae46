//! DNS faults: name servers that are wrong, dead or slow. They affect only servers, since clients reach nodes directly.

use std::{collections::BTreeMap, io, time::Duration};

use super::{Net, address::resolve};

/// How long Linux's resolver waits for a dead name server before it tries the next one.
const SLOW: Duration = Duration::from_secs(5);

/// A kind of DNS fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameTrouble {
    /// The names of the affected nodes resolve to addresses at which no machine responds.
    Lag,
    /// The name of each affected node resolves to the next affected node.
    Swap,
    /// The affected nodes cannot resolve any name.
    Fail,
    /// Each lookup by an affected node takes five seconds.
    Slow,
}

struct Trouble {
    kind: NameTrouble,
    nodes: Vec<usize>,
}

/// The active DNS faults, by fault number.
#[derive(Default)]
pub(super) struct NameServers(BTreeMap<usize, Trouble>);

impl NameServers {
    /// Resolves `host` for the server `here`, applying the active faults.
    fn resolve(&self, here: usize, host: &str) -> io::Result<Option<usize>> {
        let (node, _) = resolve(here, &format!("{host}:0"))?;
        if !host.starts_with("node") {
            return Ok(Some(node));
        }
        if self.of(NameTrouble::Fail, here).is_some() {
            return Err(io::Error::other("no name server answers"));
        }
        let next = |Trouble { nodes, .. }: &Trouble| nodes.iter().cycle().skip_while(|n| **n != node).nth(1).copied();
        let answering = self.of(NameTrouble::Swap, node).and_then(next).unwrap_or(node);
        Ok(self.of(NameTrouble::Lag, node).is_none().then_some(answering))
    }

    fn of(&self, kind: NameTrouble, node: usize) -> Option<&Trouble> {
        self.0.values().find(|trouble| trouble.kind == kind && trouble.nodes.contains(&node))
    }
}

impl Net {
    /// Starts a DNS fault, which lasts until [`Self::mend_names`] is called with the same `number`. Open connections
    /// are not affected.
    pub fn degrade_names(&self, number: usize, kind: NameTrouble, nodes: Vec<usize>) {
        self.with(|fabric, _| fabric.names.0.insert(number, Trouble { kind, nodes }));
    }

    /// Ends the DNS fault with this `number`.
    pub fn mend_names(&self, number: usize) {
        self.with(|fabric, _| fabric.names.0.remove(&number));
    }

    /// Resolves `host` on behalf of the server `here`. Returns `None` if no machine responds at the resulting address.
    pub(crate) async fn look_up(self, here: usize, host: String) -> io::Result<Option<usize>> {
        if self.with(|fabric, _| fabric.names.of(NameTrouble::Slow, here).is_some()) {
            self.delay(SLOW).await;
        }
        self.with(|fabric, _| fabric.names.resolve(here, &host))
    }
}
