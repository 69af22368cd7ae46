//! Hands a point of a continuous backup to the cluster that is restored from it.

use std::{path::PathBuf, sync::Arc};

use matrixkv::env::Platform;
use matrixkv_backup::{
    Backup, Context, Repository,
    series::{RestoreTime, open_point},
};

use super::storage::SimStorage;

/// The point that is restored into a new cluster: the latest one of a copy of the series.
pub struct SavedPoint {
    pub repository: Repository,
    pub root: PathBuf,
}

impl SavedPoint {
    pub async fn open(&self, env: &Platform) -> matrixkv_backup::Result<Backup> {
        let context = Context::new(env, &[], self.repository.clone(), |_| {});
        let scratch = Arc::new(SimStorage::default());
        Ok(open_point(&context, &self.root, RestoreTime::Latest, None, scratch).await?.1)
    }
}
