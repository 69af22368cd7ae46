//! Members of Prophet that have applied the same entries have the same rows on their disks. A member works from its
//! memory, so a wrong row would show only if that member restarted and then led.

use std::collections::BTreeMap;

use bytes::Bytes;
use matrixkv::{
    engine::{EngineError, Table, View, group_key},
    raft::ApplyState,
    types::ShardId,
    wire::decode,
};

use super::Invariant;
use crate::show;

type Rows = BTreeMap<Vec<u8>, Bytes>;

/// The first node and its rows, for each applied index with the machine's own row.
#[derive(Default)]
pub(super) struct Members(BTreeMap<(u64, Bytes), (usize, Rows)>);

impl Members {
    /// Compares Prophet's file on the stopped `node` with those before.
    pub fn judge(&mut self, node: usize, view: &View) -> Result<Vec<(Invariant, String)>, EngineError> {
        let Some(group) = view.get(Table::Group, &group_key(ShardId::METADATA))? else { return Ok(Vec::new()) };
        let ApplyState { applied, machine_metadata: machine, .. } = decode(&group)?;
        let own: Rows = view.scan(Table::Data, &[], &[])?.collect::<Result<_, _>>()?;
        let (other, rows) = self.0.entry((applied, machine)).or_insert_with(|| (node, own.clone()));
        let odd = own.keys().chain(rows.keys()).find(|key| own.get(*key) != rows.get(*key));
        let why =
            odd.map(|key| format!("Prophet's row {} differs from node{other} at index {applied}", show::bytes(key)));
        Ok(Vec::from_iter(why.map(|why| (Invariant::Applied, why))))
    }
}
