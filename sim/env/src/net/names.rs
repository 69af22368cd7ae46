//! Name servers that are wrong, dead or slow. Only servers suffer from them: clients reach each node directly.

use std::{collections::BTreeMap, io, time::Duration};

use super::{
    Net,
    address::{FIRST_CLIENT, resolve},
};

/// The time after which the resolver of Linux gives up a dead name server, and asks the next one.
const SLOW: Duration = Duration::from_secs(5);

/// A node and a port; `None` where no machine answers.
type Door = Option<(usize, u16)>;

/// The way in which names are wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameTrouble {
    /// The names of some nodes lead to addresses where no machine answers.
    Lag,
    /// The name of each of some nodes leads to the next of them.
    Swap,
    /// Some nodes can resolve no name.
    Fail,
    /// Each look-up of some nodes takes five seconds.
    Slow,
}

struct Trouble {
    kind: NameTrouble,
    nodes: Vec<usize>,
}

/// The troubles of the name servers, by the numbers of their faults.
#[derive(Default)]
pub(super) struct NameServers(BTreeMap<usize, Trouble>);

impl NameServers {
    /// The place to which `address` leads the node `here`.
    fn resolve(&self, here: usize, address: &str) -> io::Result<Door> {
        let (node, port) = resolve(here, address)?;
        if here >= FIRST_CLIENT || !address.starts_with("node") {
            return Ok(Some((node, port)));
        }
        if self.of(NameTrouble::Fail, here).is_some() {
            return Err(io::Error::other("no name server answers"));
        }
        let next = |Trouble { nodes, .. }: &Trouble| nodes.iter().cycle().skip_while(|n| **n != node).nth(1).copied();
        let answering = self.of(NameTrouble::Swap, node).and_then(next).unwrap_or(node);
        Ok(self.of(NameTrouble::Lag, node).is_none().then_some((answering, port)))
    }

    fn of(&self, kind: NameTrouble, node: usize) -> Option<&Trouble> {
        self.0.values().find(|trouble| trouble.kind == kind && trouble.nodes.contains(&node))
    }
}

impl Net {
    /// Names are wrong from now on, until [`Self::mend_names`] gets the same `number`. Open connections stay as they
    /// are.
    pub fn harm_names(&self, number: usize, kind: NameTrouble, nodes: Vec<usize>) {
        self.with(|fabric, _| fabric.names.0.insert(number, Trouble { kind, nodes }));
    }

    /// Ends a trouble of the names.
    pub fn mend_names(&self, number: usize) {
        self.with(|fabric, _| fabric.names.0.remove(&number));
    }

    /// Asks the name servers for `host`, as the node `here`. `None` if no machine answers at its address.
    pub(crate) async fn look_up(self, here: usize, host: String) -> io::Result<Option<usize>> {
        if self.with(|fabric, _| fabric.names.of(NameTrouble::Slow, here).is_some()) {
            self.delay(SLOW).await;
        }
        Ok(self.with(|fabric, _| fabric.names.resolve(here, &format!("{host}:0")))?.map(|(node, _)| node))
    }
}
