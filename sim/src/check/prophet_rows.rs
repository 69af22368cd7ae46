//! Checks that Prophet members that have applied the same entries have the same rows on disk. A member serves from
//! memory, so a wrong row would otherwise show only if that member restarted and then became leader.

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

/// Maps each pair of applied index and state machine metadata to the first node seen with it, and that node's rows.
#[derive(Default)]
pub(super) struct Members(BTreeMap<(u64, Bytes), (usize, Rows)>);

impl Members {
    /// Compares Prophet's rows on the stopped `node` with those of the nodes checked earlier.
    pub fn check(&mut self, node: usize, view: &View) -> Result<Vec<(Invariant, String)>, EngineError> {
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
