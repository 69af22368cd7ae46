//! The evidence for taking files back that were set aside, and the rule that judges it.

use crate::{
    admission::holds,
    types::{FolderVersion, StoreId},
};

/// What a stopped node has found out about the store in the files that it has set aside.
#[derive(Clone, Debug, Default)]
pub struct Inquiry {
    /// The store in the files.
    pub store: StoreId,
    /// The versions that the files have gone through.
    pub versions: Vec<FolderVersion>,
    /// Whether another node knows the store as given up or removed.
    pub is_gone: bool,
    /// The store or the member of Prophet that has taken its place, in words.
    pub successor: Option<String>,
    /// Each other node of the cluster, with its name.
    pub others: Vec<(String, Testimony)>,
}

/// What another node says about the files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Testimony {
    /// The node does not answer.
    Silent,
    /// The node does not answer, and the administrator vouches that it knows of no recovery.
    Stopped,
    /// The node runs, but has not said what it has heard of the files.
    Pending,
    /// The last version of the files that the node has heard of.
    Heard(Option<FolderVersion>),
}

impl Inquiry {
    /// Why the store must not appear in the cluster again, whatever writes its files have.
    pub fn objection_to_store(&self) -> Option<String> {
        if self.is_gone {
            return Some(format!("{} was given up or removed, and its shards have gone on without it", self.store));
        }
        if let Some(successor) = &self.successor {
            return Some(format!(
                "{successor} has taken the place of the store in these files, so they must not run again"
            ));
        }
        if self.others.is_empty() {
            return Some("these files have no addresses of other nodes, so none can be asked".into());
        }
        let (name, _) = self.others.iter().find(|(_, testimony)| *testimony == Testimony::Silent)?;
        Some(format!(
            "{name} does not answer, and may know of a recovery. Start it; or if no `ctl recover --yes` has run since the \
             files were set aside, add `--stopped {name}`"
        ))
    }

    /// Why the files may lack writes of the store.
    pub(super) fn objection_to_files(&self) -> Option<String> {
        let (name, _) = self.others.iter().find(|(_, testimony)| match *testimony {
            Testimony::Silent | Testimony::Pending => true,
            Testimony::Stopped => false,
            Testimony::Heard(heard) => heard.is_some_and(|heard| !holds(&self.versions, heard)),
        })?;
        Some(format!("{name} does not confirm that these files have all writes: they may be an old copy"))
    }
}
